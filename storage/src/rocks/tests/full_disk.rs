//! Failures of RocksDB and of a full disk, and going on after them.

use std::assert_matches;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use evershard_formats::skipped;
use tempfile::TempDir;

use super::*;

#[test]
fn after_a_failure_of_rocksdb_the_next_run_opens_it_anew() {
    let (folder, shared) = (TempDir::new().unwrap(), shared());
    let store = ReplicaStore::create(&folder.path().join("s"), &identity(1), &shared).unwrap();
    flush(&store, 1, &[(1, 1, 1.0)]);
    let failed = store.ingest(&mut store.changes().unwrap(), &[folder.path().join("not there")]);
    assert_matches!(failed, Err(StoreError::Rocks { .. }));
    assert_eq!(rows(&store), [row(1, 1, 1, 1.0)], "reading goes on");
    // Not while somebody reads, for however long: other replicas are to be flushed too. Who reads may read again meanwhile.
    let refused_while_read = || {
        let refused = thread::scope(|scope| {
            let begins = scope.spawn(|| store.begin_run().err());
            while !begins.is_finished() {
                store.get_many(1, &[1], |_, row| assert!(row.is_some())).unwrap();
                thread::sleep(Duration::from_millis(1));
            }
            begins.join().unwrap()
        });
        assert!(refused.unwrap().to_string().contains("still in use"));
    };
    store
        .scan_rows(
            || (),
            |_, _, _, _| {
                refused_while_read();
                ControlFlow::Continue(())
            },
        )
        .unwrap();
    store.get_many(1, &[1], |_, _| refused_while_read()).unwrap();
    flush(&store, 2, &[(1, 1, 2.0)]);
    assert_eq!((rows(&store), store.state()), (vec![row(1, 1, 2, 2.0)], state(2)));
}

/// Reads that are short, and of which there is one at any time.
#[test]
fn a_stream_of_reads_does_not_keep_rocksdb_from_being_opened_anew() {
    const READERS: u64 = 8;
    let (folder, shared) = (TempDir::new().unwrap(), shared());
    let store = ReplicaStore::create(&folder.path().join("s"), &identity(1), &shared).unwrap();
    flush(&store, 1, &[(1, 1, 1.0)]);
    store.ingest(&mut store.changes().unwrap(), &[folder.path().join("not there")]).unwrap_err();
    let (store, ended) = (&store, &AtomicBool::new(false));
    let begun = thread::scope(|scope| {
        for reader in 0..READERS {
            scope.spawn(move || {
                // Of different lengths, so that they do not end together.
                let takes = Duration::from_millis(10 + reader);
                while !ended.load(Ordering::Relaxed) {
                    store.get_many(1, &[1], |_, _| thread::sleep(takes)).unwrap();
                }
            });
        }
        // By now all read.
        thread::sleep(Duration::from_millis(100));
        let begun = store.begin_run().map(drop);
        ended.store(true, Ordering::Relaxed);
        begun
    });
    begun.unwrap();
    assert_eq!(rows(store), [row(1, 1, 1, 1.0)]);
}

/// Where nothing is pushed there is no run to open it, and who needs a snapshot waits for it all the same.
#[test]
fn a_store_that_could_not_be_opened_anew_is_when_it_is_linked() {
    let (folder, shared) = (TempDir::new().unwrap(), shared());
    let store = ReplicaStore::create(&folder.path().join("s"), &identity(1), &shared).unwrap();
    flush(&store, 1, &[(1, 1, 1.0)]);
    store.ingest(&mut store.changes().unwrap(), &[folder.path().join("not there")]).unwrap_err();
    let (current, away) = (store.rocks_path(1).join("CURRENT"), folder.path().join("away"));
    fs::rename(&current, &away).unwrap();
    store.begin_run().unwrap_err();
    fs::rename(&away, &current).unwrap();
    assert!(store.has_rows(1).is_err(), "it is closed");
    assert_eq!(store.link_to(&folder.path().join("links")).unwrap(), state(1));
    assert_eq!(rows(&store), [row(1, 1, 1, 1.0)]);
}

/// A small file system, for as long as the value lives.
struct SmallDisk(TempDir);

impl SmallDisk {
    /// `None`, with a word why, where this test may not mount one.
    fn mount(size: &str) -> Option<Self> {
        let folder = TempDir::new().unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", size, "evershard-test"]).arg(folder.path());
        let problem = match mount.output() {
            Ok(output) if output.status.success() => return Some(Self(folder)),
            Ok(output) => String::from_utf8_lossy(&output.stderr).into_owned(),
            Err(error) => error.to_string(),
        };
        skipped(format_args!("no disk can be mounted here: {problem}"));
        None
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(self.0.path()).status();
    }
}

#[test]
fn a_full_disk_is_told_and_flushes_go_on_when_there_is_space() {
    // After a failed compaction up to 20 MB of runs pile up, and the next one preallocates 1.1 times its input.
    // Both must fit, or removing the ballast would leave the disk full.
    const DISK_BYTES: u64 = 48 << 20;
    let Some(disk) = SmallDisk::mount(&format!("size={DISK_BYTES}")) else { return };
    let shared = shared();
    let directory = disk.0.path().join("s");
    let store = ReplicaStore::create(&directory, &identity(1), &shared).unwrap();
    let attempt = |index: u64, rows: u64| {
        let mut run = store.begin_run()?;
        for key in 0..rows {
            run.put(1, key, header(index), &[index as f32; 64])?;
        }
        store.commit(run, index, state(index))
    };
    attempt(1, 100).unwrap();
    let (mut full, mut reached) = (0, 1);
    for round in 0..40_u64 {
        let ballast = disk.0.path().join("ballast");
        // From plenty of room for a run to none, a step smaller each round: every step of a commit hits the wall.
        let left = 2_000_000_u64.saturating_sub(round * 55_000);
        let used: u64 = walk(&directory);
        fs::write(&ballast, vec![0; DISK_BYTES.saturating_sub(used + left) as usize]).unwrap_or(());
        match attempt(reached + 1, 4000) {
            Ok(()) => reached += 1,
            Err(error) => {
                assert!(error.is_disk_full(), "{error}");
                full += 1;
            }
        }
        assert_eq!(store.state().replay_from.unwrap().index, reached);
        rows(&store);
        fs::remove_file(&ballast).unwrap();
        attempt(reached + 1, 50).unwrap();
        reached += 1;
    }
    assert!(full > 3 && reached > 44, "{full} {reached}");
    let deadline = Instant::now() + Duration::from_mins(1);
    while store.metrics().level_0_files > u64::from(shared.options().level_0_files) {
        assert!(Instant::now() < deadline, "compaction did not resume: {:?}", store.metrics());
        thread::sleep(Duration::from_millis(20));
    }
    drop(store);
    let (store, found) = ReplicaStore::open(&directory, &identity(1), &shared).unwrap();
    assert_eq!(found.replay_from.unwrap().index, reached);
    assert!(rows(&store).iter().take(50).all(|(_, _, header, _)| header.version == reached));
}

/// To go on after an error of its own RocksDB is opened anew, and makes files then. Where it cannot, its rows can be read all the same.
#[test]
fn rows_are_read_while_a_full_disk_keeps_rocksdb_from_being_opened_anew() {
    let Some(disk) = SmallDisk::mount("size=12m,nr_inodes=200") else { return };
    let (shared, ballast) = (shared(), disk.0.path().join("ballast"));
    let store = ReplicaStore::create(&disk.0.path().join("s"), &identity(1), &shared).unwrap();
    flush(&store, 1, &[(1, 1, 1.0)]);
    store.ingest(&mut store.changes().unwrap(), &[disk.0.path().join("not there")]).unwrap_err();
    fs::create_dir(&ballast).unwrap();
    let files = (0..1000).take_while(|file| fs::write(ballast.join(file.to_string()), b"").is_ok()).count();
    assert!((50..200).contains(&files), "{files} files");
    for _ in 0..2 {
        let refused = store.begin_run().unwrap_err();
        assert!(refused.is_disk_full(), "{refused}");
        assert_eq!(rows(&store), [row(1, 1, 1, 1.0)]);
    }
    fs::remove_dir_all(&ballast).unwrap();
    flush(&store, 2, &[(1, 1, 2.0)]);
    assert_eq!((rows(&store), store.state()), (vec![row(1, 1, 2, 2.0)], state(2)));
}

fn walk(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap());
    entries
        .map(|entry| match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => walk(&entry.path()),
            Ok(metadata) => metadata.len().next_multiple_of(4096),
            // Compaction has deleted it since the listing.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => 0,
            Err(error) => panic!("{error}"),
        })
        .sum()
}
