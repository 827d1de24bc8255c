//! What a process takes of its machine, as `/proc` and its folder say.

use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde::Serialize;

/// In such blocks the system counts what a file takes.
const BLOCK_BYTES: u64 = 512;

/// At one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Resources {
    pub(crate) resident_bytes: u64,
    pub(crate) descriptors: u64,
    pub(crate) threads: u64,
    pub(crate) disk_bytes: u64,
    /// Replicas that the server hosted; 0 if it did not answer.
    pub(crate) replicas: u64,
}

impl Resources {
    /// Of a process that keeps its data in a folder; nothing when it is gone. Reads the disk: not for the runtime's own threads.
    pub(crate) fn of(process: u32, data: &Path) -> Option<Self> {
        let status = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
        let descriptors = fs::read_dir(format!("/proc/{process}/fd")).ok()?.count();
        Some(Resources {
            resident_bytes: number(&status, "VmRSS:")? * 1024,
            descriptors: u64::try_from(descriptors).ok()?,
            threads: number(&status, "Threads:")?,
            disk_bytes: disk_bytes(data),
            replicas: 0,
        })
    }
}

/// The number on the line that begins so.
fn number(status: &str, name: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_ascii_whitespace().next()?.parse().ok()
}

/// What the files below a folder take. A file with several names counts once, one that goes meanwhile not at all.
fn disk_bytes(folder: &Path) -> u64 {
    let (mut folders, mut seen, mut blocks) = (vec![folder.to_path_buf()], HashSet::new(), 0);
    while let Some(entries) = folders.pop().map(fs::read_dir) {
        for entry in entries.into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(found) if found.is_dir() => folders.push(entry.path()),
                Ok(found) if found.nlink() == 1 || seen.insert(found.ino()) => blocks += found.blocks(),
                _ => {}
            }
        }
    }
    blocks * BLOCK_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_takes_something() {
        let data = tempfile::tempdir().unwrap();
        let taken = Resources::of(std::process::id(), data.path()).unwrap();
        assert!(taken.resident_bytes > 100_000 && taken.descriptors > 2 && taken.threads > 0, "{taken:?}");
        assert_eq!(Resources::of(u32::MAX, data.path()), None);
    }

    #[test]
    fn a_file_with_two_names_takes_its_place_once() {
        const BYTES: u64 = 1 << 20;
        let data = tempfile::tempdir().unwrap();
        let below = data.path().join("a/b");
        assert_eq!(disk_bytes(&below), 0, "no such folder");
        fs::create_dir_all(&below).unwrap();
        fs::write(below.join("one"), vec![7; BYTES as usize]).unwrap();
        fs::hard_link(below.join("one"), data.path().join("two")).unwrap();
        // Some file systems give it its place when it is synced.
        fs::File::open(below.join("one")).unwrap().sync_all().unwrap();
        let taken = disk_bytes(data.path());
        assert!((1..BYTES * 2).contains(&taken), "{taken}");
    }
}
