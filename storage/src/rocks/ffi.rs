//! The calls of RocksDB's C interface that the `rocksdb` crate does not wrap.

use std::ffi::{CStr, c_char};

use librocksdb_sys as sys;
use rocksdb::{AsRawPtr, DB};

/// Runs a call that reports its error through the given pointer.
fn checked(call: impl FnOnce(*mut *mut c_char)) -> Result<(), String> {
    let mut error = std::ptr::null_mut();
    call(&raw mut error);
    if error.is_null() {
        return Ok(());
    }
    // SAFETY: RocksDB has stored a C string, which the caller owns and frees once.
    unsafe {
        let message = CStr::from_ptr(error).to_string_lossy().into_owned();
        sys::rocksdb_free(error.cast());
        Err(message)
    }
}

/// Reads every block of every file. A scan would skip the filters, and the blocks under a range deletion.
pub(super) fn verify_blocks(db: &DB) -> Result<(), String> {
    // SAFETY: the database is borrowed, so it stays open during the call.
    checked(|error| unsafe { sys::rocksdb_verify_checksum(db.as_raw_ptr(), error) })
}

/// Changes how many files RocksDB keeps open.
pub(super) fn set_max_open_files(db: &DB, files: u32) -> Result<(), String> {
    let value = format!("{files}\0");
    let (keys, values) = ([c"max_open_files".as_ptr()], [value.as_ptr().cast()]);
    // SAFETY: as above. Both arrays hold one C string that outlives the call.
    checked(|error| unsafe {
        sys::rocksdb_set_db_options(db.as_raw_ptr(), 1, keys.as_ptr(), values.as_ptr(), error)
    })
}

/// Aborts all compactions. The database accepts no more runs.
pub(super) fn cancel_compactions(db: &DB) {
    db.cancel_all_background_work(false);
    // That alone leaves a requested compaction in the queue, until those of other stores have ended.
    // SAFETY: as above.
    unsafe { sys::rocksdb_disable_manual_compaction(db.as_raw_ptr()) };
}
