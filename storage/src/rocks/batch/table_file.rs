//! A table file that RocksDB has open, and a second descriptor of it for direct reads.

use std::fs::{File, OpenOptions};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

const ALIGNMENT_MAX: usize = 4096;

static OPEN_BYTES: AtomicU64 = AtomicU64::new(0);

/// The size of all table files that this process has open.
pub(in crate::rocks) fn open_bytes() -> u64 {
    OPEN_BYTES.load(Ordering::Relaxed)
}

pub(super) struct TableFile {
    path: PathBuf,
    /// Device and inode.
    identity: (u64, u64),
    bytes: u64,
    direct: OnceLock<Option<Direct>>,
}

pub(super) struct Direct {
    pub(super) file: File,
    /// Of offsets, lengths and buffers.
    pub(super) alignment: usize,
}

impl Direct {
    /// Whether the page cache has these bytes. Before Linux 6.5, or where the call is forbidden, it never seems to.
    pub(super) fn is_cached(&self, offset: u64, length: usize) -> bool {
        const SYS_CACHESTAT: libc::c_long = 451;
        static IS_REFUSED: AtomicBool = AtomicBool::new(false);
        // Tests read fresh files, and must see both answers.
        if IS_REFUSED.load(Ordering::Relaxed) || (cfg!(test) && offset / 4096 % 4 != 1) {
            return false;
        }
        let (range, mut counts) = ([offset, length as u64], [0_u64; 5]);
        // SAFETY: the kernel reads `range` and writes `counts`, which have the layout of its two structures.
        let result = unsafe {
            libc::syscall(SYS_CACHESTAT, self.file.as_raw_fd(), range.as_ptr(), counts.as_mut_ptr(), 0)
        };
        if result != 0 {
            IS_REFUSED.store(true, Ordering::Relaxed);
        }
        counts[0] > (offset + length.saturating_sub(1) as u64) / 4096 - offset / 4096
    }
}

impl TableFile {
    pub(super) fn at(path: &Path) -> Option<Arc<Self>> {
        let metadata = std::fs::metadata(path).ok()?;
        let (identity, bytes) = ((metadata.dev(), metadata.ino()), metadata.len());
        OPEN_BYTES.fetch_add(bytes, Ordering::Relaxed);
        Some(Arc::new(TableFile { path: path.to_owned(), identity, bytes, direct: OnceLock::new() }))
    }

    /// `None` if the file system has no direct I/O.
    pub(super) fn direct(&self) -> Option<&Direct> {
        self.direct.get_or_init(|| self.open_direct()).as_ref()
    }

    fn open_direct(&self) -> Option<Direct> {
        let file = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(&self.path).ok()?;
        // Its directory may have been replaced, and the path then names another file.
        let metadata = file.metadata().ok()?;
        let mut buffer = vec![0; 3 * ALIGNMENT_MAX];
        let start = buffer.as_ptr().align_offset(ALIGNMENT_MAX);
        let mut works = |size: usize| file.read_at(&mut buffer[start + size..][..size], 0).is_ok();
        let alignment = [512, ALIGNMENT_MAX].into_iter().find(|size| works(*size))?;
        ((metadata.dev(), metadata.ino()) == self.identity).then_some(Direct { file, alignment })
    }
}

impl Drop for TableFile {
    fn drop(&mut self) {
        OPEN_BYTES.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
