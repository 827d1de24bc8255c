//! Submits many reads at once with Linux's native asynchronous I/O. Containers often forbid io_uring, but not this.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::sync::Once;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

/// The most reads of one call.
pub(super) const READS_MAX: usize = 256;
/// The most calls at once. They take a quarter of a host's default `fs.aio-max-nr`, and saturate any disk.
const CONTEXTS_MAX: usize = 64;

/// The number of contexts, and those that no call is using.
static CONTEXTS: AtomicUsize = AtomicUsize::new(0);
static IDLE: Mutex<Vec<Context>> = Mutex::new(Vec::new());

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
    /// Without one, the read is left to the caller.
    pub(super) file: Option<&'a File>,
    pub(super) offset: u64,
    pub(super) buffer: &'a mut [u8],
}

/// Returns the bytes that each read has filled. The caller must do those with 0 itself. Blocks as an ordinary read would.
pub(super) fn read(reads: &mut [Read<'_>]) -> Vec<usize> {
    let is_batch = reads.iter().filter(|read| read.file.is_some()).count() > 1;
    let Some(Ok((context, filled))) =
        is_batch.then(Context::take).flatten().map(|context| context.read(reads))
    else {
        return vec![0; reads.len()];
    };
    IDLE.lock().push(context);
    filled
}

struct Context(libc::c_ulong);

impl Context {
    /// An idle context or a new one. `None` if all are in use, or the kernel refuses for now.
    fn take() -> Option<Self> {
        static WARNING: Once = Once::new();
        if let Some(idle) = IDLE.lock().pop() {
            return Some(idle);
        }
        let one_more = |count| (count < CONTEXTS_MAX).then_some(count + 1);
        CONTEXTS.try_update(Ordering::Relaxed, Ordering::Relaxed, one_more).ok()?;
        let mut context: libc::c_ulong = 0;
        // SAFETY: the kernel writes one word to `context`.
        if unsafe { libc::syscall(libc::SYS_io_setup, READS_MAX, &raw mut context) } == 0 {
            return Some(Context(context));
        }
        let error = io::Error::last_os_error();
        CONTEXTS.fetch_sub(1, Ordering::Relaxed);
        WARNING.call_once(|| tracing::warn!(%error, "no asynchronous I/O; cold rows are read one by one"));
        None
    }

    fn read(self, reads: &mut [Read<'_>]) -> io::Result<(Self, Vec<usize>)> {
        let request = |(read, number): (&mut Read<'_>, u64)| {
            Some(Request {
                number,
                descriptor: read.file?.as_raw_fd().cast_unsigned(),
                buffer: read.buffer.as_mut_ptr().expose_provenance() as u64,
                length: read.buffer.len() as u64,
                offset: read.offset,
                ..Request::default()
            })
        };
        let mut requests: Vec<Request> = reads.iter_mut().zip(0..).filter_map(request).collect();
        let pointers: Vec<*mut Request> = requests.iter_mut().map(std::ptr::from_mut).collect();
        // SAFETY: each request names a buffer that is borrowed exclusively for this call, which returns only when all
        // submitted reads have ended: their events were received, or `self` was dropped, which waits for them.
        let submitted =
            unsafe { libc::syscall(libc::SYS_io_submit, self.0, pointers.len(), pointers.as_ptr()) };
        let (mut left, mut filled) = (usize::try_from(submitted).unwrap_or(0), vec![0; reads.len()]);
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
        CONTEXTS.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contexts_are_bounded_and_a_refusal_does_not_last() {
        let mut taken = Vec::from_iter((0..2 * CONTEXTS_MAX).map_while(|_| Context::take()));
        assert!(taken.len() <= CONTEXTS_MAX, "{}", taken.len());
        let is_supported = !taken.is_empty();
        IDLE.lock().append(&mut taken);
        assert_eq!(Context::take().is_some(), is_supported);
    }
}
