//! Submits many reads at once with Linux's native asynchronous I/O. Containers often forbid io_uring, but not this.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

/// The most reads of one call.
pub(super) const READS_MAX: usize = 256;

/// `struct iocb` of a little-endian machine. The default is a read.
#[repr(C)]
#[derive(Default)]
struct Request {
    number: u64,
    key_and_flags: u64,
    opcode_and_priority: u32,
    descriptor: u32,
    buffer: u64,
    length: u64,
    offset: u64,
    unused: [u64; 2],
}

/// `struct io_event`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Event {
    number: u64,
    request: u64,
    result: i64,
    unused: i64,
}

pub(super) struct Read<'a> {
    pub(super) file: &'a File,
    pub(super) offset: u64,
    pub(super) buffer: &'a mut [u8],
}

pub(super) struct Context(libc::c_ulong);

impl Context {
    pub(super) fn new() -> io::Result<Self> {
        let mut context: libc::c_ulong = 0;
        // SAFETY: the kernel writes one word to `context`.
        let result = unsafe { libc::syscall(libc::SYS_io_setup, READS_MAX, &raw mut context) };
        if result == 0 { Ok(Context(context)) } else { Err(io::Error::last_os_error()) }
    }

    /// Returns the bytes that each read has filled, which are 0 if it failed. Blocks as an ordinary read would.
    pub(super) fn read(self, reads: &mut [Read<'_>]) -> io::Result<(Self, Vec<usize>)> {
        let request = |(read, number): (&mut Read<'_>, u64)| Request {
            number,
            descriptor: read.file.as_raw_fd().cast_unsigned(),
            buffer: read.buffer.as_mut_ptr().expose_provenance() as u64,
            length: read.buffer.len() as u64,
            offset: read.offset,
            ..Request::default()
        };
        let mut requests: Vec<Request> = reads.iter_mut().zip(0..).map(request).collect();
        let pointers: Vec<*mut Request> = requests.iter_mut().map(std::ptr::from_mut).collect();
        // SAFETY: each request names a buffer that is borrowed exclusively for this call, which returns only when all
        // submitted reads have ended: their events were received, or `self` was dropped, which waits for them.
        let submitted =
            unsafe { libc::syscall(libc::SYS_io_submit, self.0, pointers.len(), pointers.as_ptr()) };
        let (mut left, mut filled) = (usize::try_from(submitted).unwrap_or(0), vec![0; requests.len()]);
        let mut events = vec![Event::default(); left];
        while left > 0 {
            let no_timeout = std::ptr::null::<libc::timespec>();
            // SAFETY: `events` has room for `left` events.
            let received = unsafe {
                libc::syscall(libc::SYS_io_getevents, self.0, left, left, events.as_mut_ptr(), no_timeout)
            };
            let received = match usize::try_from(received).map_err(|_| io::Error::last_os_error()) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
                received => received?,
            };
            for event in &events[..received] {
                filled[event.number as usize] = usize::try_from(event.result).unwrap_or(0);
            }
            left -= received;
        }
        Ok((self, filled))
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: the context is ours, and is not used again.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.0) };
    }
}
