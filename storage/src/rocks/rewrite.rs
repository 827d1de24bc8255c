//! Commits a run that replaces the whole store, so that no compaction has to merge it with the older files.
//!
//! The run is ingested into an empty RocksDB directory of the next generation. As with an installed snapshot, one
//! atomic write of the meta record switches to it. After a crash, the next open removes whichever directory the record
//! does not name.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::database::Database;
use super::durable;
use super::error::StoreError;
use super::meta_record::MetaRecord;
use super::open::Access;
use super::store::{Changes, Current, ReplicaStore};

/// Makes `files` the whole content of the store, with the state in `record`.
pub(super) fn replace(
    store: &ReplicaStore,
    changes: &mut Changes,
    files: &[PathBuf],
    record: MetaRecord,
) -> Result<(), StoreError> {
    let mut record = MetaRecord { generation: record.generation + 1, sequence: 0, ..record };
    let path = store.rocks_path(record.generation);
    durable::remove_directory(&path)?;
    let database = Database::open(path, store.shared(), Access::Create, &record)?;
    database.inherit(&store.database());
    let mut switch = || {
        fail::fail_point!("flush::before_ingest");
        if !files.is_empty() {
            record.sequence = database.ingest(files)?;
        }
        durable::sync_directory(store.directory())?;
        fail::fail_point!("flush::before_meta");
        store.write_record(changes, &record)
    };
    if let Err(error) = switch() {
        // After a failed fsync, the new record may be the one on disk.
        if !matches!(error, StoreError::Sync { .. }) {
            database.retire();
        }
        return Err(error);
    }
    fail::fail_point!("flush::after_meta");
    let old =
        std::mem::replace(&mut *store.current.write(), Current { record, database: Arc::new(database) });
    old.database.retire();
    // The last user deletes the files. Outlast brief ones, such as a metrics query on the async runtime.
    let deadline = Instant::now() + Duration::from_millis(100);
    while Arc::strong_count(&old.database) > 1 && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}
