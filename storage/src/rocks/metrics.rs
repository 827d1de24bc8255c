//! The figures that a store reports.

use super::database::Database;
use super::store::ReplicaStore;

/// Figures of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StoreMetrics {
    /// Bytes of the files that count.
    pub disk_bytes: u64,
    /// About how many rows and tombstones they hold.
    pub rows_estimate: u64,
    /// Files in level 0: runs waiting for compaction.
    pub level_0_files: u64,
    /// Bytes of the runs that are not yet merged into the oldest one.
    pub compaction_pending_bytes: u64,
    /// Memory of its memtables, indexes and filters.
    pub memory_bytes: u64,
    /// Bytes that compaction has written since the store was opened or installed.
    pub compacted_bytes: u64,
}

impl StoreMetrics {
    pub(super) fn of(database: &Database) -> Self {
        StoreMetrics {
            disk_bytes: database.number("rocksdb.live-sst-files-size"),
            rows_estimate: database.number("rocksdb.estimate-num-keys"),
            level_0_files: database.level_0_files(),
            compaction_pending_bytes: database.unmerged_bytes(),
            memory_bytes: database.number("rocksdb.cur-size-all-mem-tables")
                + database.number("rocksdb.estimate-table-readers-mem")
                + database.directory_bytes(),
            compacted_bytes: database.compacted_bytes(),
        }
    }
}

/// About how much of a store's files a table takes, including overwritten rows. May block on the disk.
#[must_use]
pub fn table_bytes(store: &ReplicaStore, table: u32) -> u64 {
    store.database().table_bytes(table)
}

/// Whether RocksDB is merging a store's files of its own accord, and whether it has a merge to start.
#[must_use]
pub fn merges(store: &ReplicaStore) -> (bool, bool) {
    let has = |property| store.database().number(property) > 0;
    (has("rocksdb.num-running-compactions"), has("rocksdb.compaction-pending"))
}
