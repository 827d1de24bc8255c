//! Ids that were never seen cost no reads: the bloom filters answer for them.

use super::*;

const KEYS: u64 = 1000;
const RUNS: u64 = 3;

/// The reads of this thread so far.
fn blocks() -> u64 {
    let counts = fs::read_to_string("/proc/thread-self/io").unwrap();
    counts.lines().find_map(|line| line.strip_prefix("syscr: ")?.parse().ok()).unwrap()
}

/// One at a time, so that no two share a block; how many are there.
fn present(store: &ReplicaStore, keys: impl Iterator<Item = u64>) -> u64 {
    let mut present = 0;
    for key in keys {
        store.get_many(1, &[key], |_, row| present += u64::from(row.is_some())).unwrap();
    }
    present
}

#[test]
fn absent_ids_cost_no_data_block() {
    let (folder, shared) = (TempDir::new().unwrap(), shared());
    let store = ReplicaStore::create(&folder.path().join("s"), &identity(1), &shared).unwrap();
    // Even keys, in every run: odd ones are within the range of each file. Too few runs for a compaction.
    let rows: Vec<(u32, u64, f32)> = (0..KEYS).map(|key| (1, 2 * key, 1.0)).collect();
    for index in 1..=RUNS {
        flush(&store, index, &rows);
    }
    let before = blocks();
    assert_eq!(present(&store, (0..KEYS).map(|key| 2 * key)), KEYS);
    let after_present = blocks();
    assert!(after_present - before >= KEYS, "{} blocks: they are not counted", after_present - before);

    assert_eq!(present(&store, (0..KEYS - 1).map(|key| 2 * key + 1)), 0);
    // A filter is wrong at most once in a hundred times.
    let (asked, read) = ((KEYS - 1) * RUNS, blocks() - after_present);
    assert!(read <= asked / 20, "{read} blocks looked up for {asked} answers of filters");
}
