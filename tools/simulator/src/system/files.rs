//! Calls on descriptors. Files are real, but syncs only take simulated time, so a kill keeps what was written.
//! A power cut does not: see `power`.

use std::slice;

use libc::{c_char, c_int, c_void, iovec};

use super::time::to_timespec;
use super::{power, raw, returned};
use crate::kernel::clock::{self, BOOTED_AT};
use crate::kernel::network::{Fd, is_simulated};
use crate::kernel::{self, with_network};

#[unsafe(no_mangle)]
pub(super) unsafe extern "C" fn read(fd: Fd, buffer: *mut c_void, length: usize) -> isize {
    // SAFETY: see the parent module.
    returned(unsafe {
        if is_simulated(fd) {
            let buffer = slice::from_raw_parts_mut(buffer.cast(), length);
            with_network(|network| network.read(fd, buffer)).map(|length| length as isize)
        } else {
            raw::call(libc::SYS_read, [fd as usize, buffer as usize, length])
        }
    })
}

#[unsafe(no_mangle)]
pub(super) unsafe extern "C" fn write(fd: Fd, bytes: *const c_void, length: usize) -> isize {
    // SAFETY: see the parent module.
    unsafe { writev(fd, &iovec { iov_base: bytes.cast_mut(), iov_len: length }, 1) }
}

#[unsafe(no_mangle)]
pub(super) unsafe extern "C" fn writev(fd: Fd, parts: *const iovec, count: c_int) -> isize {
    // SAFETY: see the parent module. `times` outlives the call that reads it.
    returned(unsafe {
        if is_simulated(fd) {
            let parts = slice::from_raw_parts(parts, count as usize).iter().filter(|part| part.iov_len > 0);
            let parts = parts.map(|part| slice::from_raw_parts(part.iov_base.cast::<u8>(), part.iov_len));
            with_network(|network| network.write(fd, parts)).map(|length| length as isize)
        } else {
            let is_output = (1..=2).contains(&fd);
            let fd = if is_output && kernel::has_started() { kernel::output(fd) } else { fd } as usize;
            let written = raw::call(libc::SYS_writev, [fd, parts as usize, count as usize]);
            // A checkpoint directory compares the times of its files with the clock.
            let times = [to_timespec(BOOTED_AT + clock::now()); 2];
            if !is_output {
                let _ = raw::call(libc::SYS_utimensat, [fd, 0, times.as_ptr() as usize]);
            }
            written
        }
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn close(fd: Fd) -> c_int {
    if is_simulated(fd) {
        with_network(|network| network.close(fd));
        return 0;
    }
    if kernel::has_started() {
        kernel::forget_lock(fd);
    }
    // SAFETY: it takes no pointers.
    returned(unsafe { raw::call(libc::SYS_close, [fd as usize]) }) as c_int
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fcntl(fd: Fd, command: c_int, argument: usize) -> c_int {
    match command {
        libc::F_DUPFD_CLOEXEC if is_simulated(fd) => fd | 1,
        _ if is_simulated(fd) => 0,
        // SAFETY: see the parent module.
        _ => returned(unsafe { raw::call(libc::SYS_fcntl, [fd as usize, command as usize, argument]) })
            as c_int,
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ioctl(fd: Fd, request: usize, argument: usize) -> c_int {
    if is_simulated(fd) {
        return 0;
    }
    // SAFETY: see the parent module.
    returned(unsafe { raw::call(libc::SYS_ioctl, [fd as usize, request, argument]) }) as c_int
}

#[unsafe(no_mangle)]
extern "C" fn flock(fd: Fd, operation: c_int) -> c_int {
    kernel::note_lock(fd);
    returned(raw::flock(fd, operation).map_or(Ok(0), Err))
}

/// A call of RocksDB takes no time. A server is then never killed inside one, with threads that all servers share.
#[unsafe(no_mangle)]
extern "C" fn fsync(fd: Fd) -> c_int {
    let path = std::fs::read_link(format!("/proc/self/fd/{fd}")).unwrap_or_default();
    if !path.iter().rev().take(2).any(|name| name.as_encoded_bytes().starts_with(b"rocks")) {
        power::sync(fd);
    }
    0
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(fd: Fd) -> c_int {
    fsync(fd)
}

/// Every disk has a terabyte free.
#[unsafe(no_mangle)]
unsafe extern "C" fn statvfs(_: *const c_char, space: *mut libc::statvfs) -> c_int {
    // SAFETY: see the parent module. Zeros are a valid `statvfs`.
    let space = unsafe {
        space.write_bytes(0, 1);
        &mut *space
    };
    (space.f_bsize, space.f_frsize) = (4096, 4096);
    (space.f_blocks, space.f_bfree, space.f_bavail) = (1 << 28, 1 << 28, 1 << 28);
    0
}
