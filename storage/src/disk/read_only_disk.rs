//! The operating system's file system for whoever only looks: reading works, also on a disk that is mounted read-only, and every
//! other call is refused.
//!
//! Not here: what RocksDB does when it is opened for reading (`rocks::inspection`).

use super::{DirectoryLock, Disk, DiskFile, RealDisk};
use std::fs::File;
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

/// The operating system's file system, to look at.
#[derive(Debug, Default, Clone, Copy)]
pub struct ReadOnlyDisk;

#[derive(Debug)]
struct ReadOnlyFile(File);

fn refused<T>() -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::PermissionDenied, "the disk was opened read-only"))
}

impl Disk for ReadOnlyDisk {
    fn create_dir_all(&self, _: &Path) -> io::Result<()> {
        refused()
    }

    fn create(&self, _: &Path) -> io::Result<Arc<dyn DiskFile>> {
        refused()
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(ReadOnlyFile(File::open(path)?)))
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(directory)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        RealDisk.exists(path)
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        refused()
    }

    fn hard_link(&self, _: &Path, _: &Path) -> io::Result<()> {
        refused()
    }

    fn remove_file(&self, _: &Path) -> io::Result<()> {
        refused()
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        refused()
    }

    fn free_bytes(&self, directory: &Path) -> Option<u64> {
        RealDisk.free_bytes(directory)
    }

    /// Keeps out whoever takes the lock for writing, and nobody who looks. Creates nothing: `NotFound` when there is no such file.
    fn lock(&self, path: &Path) -> io::Result<DirectoryLock> {
        let file = File::open(path)?;
        file.try_lock_shared()?;
        Ok(DirectoryLock(Some(file)))
    }
}

impl DiskFile for ReadOnlyFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        refused()
    }

    fn write_all_vectored_at(&self, _: &[IoSlice<'_>], _: u64) -> io::Result<()> {
        refused()
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn set_length(&self, _: u64) -> io::Result<()> {
        refused()
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        refused()
    }

    fn sync_data(&self) -> io::Result<()> {
        refused()
    }

    fn sync_all(&self) -> io::Result<()> {
        refused()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_there_can_be_read_and_not_changed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("f");
        RealDisk.create(&path).unwrap().write_all_at(b"abc", 0).unwrap();
        let file = ReadOnlyDisk.open(&path).unwrap();
        let mut found = [0; 2];
        file.read_exact_at(&mut found, 1).unwrap();
        assert_eq!((&found, file.length().unwrap()), (b"bc", 3));
        assert!(file.write_all_at(b"x", 0).is_err() && file.set_length(0).is_err());
        assert!(ReadOnlyDisk.remove_file(&path).is_err() && ReadOnlyDisk.create(&path).is_err());
        assert_eq!(std::fs::read(&path).unwrap(), b"abc");
    }

    #[test]
    fn who_looks_keeps_out_who_writes_and_no_other() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lock");
        assert_eq!(ReadOnlyDisk.lock(&path).unwrap_err().kind(), io::ErrorKind::NotFound);
        let writer = RealDisk.lock(&path).unwrap();
        assert_eq!(ReadOnlyDisk.lock(&path).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(writer);
        let one = ReadOnlyDisk.lock(&path).unwrap();
        let other = ReadOnlyDisk.lock(&path).unwrap();
        assert_eq!(RealDisk.lock(&path).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop((one, other));
        RealDisk.lock(&path).unwrap();
    }
}
