//! Who only looks at a store sees what is in it, finds what is damaged, and leaves every file as it is.

use std::assert_matches;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::SystemTime;

use tempfile::TempDir;

use super::*;

/// Every file below a folder: its bytes, and when it was changed.
fn files(directory: &Path) -> BTreeMap<PathBuf, (Vec<u8>, SystemTime)> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(self::files(&path));
        } else {
            let changed = path.metadata().unwrap().modified().unwrap();
            files.insert(path.clone(), (fs::read(&path).unwrap(), changed));
        }
    }
    files
}

fn seen(inspection: &StoreInspection) -> Result<Vec<Row>, StoreError> {
    let mut rows = Vec::new();
    inspection.scan_rows(|table, key, header, floats| {
        rows.push((table, key, header, floats.to_vec()));
        ControlFlow::Continue(())
    })?;
    Ok(rows)
}

#[test]
fn who_looks_sees_all_rows_and_changes_nothing() {
    let (folder, shared) = (TempDir::new().unwrap(), shared());
    let directory = folder.path().join("s");
    let store = ReplicaStore::create(&directory, &identity(1), &shared).unwrap();
    for index in 1..=3 {
        flush(&store, index, &[(1, index, 1.0), (1, 99, index as f32)]);
    }
    drop(store);
    let before = files(folder.path());
    let inspection = StoreInspection::open(&directory).unwrap();
    assert_eq!((inspection.identity(), inspection.state()), (&identity(1), &state(3)));
    let expected = [row(1, 1, 1, 1.0), row(1, 2, 2, 1.0), row(1, 3, 3, 1.0), row(1, 99, 3, 3.0)];
    assert_eq!(seen(&inspection).unwrap(), expected);
    assert_eq!(inspection.get(1, 99).unwrap(), Some((header(3), vec![3.0, -3.0])));
    assert_eq!((inspection.get(1, 98).unwrap(), inspection.get(2, 99).unwrap()), (None, None));
    assert!(inspection.disk_bytes() > 0);
    drop(inspection);
    assert_eq!(files(folder.path()), before);
}

#[test]
fn a_store_that_was_never_flushed_has_no_rows() {
    let (folder, shared) = (TempDir::new().unwrap(), shared());
    let directory = folder.path().join("s");
    assert_matches!(StoreInspection::open(&directory), Err(StoreError::Absent { .. }));
    drop(ReplicaStore::create(&directory, &identity(1), &shared).unwrap());
    assert!(seen(&StoreInspection::open(&directory).unwrap()).unwrap().is_empty());
    // A crash between the record and RocksDB.
    fs::remove_dir_all(directory.join("rocks-0000000000000001")).unwrap();
    let before = files(folder.path());
    let inspection = StoreInspection::open(&directory).unwrap();
    assert!(seen(&inspection).unwrap().is_empty() && inspection.get(1, 1).unwrap().is_none());
    assert_eq!(files(folder.path()), before);
}

#[test]
fn a_flipped_bit_in_a_row_is_found() {
    let (folder, shared) = (TempDir::new().unwrap(), shared());
    let directory = folder.path().join("s");
    let store = ReplicaStore::create(&directory, &identity(1), &shared).unwrap();
    flush(&store, 1, &[(1, 1, 1234.5)]);
    drop(store);
    let row = 1234.5_f32.to_le_bytes();
    let all = files(&directory);
    let holds = |bytes: &[u8]| bytes.windows(4).position(|window| window == row);
    let (path, at) = all.iter().find_map(|(path, (bytes, _))| Some((path, holds(bytes)?))).unwrap();
    let mut bytes = fs::read(path).unwrap();
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
    let found = StoreInspection::open(&directory).and_then(|inspection| seen(&inspection));
    assert_matches!(found, Err(StoreError::Corrupt { .. }));
}
