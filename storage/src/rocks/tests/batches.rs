//! Batched direct reads return what ordinary reads do.

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::rocks::batch::served;

const KEYS: u64 = 6000;

fn direct() -> RocksShared {
    // So few that lookups open files themselves.
    let options =
        RocksOptions { direct_reads_above_bytes: 0, open_files_per_replica: 20, ..Default::default() };
    RocksShared::new(options).unwrap()
}

fn get(store: &ReplicaStore, keys: &[u64]) -> Result<Vec<Option<f32>>, StoreError> {
    let mut found = Vec::new();
    store.get_many(1, keys, |_, row| found.push(row.map(|(_, floats)| floats[0])))?;
    Ok(found)
}

#[test]
fn batches_find_the_newest_rows_across_runs() {
    let (folder, mut random) = (TempDir::new().unwrap(), StdRng::seed_from_u64(1));
    let store = ReplicaStore::create(&folder.path().join("2-1"), &identity(1), &direct()).unwrap();
    let mut newest = vec![None; KEYS as usize];
    for index in 1..=24 {
        let keys = (0..KEYS).filter(|_| random.random_ratio(1, 10));
        let rows: Vec<_> = keys.map(|key| (1, key, (index * KEYS + key) as f32)).collect();
        rows.iter().for_each(|&(_, key, float)| newest[key as usize] = Some(float));
        flush(&store, index, &rows);
        let asked: Vec<u64> =
            (0..random.random_range(1..700)).map(|_| random.random_range(0..KEYS)).collect();
        let expected: Vec<_> = asked.iter().map(|key| newest[*key as usize]).collect();
        assert_eq!(get(&store, &asked).unwrap(), expected, "after run {index}");
    }
    let has_direct_io = std::os::unix::fs::OpenOptionsExt::custom_flags(
        fs::File::options().write(true).create_new(true),
        libc::O_DIRECT,
    )
    .open(folder.path().join("probe"))
    .is_ok();
    assert_eq!(served() > 0, has_direct_io);
}

#[test]
fn a_damaged_block_in_a_batch_is_reported() {
    let folder = TempDir::new().unwrap();
    let directory = folder.path().join("2-1");
    let store = ReplicaStore::create(&directory, &identity(1), &direct()).unwrap();
    flush(&store, 1, &(0..KEYS).map(|key| (1, key, 1.0)).collect::<Vec<_>>());
    assert_eq!(get(&store, &[0]).unwrap(), [Some(1.0)]);
    let folders =
        fs::read_dir(&directory).unwrap().filter_map(|entry| fs::read_dir(entry.unwrap().path()).ok());
    let files = folders.flatten().map(|entry| entry.unwrap().path());
    let table = files.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    let file = fs::File::options().write(true).open(&table).unwrap();
    let middle = file.metadata().unwrap().len() / 2;
    std::os::unix::fs::FileExt::write_all_at(&file, &[0x55; 8], middle).unwrap();
    let read = get(&store, &(0..KEYS).collect::<Vec<_>>()).map(|rows| rows.len());
    assert!(matches!(read, Err(StoreError::Corrupt { .. })), "{}: {read:?}", table.display());
}
