//! A disk of a known size for one node, and how to fill it.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use evershard_formats::skipped;
use evershard_storage::disk::FreeSpace;
use parking_lot::Mutex;

/// A file system mounted on a node's data folder; gone with the test.
#[derive(Debug)]
pub(crate) struct SmallDisk {
    path: PathBuf,
    keeper: Mutex<Option<Keeper>>,
}

/// Takes what the node frees after the disk was filled, such as temporary files and compacted runs. Ends when dropped.
#[derive(Debug)]
struct Keeper {
    stop: Option<mpsc::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.stop = None;
        let _ended = self.thread.take().map(JoinHandle::join);
    }
}

impl SmallDisk {
    /// Mounts a tmpfs; `None`, with a word why, where this test may not.
    pub(crate) fn mount(path: &Path, bytes: u64, inodes: u64) -> Option<Self> {
        std::fs::create_dir_all(path).unwrap();
        let options = format!("size={bytes},nr_inodes={inodes},mode=700");
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &options, "evershard-test"]).arg(path);
        has_done(&mut mount).then(|| SmallDisk { path: path.to_owned(), keeper: Mutex::default() })
    }

    /// The same with an ext4 on a loop device, whose inodes are those of its tables and not a number in memory.
    pub(crate) fn mount_ext4(path: &Path, bytes: u64, inodes: u64) -> Option<Self> {
        std::fs::create_dir_all(path).unwrap();
        let image = path.with_extension("image");
        File::create(&image).unwrap().set_len(bytes).unwrap();
        let mut make = Command::new("mkfs.ext4");
        make.args(["-q", "-F", "-m", "0", "-N", &inodes.to_string()]).arg(&image);
        let mut mount = Command::new("mount");
        mount.args(["-o", "loop"]).arg(&image).arg(path);
        if !has_done(&mut make) || !has_done(&mut mount) {
            return None;
        }
        // A data directory is empty at first.
        std::fs::remove_dir(path.join("lost+found")).unwrap();
        Some(SmallDisk { path: path.to_owned(), keeper: Mutex::default() })
    }

    /// Leaves at most so many bytes free from now on.
    pub(crate) fn fill(&self, left: u64) {
        let ballast = File::options().create(true).append(true).open(self.ballast()).unwrap();
        self.keep(move |free| {
            let length = i64::try_from(ballast.metadata().unwrap().len()).unwrap();
            // A little at a time: the node takes space too.
            let more = i64::try_from(free.bytes.saturating_sub(left).clamp(4096, 1 << 20)).unwrap();
            // SAFETY: fallocate takes no pointers, and the descriptor is open.
            free.bytes > left && unsafe { libc::fallocate(ballast.as_raw_fd(), 0, length, more) } == 0
        });
    }

    /// Leaves at most so many inodes free from now on.
    pub(crate) fn fill_inodes(&self, left: u64) {
        let ballast = self.ballast();
        std::fs::create_dir_all(&ballast).unwrap();
        let mut number = std::fs::read_dir(&ballast).unwrap().count();
        self.keep(move |free| {
            number += 1;
            free.inodes > left && File::create(ballast.join(number.to_string())).is_ok()
        });
    }

    /// Calls `take` until it returns false: now, and then every few milliseconds.
    fn keep(&self, mut take: impl FnMut(FreeSpace) -> bool + Send + 'static) {
        let mut keeper = self.keeper.lock();
        *keeper = None;
        let path = self.path.clone();
        let mut fill = move || while take(FreeSpace::of(&path).unwrap()) {};
        fill();
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            while stopped.recv_timeout(Duration::from_millis(5)) == Err(RecvTimeoutError::Timeout) {
                fill();
            }
        });
        *keeper = Some(Keeper { stop: Some(stop), thread: Some(thread) });
    }

    /// Gives it all back.
    pub(crate) fn empty(&self) {
        *self.keeper.lock() = None;
        let ballast = self.ballast();
        if ballast.is_dir() {
            std::fs::remove_dir_all(ballast).unwrap();
        } else {
            std::fs::remove_file(ballast).unwrap();
        }
    }

    fn ballast(&self) -> PathBuf {
        self.path.join(".ballast")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        *self.keeper.lock() = None;
        // Lazily: what a failing test left running must not keep it.
        let _ended = Command::new("umount").arg("-l").arg(&self.path).status();
    }
}

/// False, with a word why, where a test may not do this.
fn has_done(command: &mut Command) -> bool {
    let problem = match command.output() {
        Ok(output) if output.status.success() => return true,
        Ok(output) => String::from_utf8_lossy(&output.stderr).into_owned(),
        Err(error) => error.to_string(),
    };
    skipped(format_args!("no disk can be mounted here: {problem}"));
    false
}
