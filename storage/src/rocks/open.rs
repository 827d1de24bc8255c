//! Opens a RocksDB folder, and checks that it is whole.

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::JoinHandle;

use parking_lot::Mutex;
use rocksdb::statistics::Ticker;
use rocksdb::{DB, Options};

use super::dead_rows::Dead;
use super::error::{StoreError, misses_file};
use super::ffi;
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
    /// Waits for the last compaction of all files.
    compacting: Mutex<Option<JoinHandle<()>>>,
    /// RocksDB's current limit.
    open_files: AtomicU32,
    /// The options it was opened with: they hold its counters.
    pub(super) options: Options,
    /// Whether these are those of large stores, and whether they use direct I/O.
    pub(super) is_large: bool,
    pub(super) is_direct: bool,
    /// The files as the last lookup saw them.
    pub(super) view: Mutex<Option<Arc<View>>>,
}

impl Open {
    /// The current files. `None` if RocksDB cannot list them.
    pub(super) fn view(&self, path: &Path, shared: &RocksShared) -> Option<Arc<View>> {
        // Read first, so that the files are at least as new.
        let version = self.db.property_int_value("rocksdb.current-super-version-number").ok()??;
        // Closing a deleted file takes long, so this outlives the lock.
        let earlier;
        let (mut view, is_direct) = (self.view.lock(), shared.is_large());
        if view.as_ref().is_none_or(|view| view.version < version || view.is_direct != is_direct) {
            earlier = view.take();
            let (files, descriptors) = (self.db.live_files().ok()?, shared.stores.for_lookups.clone());
            *view =
                Some(Arc::new(View::new(path, files, (version, is_direct), descriptors, earlier.as_deref())));
        }
        view.clone()
    }

    /// Starts a compaction of all files, which sets `has_succeeded`. Returns false if one is running, or none could be started.
    pub(super) fn compact(&self, has_succeeded: &Arc<AtomicBool>) -> bool {
        let mut compacting = self.compacting.lock();
        if compacting.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return false;
        }
        let (db, has_succeeded) = (Arc::clone(&self.db), Arc::clone(has_succeeded));
        has_succeeded.store(false, Ordering::Release);
        let compact = move || {
            fail::fail_point!("store::before_reclaim", |_| ());
            let files = || db.live_files().into_iter().flatten().map(|file| file.name);
            let inputs: HashSet<String> = files().collect();
            // It returns no status.
            db.compact_range(None::<&[u8]>, None::<&[u8]>);
            has_succeeded.store(!files().any(|name| inputs.contains(&name)), Ordering::Release);
        };
        *compacting = std::thread::Builder::new().name("rocksdb:reclaim".into()).spawn(compact).ok();
        compacting.is_some()
    }

    pub(super) fn is_compacting(&self) -> bool {
        self.compacting.lock().as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// Applies this store's share of the descriptors, if that has changed.
    pub(super) fn limit_open_files(&self, shared: &RocksShared) {
        let share = shared.stores.share();
        if self.open_files.swap(share, Ordering::Relaxed) != share
            && let Err(error) = ffi::set_max_open_files(&self.db, share)
        {
            tracing::warn!(error, "cannot change a store's limit of open files");
        }
    }

    pub(super) fn compacted_bytes(&self) -> u64 {
        self.options.get_ticker_count(Ticker::CompactWriteBytes)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        if let Some(thread) = self.compacting.get_mut().take() {
            ffi::cancel_compactions(&self.db);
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
    let mut options = shared.database(access == Access::Create, dead, (is_large, is_direct));
    let open_files = shared.stores.share();
    options.set_max_open_files(open_files.cast_signed());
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
    let db = Arc::new(db);
    if access != Access::Read {
        shared.stores.add(&db);
    }
    Ok(Open {
        db,
        open_files: open_files.into(),
        compacting: Mutex::default(),
        options,
        is_large,
        is_direct,
        view: Mutex::default(),
    })
}
