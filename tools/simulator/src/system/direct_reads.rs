//! Linux's asynchronous I/O, with which a server reads cold rows. A batch takes simulated time, and no block is ever cached.

use std::slice;

use libc::c_long;

use super::raw;
use crate::kernel;
use crate::kernel::network::Outcome;

const SYS_CACHESTAT: c_long = 451;

/// The start of `struct iocb`.
#[repr(C)]
struct Request {
    number: u64,
    _flags: [u32; 3],
    descriptor: u32,
    buffer: usize,
    length: usize,
    offset: usize,
}

/// `struct io_event`: the request's number, its address, and two results.
type Event = [u64; 4];

/// Answers a system call, if it is one of these. A context is the address of its finished reads.
///
/// # Safety
/// The arguments must be valid for that call, and every request must be a read.
pub(super) unsafe fn call(number: c_long, [a, b, c, d]: [usize; 4]) -> Option<Outcome<isize>> {
    let finished = a as *mut Vec<Event>;
    // SAFETY: the caller vouches for the arguments, and a context is used by one thread.
    Some(Ok(unsafe {
        match number {
            libc::SYS_io_setup => {
                *(b as *mut *mut Vec<Event>) = Box::into_raw(Box::default());
                0
            }
            libc::SYS_io_submit => {
                kernel::sync();
                for request in slice::from_raw_parts(c as *const &Request, b) {
                    let arguments =
                        [request.descriptor as usize, request.buffer, request.length, request.offset];
                    let result =
                        raw::call(libc::SYS_pread64, arguments).unwrap_or_else(|errno| -errno as isize);
                    (*finished).push([request.number, 0, result as u64, 0]);
                }
                b as isize
            }
            libc::SYS_io_getevents => {
                let finished = &mut *finished;
                let count = finished.len().min(c);
                for (at, event) in finished.drain(..count).enumerate() {
                    (d as *mut Event).add(at).write(event);
                }
                count as isize
            }
            libc::SYS_io_destroy => {
                drop(Box::from_raw(finished));
                0
            }
            SYS_CACHESTAT => return Some(Err(libc::ENOSYS)),
            _ => return None,
        }
    }))
}
