//! Remembers what each unsynced write to a Raft log replaced, so that a power cut can undo it.
//!
//! Only contents are lost. Names, lengths and RocksDB's files stay as they are.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use libc::{c_int, iovec};
use parking_lot::Mutex;

use super::{raw, returned};
use crate::kernel;
use crate::kernel::clock::MILLISECOND;
use crate::kernel::network::Fd;

/// A write is torn at a multiple of this.
const SECTOR: u64 = 512;

#[derive(Default)]
struct Disks {
    /// By inode, because segments are renamed and have two descriptors.
    files: BTreeMap<u64, LogFile>,
    stalled: Vec<PathBuf>,
    writes: u64,
}

struct LogFile {
    path: PathBuf,
    /// Without direct I/O.
    file: File,
    /// Oldest first.
    unsynced: Vec<Overwritten>,
}

struct Overwritten {
    /// Counts the writes to all files.
    serial: u64,
    offset: u64,
    bytes: Vec<u8>,
}

/// `None` in a history without power cuts. It is never locked while another thread gets a turn.
static DISKS: Mutex<Option<Disks>> = Mutex::new(None);

pub(crate) fn track_writes() {
    *DISKS.lock() = Some(Disks::default());
}

/// The inode and the path of a file in a server's log directory.
fn log_file(fd: Fd) -> Option<(u64, PathBuf)> {
    let link = format!("/proc/self/fd/{fd}");
    let path =
        std::fs::read_link(&link).ok().filter(|path| path.parent().is_some_and(|it| it.ends_with("log")))?;
    Some((std::fs::metadata(link).ok()?.ino(), path))
}

fn before_write(fd: Fd, offset: u64, length: usize) -> io::Result<()> {
    let mut disks = DISKS.lock();
    let Some(disks) = disks.as_mut() else { return Ok(()) };
    let Some((inode, path)) = log_file(fd) else { return Ok(()) };
    let mut log = match disks.files.remove(&inode) {
        Some(log) => log,
        None => {
            let file = File::options().read(true).write(true).open(format!("/proc/self/fd/{fd}"))?;
            LogFile { path, file, unsynced: Vec::new() }
        }
    };
    // Beyond the end of the file, a lost write leaves zeros.
    let mut bytes = vec![0; length];
    let present = log.file.metadata()?.len().saturating_sub(offset).min(length as u64);
    log.file.read_exact_at(&mut bytes[..present as usize], offset)?;
    disks.writes += 1;
    log.unsynced.push(Overwritten { serial: disks.writes, offset, bytes });
    disks.files.insert(inode, log);
    Ok(())
}

/// Takes simulated time, and then makes the writes from before the call durable.
pub(super) fn sync(fd: Fd) {
    let covered = DISKS.lock().as_ref().map(|disks| disks.writes);
    kernel::sync();
    let Some((covered, (inode, path))) = covered.and_then(|covered| Some((covered, log_file(fd)?))) else {
        return;
    };
    let is_stalled = || DISKS.lock().iter().flat_map(|disks| &disks.stalled).any(|it| path.starts_with(it));
    while is_stalled() {
        kernel::sleep(10 * MILLISECOND);
    }
    if let Some(disks) = DISKS.lock().as_mut() {
        disks.files.retain(|of, log| {
            log.unsynced.retain(|write| *of != inode || write.serial > covered);
            !log.unsynced.is_empty()
        });
    }
}

/// No sync of a log under `directory` ends until [`cut`].
pub(crate) fn stall(directory: &Path) -> bool {
    let Ok(directory) = directory.canonicalize() else { return false };
    DISKS.lock().as_mut().map(|disks| disks.stalled.push(directory)).is_some()
}

/// Each file under `directory` loses all of its unsynced writes, or those from a random sector on. Returns how many were lost.
pub(crate) fn cut(directory: &Path) -> io::Result<usize> {
    let (directory, mut disks) = (directory.canonicalize()?, DISKS.lock());
    let Some(disks) = disks.as_mut() else { return Ok(0) };
    disks.stalled.retain(|stalled| *stalled != directory);
    let mut files = Vec::from_iter(disks.files.extract_if(.., |_, log| log.path.starts_with(&directory)));
    // Inode numbers differ between runs.
    files.sort_by_key(|(_, log)| log.unsynced[0].serial);
    let mut lost = 0;
    for (_, LogFile { file, mut unsynced, .. }) in files {
        if rand::random() {
            unsynced.drain(..rand::random_range(0..unsynced.len()));
            let Overwritten { offset, bytes, .. } = &mut unsynced[0];
            let tear =
                ((*offset + rand::random_range(0..=bytes.len() as u64)) / SECTOR * SECTOR).max(*offset);
            bytes.drain(..(tear - *offset) as usize);
            *offset = tear;
        }
        lost += unsynced.len();
        let end = file.metadata()?.len();
        for Overwritten { offset, bytes, .. } in unsynced.into_iter().rev() {
            let length = end.saturating_sub(offset).min(bytes.len() as u64) as usize;
            let arguments = [file.as_raw_fd() as usize, bytes.as_ptr() as usize, length, offset as usize];
            // SAFETY: `bytes` has at least `length` bytes.
            unsafe { raw::call(libc::SYS_pwrite64, arguments) }.map_err(io::Error::from_raw_os_error)?;
        }
    }
    Ok(lost)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(fd: Fd, bytes: *const u8, length: usize, offset: i64) -> isize {
    // SAFETY: see the parent module.
    unsafe { pwritev(fd, &iovec { iov_base: bytes.cast_mut().cast(), iov_len: length }, 1, offset) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwritev(fd: Fd, parts: *const iovec, count: c_int, offset: i64) -> isize {
    // SAFETY: see the parent module.
    returned(unsafe {
        let length = std::slice::from_raw_parts(parts, count as usize).iter().map(|part| part.iov_len).sum();
        before_write(fd, offset as u64, length)
            .map_err(|error| error.raw_os_error().unwrap_or(libc::EIO))
            .and_then(|()| {
                raw::call(libc::SYS_pwritev, [fd as usize, parts as usize, count as usize, offset as usize])
            })
    })
}
