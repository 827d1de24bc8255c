//! Opens a RocksDB folder, and checks that it is whole.

use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::Mutex;
use rocksdb::statistics::Ticker;
use rocksdb::{DB, Options};

use super::dead_rows::Dead;
use super::error::{StoreError, misses_file};
use super::locate::{View, open_direct};
use super::meta_record::MetaRecord;
use super::options::RocksShared;
use crate::keyspace::ReplicaFile;

/// The column family that rows are in.
pub(super) const FAMILY: &str = "default";

/// What a folder is opened for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// All, and it is made when it is not there.
    Create,
    /// All.
    Write,
    /// Looking: no file is written or removed.
    Read,
}

pub(super) struct Open {
    pub(super) db: Arc<DB>,
    /// Waits for the compaction that `Database::compact_in_background` started last.
    pub(super) compacting: Mutex<Option<JoinHandle<()>>>,
    /// The options it was opened with: they hold its counters.
    pub(super) options: Options,
    /// Whether these are those of large stores, and whether they use direct I/O.
    pub(super) is_large: bool,
    pub(super) is_direct: bool,
    /// The files as the last lookup saw them.
    pub(super) view: Mutex<Option<Arc<View>>>,
}

impl Open {
    /// The current files. `None` if RocksDB must do all lookups, because it can close files and there are too many.
    pub(super) fn view(&self, path: &Path, shared: &RocksShared) -> Option<Arc<View>> {
        // Read first, so that the files are at least as new.
        let version = self.db.property_int_value("rocksdb.current-super-version-number").ok()??;
        // Closing a deleted file takes long, so this outlives the lock.
        let earlier;
        let (mut view, is_direct) = (self.view.lock(), shared.is_large());
        if view.as_ref().is_none_or(|view| view.version < version || view.is_direct != is_direct) {
            earlier = view.take();
            let files = self
                .db
                .live_files()
                .ok()
                .filter(|files| files.len() <= shared.options().open_files_per_replica.into())?;
            *view = Some(Arc::new(View::new(path, files, (version, is_direct), earlier.as_deref())));
        }
        view.clone()
    }

    pub(super) fn compacted_bytes(&self) -> u64 {
        self.options.get_ticker_count(Ticker::CompactWriteBytes)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        if let Some(thread) = self.compacting.get_mut().take() {
            self.db.cancel_all_background_work(false);
            if thread.join().is_err() {
                tracing::error!("a compaction thread panicked");
            }
        }
    }
}

/// As [`open_folder`]; damage when what it has is less than `record` says.
pub(super) fn open_whole(
    path: &Path,
    shared: &RocksShared,
    access: Access,
    dead: &Dead,
    record: &MetaRecord,
) -> Result<Open, StoreError> {
    // Opening makes another one.
    let current = std::fs::read_to_string(path.join("CURRENT")).unwrap_or_default();
    let opened = open_folder(path, shared, access, dead, current.trim())?;
    // A MANIFEST that ends in the middle of a record is taken by RocksDB for what a crash leaves, and what stood behind is
    // forgotten without a word.
    let (found, expected) = (opened.db.latest_sequence_number(), record.sequence);
    if found < expected {
        let what = format_args!("it ends at run {found}, {expected} were ingested: its end is missing");
        return Err(StoreError::corrupt(&path.join(current.trim()), what));
    }
    Ok(opened)
}

/// `manifest` is what CURRENT names; empty when nothing was made yet.
fn open_folder(
    path: &Path,
    shared: &RocksShared,
    access: Access,
    dead: &Dead,
    manifest: &str,
) -> Result<Open, StoreError> {
    if access != Access::Create && !path.join("CURRENT").is_file() {
        return Err(StoreError::corrupt(
            path,
            "missing, or not a RocksDB folder, though the meta record names it",
        ));
    }
    let is_large = shared.is_large();
    let is_direct = is_large && open_direct(&path.with_file_name(ReplicaFile::Meta.to_string())).is_some();
    // By name, so that batched reads have a handle; it is the only family there is.
    let options = shared.database(access == Access::Create, dead, (is_large, is_direct));
    let families = [(FAMILY, options.clone())];
    let db = match access {
        Access::Read => DB::open_cf_with_opts_for_read_only(&options, path, families, false),
        Access::Create | Access::Write => DB::open_cf_with_opts(&options, path, families),
    };
    let db = db.map_err(|error| {
        if manifest.is_empty() || !misses_file(&error) {
            return StoreError::rocks(path, "open", &error);
        }
        // A bit of CURRENT names another MANIFEST; one that was cut names files that a compaction has replaced since.
        StoreError::corrupt(path, format_args!("a file is gone that CURRENT or {manifest} names: {error}"))
    })?;
    Ok(Open {
        db: Arc::new(db),
        compacting: Mutex::default(),
        options,
        is_large,
        is_direct,
        view: Mutex::default(),
    })
}
