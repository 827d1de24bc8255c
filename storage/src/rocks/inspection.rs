//! Looking at a replica's store that nobody has open. No file is written, renamed or removed.
//!
//! Not here: what the shard metadata and the rows mean; keeping a node from opening it meanwhile.

use std::ops::ControlFlow;
use std::path::Path;

use super::database::Database;
use super::error::StoreError;
use super::folder::{find_record, rocks_path};
use super::meta_record::MetaRecord;
use super::open::Access;
use super::options::{RocksOptions, RocksShared};
use super::state::{FlushedState, ReplicaIdentity};
use crate::disk::ReadOnlyDisk;
use crate::table::RowHeader;

/// A store that is looked at.
pub struct StoreInspection {
    record: MetaRecord,
    /// `None` when nothing was ever flushed, and no folder made yet.
    database: Option<Database>,
}

impl std::fmt::Debug for StoreInspection {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("StoreInspection").field("record", &self.record).finish_non_exhaustive()
    }
}

impl StoreInspection {
    /// Opens the store in a folder, whoever's it is.
    ///
    /// # Errors
    /// As of [`super::ReplicaStore::open`].
    pub fn open(directory: &Path) -> Result<Self, StoreError> {
        let record = find_record(&ReadOnlyDisk, directory)?;
        let path = rocks_path(directory, record.generation);
        let is_made = path.join("CURRENT").is_file();
        let database = if record.is_blank() && !is_made {
            None
        } else {
            Some(Database::open(path, &RocksShared::new(RocksOptions::default())?, Access::Read, &record)?)
        };
        Ok(StoreInspection { record, database })
    }

    /// Whose it is.
    #[must_use]
    pub fn identity(&self) -> &ReplicaIdentity {
        &self.record.identity
    }

    /// How far it reaches.
    #[must_use]
    pub fn state(&self) -> &FlushedState {
        &self.record.state
    }

    /// Bytes of the files that hold its rows.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        self.database.as_ref().map_or(0, |database| database.number("rocksdb.live-sst-files-size"))
    }

    /// Calls `found` with every row and tombstone, in (table, key) order, until it says to stop. Reads every block that holds any,
    /// and verifies its checksum.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] naming the file or the row, [`StoreError::Rocks`].
    pub fn scan_rows(
        &self,
        found: impl FnMut(u32, u64, RowHeader, &[f32]) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        self.database.as_ref().map_or(Ok(()), |database| database.scan(None, None, || (), found))
    }

    /// A row or tombstone, if there is one.
    ///
    /// # Errors
    /// As of [`StoreInspection::scan_rows`].
    pub fn get(&self, table: u32, key: u64) -> Result<Option<(RowHeader, Vec<f32>)>, StoreError> {
        let mut row = None;
        if let Some(database) = &self.database {
            database.get_many(table, &[key], |_, found| {
                row = found.map(|(header, floats)| (header, floats.to_vec()));
            })?;
        }
        Ok(row)
    }
}
