//! The Rust side of `hook.cc`.
//!
//! It is unsafe because RocksDB offers no other way to learn which blocks a lookup needs. A block costs the kernel 4 µs in a
//! batch, against 21 µs in a blocking read through the page cache.

use std::ffi::{CStr, OsStr, c_char};
use std::mem::{ManuallyDrop, MaybeUninit};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use librocksdb_sys::rocksdb_env_t;
use rocksdb::Env;

use super::table_file::TableFile;
use super::{Offer, note_opened, offer};

unsafe extern "C" {
    safe fn evershard_hooked_env() -> *mut rocksdb_env_t;
}

/// RocksDB's default environment with the hook.
pub(in crate::rocks) fn environment() -> Env {
    // SAFETY: the pointer is new and owned by nobody else, and has the layout that `rocksdb_env_destroy` expects.
    unsafe { Env::from_raw(evershard_hooked_env()) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn evershard_file_opened(path: *const c_char) -> *const TableFile {
    // SAFETY: the caller passes a C string that outlives this call.
    let path = Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(path) }.to_bytes()));
    TableFile::at(path).inspect(note_opened).map_or(std::ptr::null(), Arc::into_raw)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn evershard_file_closed(file: *const TableFile) {
    // SAFETY: `file` is from `evershard_file_opened`, and its owner calls this once, as it is destroyed.
    drop(unsafe { Arc::from_raw(file) });
}

#[unsafe(no_mangle)]
unsafe extern "C" fn evershard_offer_read(
    file: *const TableFile,
    offset: u64,
    length: usize,
    buffer: *mut MaybeUninit<u8>,
) -> Offer {
    // SAFETY: `file` is from `evershard_file_opened` and not closed, and its reference count is left as it is. `buffer` is
    // RocksDB's non-null scratch space of `length` bytes for this read alone.
    let (file, buffer) =
        unsafe { (ManuallyDrop::new(Arc::from_raw(file)), std::slice::from_raw_parts_mut(buffer, length)) };
    offer(&file, offset, buffer)
}
