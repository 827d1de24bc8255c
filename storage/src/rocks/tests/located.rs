//! Rows that are located without RocksDB are those that it finds.

use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rocksdb::statistics::Ticker;

use super::*;

const KEYS: u64 = 1500;
/// By table: its floats per row. The last one's rows span many blocks of the usual size.
const WIDTHS: [usize; 3] = [1, 130, 9000];

type Found = Vec<Option<(RowHeader, Vec<f32>)>>;

fn shared_with(is_large: bool, open_files: u32) -> RocksShared {
    let direct_reads_above_bytes = if is_large { 0 } else { u64::MAX };
    let small = RocksOptions { file_bytes: 256 << 10, run_file_bytes_max: 256 << 10, ..Default::default() };
    RocksShared::new(RocksOptions { direct_reads_above_bytes, open_files, ..small }).unwrap()
}

/// Hashed keys, and adjacent ones whose separators in the index cannot be shortened.
fn key(number: u64) -> u64 {
    if number.is_multiple_of(3) { number } else { number.wrapping_mul(0x9e37_79b9_7f4a_7c15) }
}

fn get(store: &ReplicaStore, table: u32, keys: &[u64]) -> Result<Found, StoreError> {
    let mut found = Vec::new();
    store.get_many(table, keys, |at, row| {
        assert_eq!(at, found.len());
        found.push(row.map(|(header, floats)| (header, floats.to_vec())));
    })?;
    Ok(found)
}

/// The keys that RocksDB was asked for.
fn asked(store: &ReplicaStore) -> u64 {
    store.database().ticker(Ticker::NumberMultigetKeysRead)
}

fn table_files(directory: &Path) -> Vec<PathBuf> {
    let folders =
        fs::read_dir(directory).unwrap().filter_map(|entry| fs::read_dir(entry.unwrap().path()).ok());
    let files = folders.flatten().map(|entry| entry.unwrap().path());
    files.filter(|path| path.extension().is_some_and(|end| end == "sst")).collect()
}

fn random_run(store: &ReplicaStore, index: u64, random: &mut StdRng) {
    let mut run = store.begin_run().unwrap();
    for (table, width) in (0..).zip(WIDTHS) {
        let rows = if width > 1000 { 12 } else { KEYS };
        let mut keys = Vec::from_iter((0..rows).filter(|_| random.random_ratio(1, 5)).map(key));
        keys.sort_unstable();
        for key in keys {
            let header = if random.random_ratio(1, 6) { tombstone(index) } else { header(index) };
            run.put(table, key, header, &vec![random.random(); width]).unwrap();
        }
        if random.random_ratio(1, 25) {
            run.drop_table(table);
        }
    }
    store.commit(run, index, state(index)).unwrap();
}

#[test]
fn both_paths_agree_over_runs_merges_deletions_and_dropped_tables() {
    for seed in 0..4 {
        let (folder, mut random) = (TempDir::new().unwrap(), StdRng::seed_from_u64(seed));
        let store =
            ReplicaStore::create(&folder.path().join("s"), &identity(1), &shared_with(seed % 2 == 0, 500))
                .unwrap();
        // Merges then turn tombstones into RocksDB's deletions.
        store.set_kept_above(None);
        let (mut looked_up, keys) = (0, Vec::from_iter((0..KEYS + 50).map(key)));
        for index in 1..=30 {
            random_run(&store, index, &mut random);
            if random.random_ratio(1, 15) {
                store.reclaim_space();
            }
            let table = random.random_range(0..3);
            // A merge may forget a tombstone between the two reads.
            let live = |row: Option<(RowHeader, Vec<f32>)>| row.filter(|(header, _)| !header.is_tombstone());
            let mut stored = std::collections::HashMap::new();
            let note = |key, header, floats: &[f32]| {
                stored.insert(key, (header, floats.to_vec()));
                ControlFlow::Continue(())
            };
            store.scan_table((table, 0), || (), note).unwrap();
            for (key, found) in keys.iter().zip(get(&store, table, &keys).unwrap()) {
                assert_eq!(
                    live(found),
                    live(stored.remove(key)),
                    "seed {seed}, run {index}, table {table}, key {key}"
                );
            }
            looked_up += keys.len() as u64;
        }
        assert!(
            asked(&store) < looked_up * 2 / 3,
            "seed {seed}: RocksDB found {} of {looked_up}",
            asked(&store)
        );
    }
}

#[test]
fn plain_files_need_no_lookup_of_rocksdb_and_their_directories_count_as_memory() {
    for (is_large, open_files) in [(false, 500), (true, 500), (true, 20)] {
        let folder = TempDir::new().unwrap();
        let store =
            ReplicaStore::create(&folder.path().join("s"), &identity(1), &shared_with(is_large, open_files))
                .unwrap();
        let mut keys = Vec::from_iter((0..12_000).map(key));
        keys.sort_unstable();
        for index in 1..=2 {
            let mut run = store.begin_run().unwrap();
            keys.iter()
                .step_by(index)
                .for_each(|key| run.put(1, *key, header(index as u64), &[0.5; 130]).unwrap());
            store.commit(run, index as u64, state(index as u64)).unwrap();
        }
        let check = || {
            let versions = get(&store, 1, &keys).unwrap().into_iter().map(|row| row.unwrap().0.version);
            assert!(versions.eq((0..keys.len() as u64).map(|at| 2 - at % 2)));
        };
        let before = store.index_bytes();
        check();
        assert!(store.index_bytes() > before + 4 * keys.len() as u64);
        assert!(store.reclaim_space());
        while store.is_reclaiming() {
            check();
        }
        let before = asked(&store);
        check();
        assert_eq!(asked(&store), before);
    }
}

#[test]
fn a_store_that_grows_large_is_reopened_and_lets_go_of_replaced_files() {
    let (folder, options) =
        (TempDir::new().unwrap(), RocksOptions { direct_reads_above_bytes: 50_000, ..Default::default() });
    let (directory, shared) = (folder.path().join("s"), RocksShared::new(options).unwrap());
    let store = ReplicaStore::create(&directory, &identity(1), &shared).unwrap();
    for (index, count) in (1..).zip([10, 5000, 10]) {
        flush(&store, index, &Vec::from_iter((0..count).map(|key| (1, key, 1.0))));
        assert_eq!((shared.is_large(), shared.stored_bytes()), (index > 1, store.disk_bytes()));
        assert_eq!(get(&store, 1, &[9, 4999]).unwrap()[0].as_ref().unwrap().0.version, index);
    }
    assert_eq!(
        store.reads_in_batches(),
        super::super::locate::open_direct(&table_files(&directory)[0]).is_some()
    );
    assert!(store.reclaim_space());
    while store.is_reclaiming() {
        std::thread::yield_now();
    }
    store.delete_obsolete_files();
    let open =
        fs::read_dir("/proc/self/fd").unwrap().filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    assert_eq!(
        Vec::from_iter(open.filter(|path| path.starts_with(&directory) && !path.exists())),
        [] as [PathBuf; 0]
    );
    drop(store);
    assert_eq!(shared.stored_bytes(), 0);
}

#[test]
fn damage_anywhere_in_a_file_is_reported_or_harmless() {
    let (folder, mut random) = (TempDir::new().unwrap(), StdRng::seed_from_u64(1));
    let (directory, keys) = (folder.path().join("s"), Vec::from_iter(0..KEYS));
    let store = ReplicaStore::create(&directory, &identity(1), &shared()).unwrap();
    flush(&store, 1, &Vec::from_iter(keys.iter().map(|key| (1, *key, *key as f32))));
    let expected = get(&store, 1, &keys).unwrap();
    drop(store);
    let file = fs::File::options().read(true).write(true).open(&table_files(&directory)[0]).unwrap();
    let (bytes, mut reported) = (file.metadata().unwrap().len(), 0);
    for round in 0..60 {
        // The filter, the index, the properties and the footer are at the end.
        let at = bytes - random.random_range(1..=[bytes, 5000, 1200, 53][round % 4]);
        let flip = || {
            let mut byte = [0];
            file.read_exact_at(&mut byte, at).unwrap();
            file.write_all_at(&[byte[0] ^ 1 << (round % 8)], at).unwrap();
        };
        flip();
        let opened = ReplicaStore::open(&directory, &identity(1), &shared_with(round % 8 < 4, 500));
        match opened.and_then(|(store, _)| get(&store, 1, &keys)) {
            Ok(found) => assert!(found == expected, "byte {at} of {bytes} changed a row"),
            Err(_) => reported += 1,
        }
        flip();
    }
    assert!(reported >= 30, "{reported}");
}
