//! Installing a received snapshot: the whole store is replaced, or nothing is.
//!
//! The received folder is a sender's links: `meta` and `rocks`. Its files are made durable, its RocksDB moves beside ours as the
//! next generation and is opened there; then one replacement of the meta record makes it count. A crash before that leaves the old
//! state and a folder that the next open removes; after it the new state, and the old folder is what the next open removes.
//!
//! Who reads the store sees the new state when [`Installed::show`] is called: whoever keeps something beside the store changes both at once.
//!
//! Not here: receiving (the raft crate), checking each file's crc32 (it does that while receiving).

use std::fs;
use std::path::Path;
use std::sync::Arc;

use parking_lot::MutexGuard;

use super::database::Database;
use super::dead_rows::Dead;
use super::error::StoreError;
use super::meta_record::MetaRecord;
use super::open::{Access, open_whole};
use super::options::RocksShared;
use super::state::FlushedState;
use super::store::{Changes, Current, ReplicaStore};
use super::{durable, ffi};
use crate::disk::RealDisk;
use crate::keyspace::ReplicaFile;

/// A snapshot that is what the disk holds. Whoever reads the store sees what was there before until this is shown, or dropped: there is no
/// way back. Nobody else changes the store meanwhile.
///
/// Dropping it may remove the old folder: not to be done under a lock.
pub struct Installed<'store> {
    store: &'store ReplicaStore,
    state: FlushedState,
    is_shown: bool,
    /// What readers do not see: first the new state, then the old one.
    unseen: Current,
    _changes: MutexGuard<'store, Changes>,
}

impl std::fmt::Debug for Installed<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Installed").field("is_shown", &self.is_shown).finish_non_exhaustive()
    }
}

impl Installed<'_> {
    /// What was received.
    #[must_use]
    pub fn state(&self) -> &FlushedState {
        &self.state
    }

    /// Readers that come from now on see it. Does not wait for the disk.
    pub fn show(&mut self) {
        if !std::mem::replace(&mut self.is_shown, true) {
            std::mem::swap(&mut *self.store.current.write(), &mut self.unseen);
            self.unseen.database.retire();
        }
    }
}

impl Drop for Installed<'_> {
    fn drop(&mut self) {
        self.show();
    }
}

/// Verifies the checksum of every block of a snapshot, whether it was linked or received. Changes no file.
///
/// # Errors
/// [`StoreError::Corrupt`] naming the file; others if it cannot be read now.
pub fn verify_snapshot(directory: &Path, shared: &RocksShared) -> Result<(), StoreError> {
    let record = super::folder::find_record(&RealDisk, directory)?;
    let path = directory.join(ReplicaFile::LinkedRocks.to_string());
    let open = open_whole(&path, shared, Access::Read, &Dead::default(), &record)?;
    ffi::verify_blocks(&open.db).map_err(|message| {
        if message.starts_with("Corruption") {
            StoreError::corrupt(&path, message)
        } else {
            StoreError::Rocks { path, doing: "verify its blocks", message }
        }
    })
}

impl ReplicaStore {
    /// Replaces this store with what was received in `directory` (on the same file system), durably; takes RocksDB out of it.
    /// The record keeps our identity and takes the received state. Runs begun before are superseded.
    ///
    /// # Errors
    /// [`StoreError::IdentityMismatch`] when it is of another cluster or group, [`StoreError::Refused`] when it is behind
    /// what is here, [`StoreError::Corrupt`] when it is not whole: the old state is still there.
    pub fn install(&self, directory: &Path) -> Result<Installed<'_>, StoreError> {
        self.shared().watch(self.install_from(directory))
    }

    fn install_from(&self, directory: &Path) -> Result<Installed<'_>, StoreError> {
        let mut changes = self.changes()?;
        let ours = self.current.read().record.clone();
        let meta = directory.join(ReplicaFile::Meta.to_string());
        let received =
            MetaRecord::read(&RealDisk, directory)?.ok_or_else(|| StoreError::corrupt(&meta, "missing"))?;
        ours.identity.expect_same_group(&received.identity, &meta)?;
        let index = |state: &FlushedState| state.replay_from.map(|position| position.index);
        if index(&received.state) < index(&ours.state) {
            return Err(StoreError::Refused {
                what: format!(
                    "the snapshot ends at {:?}, the replica is at {:?} already",
                    index(&received.state),
                    index(&ours.state)
                ),
            });
        }

        let record = MetaRecord { identity: ours.identity, generation: ours.generation + 1, ..received };
        let rocks = directory.join(ReplicaFile::LinkedRocks.to_string());
        let place = self.rocks_path(record.generation);
        durable::remove_directory(&place)?;
        durable::sync_files_in(&rocks)?;
        fail::fail_point!("install::before_move");
        fs::rename(&rocks, &place).map_err(|source| StoreError::io(&rocks, source))?;
        let opened = durable::sync_directory(self.directory())
            .and_then(|()| Database::open(place.clone(), self.shared(), Access::Write, &record));
        let database = match opened {
            Ok(database) => Arc::new(database),
            Err(error) => {
                // A disk that failed a sync may refuse this too, and the failed sync is what has to be heard of.
                durable::try_to_remove_directory(&place);
                return Err(error);
            }
        };
        fail::fail_point!("install::before_swap");
        if let Err(error) = self.write_record(&mut changes, &record) {
            // Not when an fsync failed: then the new record may be the one that counts.
            if !matches!(error, StoreError::Sync { .. }) {
                database.retire();
            }
            return Err(error);
        }
        fail::fail_point!("install::after_swap");
        let state = record.state.clone();
        let unseen = Current { record, database };
        Ok(Installed { store: self, state, is_shown: false, unseen, _changes: changes })
    }
}
