//! What a node with many large stores needs: few descriptors, and no wait for a compaction.

use std::fs;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use tempfile::TempDir;

use super::{flush, identity, shared};
use crate::rocks::{ReplicaStore, RocksOptions, RocksShared, verify_snapshot};

/// A paused compaction takes minutes for this store.
fn filled(folder: &TempDir, name: &str, shared: &RocksShared, runs: u64) -> ReplicaStore {
    let store = ReplicaStore::create(&folder.path().join(name), &identity(1), shared).unwrap();
    for run in 1..=runs {
        flush(&store, run, &Vec::from_iter((0..50_000 / runs).map(|key| (1, key * runs + run, 1.0))));
    }
    store
}

/// Fails if `work` hangs.
fn ends(what: &str, work: impl FnOnce() + Send + 'static) {
    let (done, ended) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        work();
        done.send(())
    });
    assert!(ended.recv_timeout(Duration::from_mins(1)).is_ok(), "{what} waits for a compaction");
}

#[test]
fn links_closes_and_stops_do_not_wait_for_a_compaction() {
    let folder = TempDir::new().unwrap();
    let options = RocksOptions { background_threads: 1, level_0_files: 24, ..Default::default() };
    let shared = RocksShared::new(options).unwrap();
    shared.pause().set(true);
    let (merging, queued) = (filled(&folder, "a", &shared, 40), filled(&folder, "b", &shared, 2));
    assert!(merging.reclaim_space() && queued.reclaim_space());
    std::thread::sleep(Duration::from_millis(200));
    ends("closing another store", || drop(queued));
    let links = folder.path().join("links");
    ends("a snapshot or a stop", move || {
        merging.link_to(&links).unwrap();
        shared.cancel_compactions();
        while merging.is_reclaiming() || merging.database().number("rocksdb.num-running-compactions") > 0 {
            std::thread::sleep(Duration::from_millis(5));
        }
        assert!(!merging.has_reclaimed());
    });
}

#[test]
fn stores_share_one_budget_of_descriptors() {
    let folder = TempDir::new().unwrap();
    let options = RocksOptions { open_files: 40, level_0_files: 80, ..Default::default() };
    let shared = RocksShared::new(options).unwrap();
    let stores = ["a", "b"].map(|name| filled(&folder, name, &shared, 50));
    for store in &stores {
        store.get_many(1, &Vec::from_iter(1..=100), |_, row| assert!(row.is_some())).unwrap();
    }
    let open =
        fs::read_dir("/proc/self/fd").unwrap().filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    let open =
        open.filter(|path| path.starts_with(folder.path()) && path.extension() == Some("sst".as_ref()));
    let count = open.count();
    assert!((20..=50).contains(&count), "{count} descriptors for 100 files");
}

#[test]
fn a_wrong_bit_in_any_block_fails_the_verification_of_a_snapshot() {
    let (folder, shared) = (TempDir::new().unwrap(), shared());
    let links = folder.path().join("links");
    filled(&folder, "a", &shared, 2).link_to(&links).unwrap();
    let mut files = fs::read_dir(links.join("rocks")).unwrap().map(|entry| entry.unwrap().path());
    let path = files.find(|path| path.extension() == Some("sst".as_ref())).unwrap();
    let (bytes, file) = (fs::read(&path).unwrap(), fs::File::options().write(true).open(&path).unwrap());
    // Rows, the filter, the index and the footer.
    for at in [100, bytes.len() / 2, bytes.len() - 30_000, bytes.len() - 2500, bytes.len() - 45] {
        verify_snapshot(&links, &shared).unwrap();
        file.write_all_at(&[bytes[at] ^ 1], at as u64).unwrap();
        assert!(verify_snapshot(&links, &shared).is_err_and(|error| error.is_damage()), "byte {at}");
        file.write_all_at(&bytes[at..=at], at as u64).unwrap();
    }
}
