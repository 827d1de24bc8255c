//! The real file system, with direct I/O for append-only files.
//!
//! A log that is synced after every write gains nothing from the page cache. It pays for allocating and tracking the
//! pages, and evicts pages that cold reads need. Where direct I/O is not supported, ordinary I/O is used.

use std::cell::RefCell;
use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{DirectoryLock, Disk, DiskFile, RealDisk};
use crate::chunk::Chunk;

/// The alignment of direct I/O, in memory and in the file.
const BLOCK: usize = 4096;
/// Bytes per system call.
const BUFFER_BYTES: usize = 2 << 20;
/// Smaller reads go through the page cache, for its readahead.
const DIRECT_READ_MIN: usize = 32 << 10;

/// [`RealDisk`], with direct I/O for some files.
#[derive(Debug, Clone, Copy)]
pub struct DirectDisk {
    /// Selects the files. A write to one of them also zeroes the rest of its last block.
    pub is_append_only: fn(&Path) -> bool,
}

impl DirectDisk {
    fn wrap(&self, path: &Path, cached: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        let open = || OpenOptions::new().read(true).write(true).custom_flags(libc::O_DIRECT).open(path);
        match (self.is_append_only)(path).then(open) {
            Some(Ok(direct)) => Arc::new(DirectFile { cached, direct, tail: Mutex::default() }),
            _ => cached,
        }
    }
}

impl Disk for DirectDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.wrap(path, RealDisk.create(path)?))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.wrap(path, RealDisk.open(path)?))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        RealDisk.create_dir_all(path)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(directory)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        RealDisk.exists(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.hard_link(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove_file(path)
    }

    fn sync_dir(&self, directory: &Path) -> io::Result<()> {
        RealDisk.sync_dir(directory)
    }

    fn free_bytes(&self, directory: &Path) -> Option<u64> {
        RealDisk.free_bytes(directory)
    }

    fn lock(&self, path: &Path) -> io::Result<DirectoryLock> {
        RealDisk.lock(path)
    }
}

#[derive(Debug)]
struct DirectFile {
    cached: Arc<dyn DiskFile>,
    direct: File,
    tail: Mutex<Option<Tail>>,
}

/// The partial block at the end of the last write, which the next append writes again.
#[derive(Debug)]
struct Tail {
    end: u64,
    bytes: Vec<u8>,
}

fn with_aligned_buffer<T>(work: impl FnOnce(&mut [u8]) -> T) -> T {
    // One huge page is one segment of a device request. With 512 small pages, a virtual disk is much slower.
    thread_local!(static BUFFER: RefCell<Chunk> = RefCell::new(Chunk::huge(BUFFER_BYTES)));
    BUFFER.with_borrow_mut(|buffer| work(buffer.as_bytes_mut()))
}

/// The file system needs another alignment.
fn is_unsupported(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::EINVAL)
}

impl DirectFile {
    fn write(&self, buffer: &mut [u8], slices: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        let mut filled = offset as usize % BLOCK;
        let mut start = offset - filled as u64;
        let mut tail = self.tail.lock();
        match tail.take() {
            Some(tail) if tail.end == offset => buffer[..filled].copy_from_slice(&tail.bytes),
            _ => self.cached.read_exact_at(&mut buffer[..filled], start)?,
        }
        for mut rest in slices.iter().map(|slice| &slice[..]) {
            while !rest.is_empty() {
                let count = io::Read::read(&mut rest, &mut buffer[filled..])?;
                filled += count;
                if filled == buffer.len() {
                    self.direct.write_all_at(buffer, start)?;
                    (start, filled) = (start + filled as u64, 0);
                }
            }
        }
        let padded = filled.next_multiple_of(BLOCK);
        buffer[filled..padded].fill(0);
        self.direct.write_all_at(&buffer[..padded], start)?;
        *tail = Some(Tail {
            end: start + filled as u64,
            bytes: buffer[filled - filled % BLOCK..filled].to_vec(),
        });
        Ok(())
    }

    fn read(&self, buffer: &mut [u8], mut out: &mut [u8], mut offset: u64) -> io::Result<()> {
        while !out.is_empty() {
            let skip = offset as usize % BLOCK;
            let wanted = (skip + out.len()).next_multiple_of(BLOCK).min(buffer.len());
            match self.direct.read_at(&mut buffer[..wanted], offset - skip as u64) {
                Ok(end) if end > skip => offset += io::Write::write(&mut out, &buffer[skip..end])? as u64,
                Ok(_) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl DiskFile for DirectFile {
    fn read_exact_at(&self, out: &mut [u8], offset: u64) -> io::Result<()> {
        if out.len() < DIRECT_READ_MIN {
            return self.cached.read_exact_at(out, offset);
        }
        match with_aligned_buffer(|buffer| self.read(buffer, out, offset)) {
            Err(error) if is_unsupported(&error) => self.cached.read_exact_at(out, offset),
            result => result,
        }
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_vectored_at(&[IoSlice::new(bytes)], offset)
    }

    fn write_all_vectored_at(&self, slices: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        match with_aligned_buffer(|buffer| self.write(buffer, slices, offset)) {
            Err(error) if is_unsupported(&error) => self.cached.write_all_vectored_at(slices, offset),
            result => result,
        }
    }

    fn length(&self) -> io::Result<u64> {
        self.cached.length()
    }

    fn set_length(&self, length: u64) -> io::Result<()> {
        *self.tail.lock() = None;
        self.cached.set_length(length)
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        self.cached.allocate(length)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.cached.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.cached.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appends_of_any_size_read_back_across_truncation_and_reopening() {
        let directory = tempfile::tempdir().unwrap();
        let (disk, path) = (DirectDisk { is_append_only: |_| true }, directory.path().join("log"));
        let (mut file, mut expected) = (disk.create(&path).unwrap(), Vec::new());
        let sizes = [BLOCK, 1, 0, BLOCK - 1, 77, BUFFER_BYTES + 5, 40_000];
        for (round, size) in sizes.into_iter().cycle().take(21).enumerate() {
            let bytes: Vec<u8> = (0..size).map(|n| ((n + round) % 251 + 1) as u8).collect();
            let (head, tail) = bytes.split_at(size / 3);
            let offset = expected.len() as u64;
            file.write_all_vectored_at(&[IoSlice::new(head), IoSlice::new(tail)], offset).unwrap();
            expected.extend_from_slice(&bytes);
            if round % 5 == 4 {
                expected.truncate(expected.len() - 9);
                file.set_length(expected.len() as u64).unwrap();
            } else if round % 6 == 5 {
                file = disk.open(&path).unwrap();
            }
            for start in [3, expected.len() - 100] {
                let mut found = vec![0; expected.len() - start];
                file.read_exact_at(&mut found, start as u64).unwrap();
                assert!(found == expected[start..], "round {round}, from {start}");
            }
        }
        let past_the_end = file.read_exact_at(&mut vec![0; DIRECT_READ_MIN], expected.len() as u64 - 1);
        assert_eq!(past_the_end.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
