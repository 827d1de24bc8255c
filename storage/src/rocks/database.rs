//! One open RocksDB folder of a replica: read rows, take in runs, link.
//!
//! Not here: which folder counts and what its rows mean for replay (`store`, `meta_record`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{MappedRecursiveRwLockReadGuard, RecursiveRwLock, RecursiveRwLockReadGuard, RwLock};
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{DB, DBPinnableSlice, IngestExternalFileOptions, ReadOptions};

use super::dead_rows::Dead;
use super::durable;
use super::error::{StoreError, misses_file};
use super::locate::Located;
use super::meta_record::MetaRecord;
use super::open::{Access, FAMILY, Open, open_whole};
use super::options::RocksShared;
use crate::codec::decode_row;
use crate::keyspace::DiskKey;
use crate::table::RowHeader;

/// How long a reopening waits for scans, and then for other readers.
const READERS_END_WITHIN: Duration = Duration::from_secs(2);

/// An open folder. Closed when dropped; when it was retired, the folder goes too.
pub(super) struct Database {
    path: PathBuf,
    shared: RocksShared,
    /// `None` after a reopening that failed, and in `drop`.
    open: RecursiveRwLock<Option<Open>>,
    /// Held by scans, which may take long, before `open` is.
    scans: RecursiveRwLock<()>,
    /// Held by a reopening. New readers of `open` pass a waiting writer, so reads by key wait here first.
    reopening: RwLock<()>,
    /// What the durable record that names this folder says of rows that nobody needs any more.
    dead: Dead,
    /// Compacted before the last reopening.
    compacted_before: AtomicU64,
    /// The last compaction of all files has succeeded.
    pub(super) has_compacted: Arc<AtomicBool>,
    retired: AtomicBool,
    /// How often files were dropped, which can uncover older rows.
    drops: AtomicU64,
    /// The size that `shared` was told last.
    counted_bytes: AtomicU64,
}

impl Database {
    /// Opens the folder that `record` names.
    pub(super) fn open(
        path: PathBuf,
        shared: &RocksShared,
        access: Access,
        record: &MetaRecord,
    ) -> Result<Self, StoreError> {
        let dead = Dead::default();
        dead.set_replayed_to(record.state.replayed_to());
        let opened = open_whole(&path, shared, access, &dead, record)?;
        let open = RecursiveRwLock::new(Some(opened));
        let database = Self {
            path,
            shared: shared.clone(),
            open,
            scans: RecursiveRwLock::default(),
            reopening: RwLock::default(),
            dead,
            compacted_before: AtomicU64::new(0),
            has_compacted: Arc::default(),
            retired: AtomicBool::new(false),
            drops: AtomicU64::new(0),
            counted_bytes: AtomicU64::new(0),
        };
        database.count_bytes();
        Ok(database)
    }

    fn count_bytes(&self) {
        let now = self.number("rocksdb.live-sst-files-size");
        self.shared.resize(self.counted_bytes.swap(now, Ordering::Relaxed), now);
    }

    /// Whether it was opened before the stores were large, and a reopening would interrupt nothing now.
    pub(super) fn may_reopen_as_large(&self) -> bool {
        self.shared.is_large()
            && self.open.read().as_ref().is_some_and(|open| !open.is_large)
            && !(self.scans.is_locked()
                || self.is_compacting()
                || self.number("rocksdb.num-running-compactions") > 0)
    }

    /// Whether a lookup's reads are submitted together.
    pub(super) fn reads_in_batches(&self) -> bool {
        self.open.try_read().is_some_and(|open| open.as_ref().is_some_and(|open| open.is_direct))
    }

    /// Closes and opens the folder: what RocksDB needs after an error of its own (a full disk), which it does not forget
    /// otherwise. Waits for readers, but not for one that takes long, as a checkpoint's does: other replicas are to be flushed
    /// meanwhile. On a disk that is still full rows can be read, and nothing else, until the next try.
    ///
    /// Reads by key follow one another without a gap, and would keep it out for ever: the next ones wait for it.
    /// Not while a scan runs, or they would wait in vain.
    /// Returns false if it is still in use.
    pub(super) fn reopen(&self, record: &MetaRecord) -> Result<bool, StoreError> {
        let Some(_no_scans) = self.scans.try_write_for(READERS_END_WITHIN) else { return Ok(false) };
        let _reopening = self.reopening.write();
        let Some(mut open) = self.open.try_write_for(READERS_END_WITHIN) else { return Ok(false) };
        if let Some(closed) = open.take() {
            self.compacted_before.fetch_add(closed.compacted_bytes(), Ordering::Relaxed);
        }
        let open_for = |access| open_whole(&self.path, &self.shared, access, &self.dead, record);
        match open_for(Access::Write) {
            Ok(opened) => *open = Some(opened),
            Err(error) => {
                if error.is_disk_full() {
                    // For this it makes no files.
                    *open = open_for(Access::Read).ok();
                }
                return Err(error);
            }
        }
        Ok(true)
    }

    /// A record with this `replay_from` is durable: tombstones at or below it are not needed any more.
    pub(super) fn set_replayed_to(&self, index: u64) {
        self.dead.set_replayed_to(index);
    }

    /// Tombstones above `index` are needed by the next checkpoint; `None`: there is none to come.
    pub(super) fn set_kept_above(&self, index: Option<u64>) {
        self.dead.set_kept_above(index);
    }

    /// A record of which these are the floors is durable: rows below them are none.
    pub(super) fn set_floors(&self, floors: &BTreeMap<u32, u64>) {
        self.dead.set_floors(floors);
    }

    /// Carries over what the folder that this one replaces was told and has counted.
    pub(super) fn inherit(&self, old: &Database) {
        self.dead.set_kept_above(Some(old.dead.kept_above()));
        self.compacted_before.store(old.compacted_bytes(), Ordering::Relaxed);
    }

    /// The folder is no longer the one that counts: remove it when the last user is gone.
    pub(super) fn retire(&self) {
        self.retired.store(true, Ordering::Release);
    }

    /// Recursively: a reader may read again, also while a reopening waits.
    fn db(&self) -> Result<MappedRecursiveRwLockReadGuard<'_, DB>, StoreError> {
        Ok(MappedRecursiveRwLockReadGuard::map(self.opened()?, |open| &*open.db))
    }

    fn opened(&self) -> Result<MappedRecursiveRwLockReadGuard<'_, Open>, StoreError> {
        RecursiveRwLockReadGuard::try_map(self.open.read(), Option::as_ref).map_err(|_| StoreError::Rocks {
            path: self.path.clone(),
            doing: "answer",
            message: "it was closed after an error and could not be opened again".to_owned(),
        })
    }

    fn error<'a>(&'a self, doing: &'static str) -> impl Fn(rocksdb::Error) -> StoreError + 'a {
        move |error| StoreError::rocks(&self.path, doing, &error)
    }

    /// A file that is gone is damage, which no other try mends; unless all of them are: then the replica was deleted under its reader.
    /// Sectors that cannot be read are not: storage that several nodes share may be away for a moment, and a majority must not be given up for
    /// that.
    fn read_error(&self, error: &rocksdb::Error) -> StoreError {
        if misses_file(error) && self.path.join("CURRENT").is_file() {
            return StoreError::corrupt(&self.path, format_args!("RocksDB cannot read rows: {error}"));
        }
        StoreError::rocks(&self.path, "read rows", error)
    }

    /// Takes in files, all or none. Later files win over earlier ones, and all over what is there. Answers the sequence number
    /// that this has reached: higher than before.
    pub(super) fn ingest(&self, files: &[PathBuf]) -> Result<u64, StoreError> {
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        // Iterators of ours may be older than the run; RocksDB gives it a sequence number of its own.
        options.set_snapshot_consistency(true);
        options.set_allow_global_seqno(true);
        options.set_allow_blocking_flush(true);
        let db = self.db()?;
        // With a snapshot held every run gets a sequence number, also one whose keys are new: see `MetaRecord::sequence`.
        let _held = db.snapshot();
        db.ingest_external_file_opts(&options, files.to_vec()).map_err(self.error("ingest a run"))?;
        self.count_bytes();
        Ok(db.latest_sequence_number())
    }

    /// Calls `found` with every row in order, of one table in a range of keys or of all from `first_table` on, until it says to stop. `opened` is called once what is to
    /// be seen is settled: runs that are taken in after it are not seen.
    pub(super) fn scan(
        &self,
        table: Option<(u32, u64, u64)>,
        only: Option<&BTreeSet<u32>>,
        opened: impl FnOnce(),
        mut found: impl FnMut(u32, u64, RowHeader, &[f32]) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let _scan = self.scans.read();
        let db = self.db()?;
        let mut rows = db.raw_iterator_opt(scan_options(table));
        opened();
        let mut floats = Vec::new();
        rows.seek_to_first();
        while let Some((key, value)) = rows.item() {
            let DiskKey::Row { table, key } =
                DiskKey::from_bytes(key).map_err(|what| StoreError::corrupt(&self.path, what))?;
            if let Some(only) = only.filter(|only| !only.contains(&table)) {
                let Some(next) = only.range(table..).next() else { return Ok(()) };
                rows.seek(DiskKey::table_range(*next).0);
                continue;
            }
            let header = self.decode(table, key, value, &mut floats)?;
            if found(table, key, header, &floats).is_break() {
                return Ok(());
            }
            rows.next();
        }
        rows.status().map_err(|error| self.read_error(&error))
    }

    /// As [`Database::scan`], for these keys only. Rows that are taken in after `opened` must be above `version`.
    pub(super) fn scan_keys(
        &self,
        keys: BTreeMap<u32, Vec<u64>>,
        version: u64,
        opened: impl FnOnce(),
        mut found: impl FnMut(u32, u64, RowHeader, &[f32]) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let _scan = self.scans.read();
        let (db, drops) = (self.db()?, self.drops.load(Ordering::SeqCst));
        // A seek reads a block of every run, and a lookup only one. So this is for rows that changed since it opened.
        let mut pinned = db.raw_iterator();
        opened();
        let mut old = Vec::new();
        let mut visit = |table, key, row: Option<(RowHeader, &[f32])>| {
            let is_current = self.drops.load(Ordering::SeqCst) == drops;
            if let Some((header, floats)) = row.filter(|(header, _)| is_current && header.version <= version)
            {
                return Ok(found(table, key, header, floats));
            }
            let bytes = DiskKey::Row { table, key }.to_bytes();
            pinned.seek(bytes);
            pinned.status().map_err(|error| self.read_error(&error))?;
            match pinned.item().filter(|(at, _)| *at == bytes) {
                Some((_, value)) => Ok(found(table, key, self.decode(table, key, value, &mut old)?, &old)),
                None => Ok(ControlFlow::Continue(())),
            }
        };
        for (table, mut keys) in keys {
            keys.sort_unstable();
            keys.dedup();
            for keys in keys.chunks(1024) {
                let mut flow: Result<_, StoreError> = Ok(ControlFlow::Continue(()));
                self.get_many(table, keys, |at, row| {
                    if matches!(flow, Ok(ControlFlow::Continue(()))) {
                        flow = visit(table, keys[at], row);
                    }
                })?;
                if flow?.is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Whether anything of a table is here.
    pub(super) fn has_rows(&self, table: u32) -> Result<bool, StoreError> {
        let db = self.db()?;
        let mut rows = db.raw_iterator_opt(scan_options(Some((table, 0, u64::MAX))));
        rows.seek_to_first();
        rows.status().map_err(|error| self.read_error(&error))?;
        Ok(rows.valid())
    }

    /// Calls `found` with the position of each key and its row.
    pub(super) fn get_many(
        &self,
        table: u32,
        keys: &[u64],
        mut found: impl FnMut(usize, Option<(RowHeader, &[f32])>),
    ) -> Result<(), StoreError> {
        const BATCH: usize = 256;
        let (mut floats, mut values) = (Vec::new(), Vec::new());
        for (batch, keys) in keys.chunks(BATCH).enumerate() {
            // Anew for each batch, and behind a reopening that waits. Who holds another guard waits in vain then, and goes on when
            // that gives up.
            drop(self.reopening.read());
            let open = self.opened()?;
            let bytes: Vec<[u8; DiskKey::ROW_BYTES]> =
                keys.iter().map(|&key| DiskKey::Row { table, key }.to_bytes()).collect();
            values.clear();
            let located = match open.view(&self.path, &self.shared) {
                Some(view) => view.get(&bytes, &mut values, self.shared.read_time()),
                None => vec![Located::Unknown; keys.len()],
            };
            let unknown = Vec::from_iter(
                bytes.iter().zip(&located).filter(|(_, it)| **it == Located::Unknown).map(|(key, _)| key),
            );
            let mut asked =
                if unknown.is_empty() { Vec::new() } else { self.ask(&open.db, unknown)? }.into_iter();
            for (offset, (located, &key)) in located.into_iter().zip(keys).enumerate() {
                let answer = if located == Located::Unknown { asked.next().flatten() } else { None };
                let value = if let Located::Value(place) = located {
                    Some(&values[place])
                } else {
                    answer.as_deref()
                };
                let header = value.map(|value| self.decode(table, key, value, &mut floats)).transpose()?;
                found(batch * BATCH + offset, header.map(|header| (header, &floats[..])));
            }
        }
        Ok(())
    }

    /// Has RocksDB look up keys.
    fn ask<'a>(
        &self,
        db: &'a DB,
        keys: Vec<&[u8; DiskKey::ROW_BYTES]>,
    ) -> Result<Vec<Option<DBPinnableSlice<'a>>>, StoreError> {
        let family = db
            .cf_handle(FAMILY)
            .ok_or_else(|| StoreError::corrupt(&self.path, "no default column family"))?;
        let values = db.batched_multi_get_cf(&family, keys, false).into_iter();
        values.map(|value| value.map_err(|error| self.read_error(&error))).collect()
    }

    fn decode(
        &self,
        table: u32,
        key: u64,
        value: &[u8],
        floats: &mut Vec<f32>,
    ) -> Result<RowHeader, StoreError> {
        decode_row(value, floats).map_err(|error| {
            StoreError::corrupt(&self.path, format_args!("table {table}, key {key:#018x}: {error}"))
        })
    }

    /// Makes `directory` (which does not exist) a folder of hard links to what is here now.
    pub(super) fn link_to(&self, directory: &Path) -> Result<(), StoreError> {
        let db = self.db()?;
        let checkpoint = Checkpoint::new(&db).map_err(self.error("prepare links"))?;
        // Without the size, RocksDB flushes its empty memtable, and first waits for compaction if there are many runs.
        checkpoint.create_checkpoint_with_log_size(directory, u64::MAX).map_err(self.error("link"))
    }

    /// Drops files that hold nothing but a table's rows. Quick, and leaves the rest to a range tombstone.
    pub(super) fn drop_files_of(&self, table: u32) -> Result<(), StoreError> {
        // The last key is part of what RocksDB takes for the range: it must not be the next table's first.
        let [first, last] = [0, u64::MAX].map(|key| DiskKey::Row { table, key }.to_bytes());
        self.drops.fetch_add(1, Ordering::SeqCst);
        self.db()?.delete_file_in_range(first, last).map_err(self.error("drop a table's files"))
    }

    /// Starts a compaction of all files. Returns false if the previous one is still running, or none could be started.
    pub(super) fn compact_in_background(&self) -> bool {
        self.open.read().as_ref().is_some_and(|open| open.compact(&self.has_compacted))
    }

    /// Whether that compaction is running. Does not wait for a reopening.
    pub(super) fn is_compacting(&self) -> bool {
        let Some(open) = self.open.try_read() else { return false };
        open.as_ref().is_some_and(Open::is_compacting)
    }

    /// RocksDB leaves the inputs of a compaction until its next one if a read or an ingestion was using them.
    pub(super) fn delete_obsolete_files(&self) -> Result<(), StoreError> {
        self.count_bytes();
        self.refresh_view();
        self.opened()?.limit_open_files(&self.shared);
        if self.number("rocksdb.obsolete-sst-files-size") == 0 {
            return Ok(());
        }
        // Enabling deletions runs them. The calls nest, so a concurrent link is not disturbed.
        let db = self.db()?;
        db.disable_file_deletions()
            .and_then(|()| db.enable_file_deletions())
            .map_err(self.error("delete files"))
    }

    /// The memory of the files' directories.
    pub(super) fn directory_bytes(&self) -> u64 {
        let view = self.open.read().as_ref().and_then(|open| open.view.lock().clone());
        view.map_or(0, |view| view.memory_bytes())
    }

    /// Closes the files that compaction has replaced since the last lookup, which frees their space.
    pub(super) fn refresh_view(&self) {
        if let Some(open) = self.open.read().as_ref().filter(|open| open.view.lock().is_some()) {
            open.view(&self.path, &self.shared);
        }
    }

    /// Whether a compaction failed since the folder was opened last.
    pub(super) fn has_failed(&self) -> bool {
        self.number("rocksdb.background-errors") > 0
    }

    /// Files of runs that no compaction has touched yet.
    pub(super) fn level_0_files(&self) -> u64 {
        let text =
            self.db().ok().and_then(|db| db.property_value("rocksdb.num-files-at-level0").ok().flatten());
        text.and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    /// Bytes of the files above the deepest level. RocksDB's own estimate is 0 under size-tiered compaction.
    pub(super) fn unmerged_bytes(&self) -> u64 {
        let files = self.db().ok().and_then(|db| db.live_files().ok()).unwrap_or_default();
        let deepest = files.iter().map(|file| file.level).max().unwrap_or(0).max(1);
        files.iter().filter(|file| file.level < deepest).map(|file| file.size as u64).sum()
    }

    pub(super) fn table_bytes(&self, table: u32) -> u64 {
        let (first, end) = DiskKey::table_range(table);
        self.db().map_or(0, |db| db.get_approximate_sizes(&[rocksdb::Range::new(&first, &end)]).iter().sum())
    }

    /// Bytes that compaction has written since the folder was opened first.
    pub(super) fn compacted_bytes(&self) -> u64 {
        let now = self.open.read().as_ref().map_or(0, Open::compacted_bytes);
        self.compacted_before.load(Ordering::Relaxed) + now
    }

    /// What RocksDB has counted since the folder was opened last.
    #[cfg(test)]
    pub(super) fn ticker(&self, ticker: rocksdb::statistics::Ticker) -> u64 {
        self.open.read().as_ref().map_or(0, |open| open.options.get_ticker_count(ticker))
    }

    /// A number that RocksDB keeps; 0 when it has none.
    pub(super) fn number(&self, property: &str) -> u64 {
        self.db().ok().and_then(|db| db.property_int_value(property).ok().flatten()).unwrap_or(0)
    }
}

/// For reading in order. `table` has its first and last key.
fn scan_options(table: Option<(u32, u64, u64)>) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_verify_checksums(true);
    options.set_readahead_size(1 << 20);
    options.set_total_order_seek(true);
    if let Some((table, key, last)) = table {
        options.set_iterate_lower_bound(DiskKey::Row { table, key }.to_bytes());
        if let Some(key) = last.checked_add(1) {
            options.set_iterate_upper_bound(DiskKey::Row { table, key }.to_bytes());
            // The range may be short, so RocksDB begins with small reads.
            options.set_readahead_size(0);
        } else {
            options.set_iterate_upper_bound(DiskKey::table_range(table).1);
        }
    }
    options
}

impl Drop for Database {
    fn drop(&mut self) {
        drop(self.open.get_mut().take());
        self.count_bytes();
        if self.retired.load(Ordering::Acquire)
            && let Err(error) = durable::remove_directory(&self.path)
        {
            // The next open removes it.
            tracing::warn!(%error, "cannot remove a replaced RocksDB folder");
        }
    }
}
