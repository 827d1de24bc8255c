//! One flush cycle of one replica.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;
use evershard_raft::state_machine::{LogPosition, SnapshotMark};
use evershard_storage::codec::RowFormat;
use evershard_storage::mutants::Mutant;
use evershard_storage::rocks::{FlushedState, RunWriter, StoreError};
use evershard_storage::table::{DirtyRow, FlushCursor, RowHeader, Table};

use super::{DurableIndex, space};
use crate::state::{RowSet, rows_a_lock};
use crate::{PendingCleanup, ShardError, ShardMachine, store_position};

/// Rows copied under one taking of the lock for reading.
const ROWS_PER_LOCK: usize = if cfg!(test) { 2 } else { 256 };
/// Slots looked at for dirty bits under one taking of the lock.
const SLOTS_PER_LOCK: u32 = 1 << 20;
/// Fewer bytes of a table are cheap to rewrite.
const OWN_FILE_BYTES_MIN: u64 = if cfg!(test) { 1 << 10 } else { 1 << 20 };

/// What a cycle did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlushReport {
    /// The store now holds everything up to here.
    pub position: LogPosition,
    /// Rows and tombstones written.
    pub rows: u64,
    /// Bytes of them.
    pub bytes: u64,
}

/// What is noted at the beginning: the state as of `s`.
#[derive(Default)]
struct Noted {
    position: LogPosition,
    membership: Bytes,
    small_state: Bytes,
    floors: BTreeMap<u32, u64>,
    kept_above: Option<u64>,
    tables: Vec<u32>,
    /// Dropped tables whose rows may be on disk.
    unsettled: Vec<u32>,
    /// See [`PendingCleanup`].
    stored_to: u64,
    /// The run will hold everything that is still needed of the store.
    is_complete: bool,
    /// See [`PendingCleanup`].
    live_bytes: Option<u64>,
}

/// Runs one cycle; `None` when there was nothing to flush, or while a snapshot is linked or installed: other replicas must not wait for
/// that. Blocks on the disk and on the log.
///
/// # Errors
/// [`ShardError`]; everything is as dirty as before.
pub fn flush_replica(
    machine: &ShardMachine,
    log: &dyn DurableIndex,
) -> Result<Option<FlushReport>, ShardError> {
    let Some(mut cleanup) = machine.try_lock_cleanup() else { return Ok(None) };
    if machine.rows().are_given_up() {
        // What is left of the shard metadata does not belong to what the store holds.
        return Ok(None);
    }
    settle_absent(machine, &mut cleanup)?;
    space::count_merges(machine, &mut cleanup);
    let wants_rewrite = space::prepare_rewrite(machine, &cleanup);
    if !wants_rewrite {
        space::reclaim(machine, &mut cleanup);
    }
    let Some(noted) = note(machine, &cleanup, wants_rewrite) else { return Ok(None) };
    let mut cycle = Cycle { machine, noted, tombstones: Vec::new() };
    let outcome = cycle.run(log);
    // A run that failed may have been ingested all the same.
    cleanup.tombstones_to =
        cycle.tombstones.iter().map(|(_, version)| *version).fold(cleanup.tombstones_to, u64::max);
    match outcome {
        Ok(report) => {
            cycle.finish(&mut cleanup, report.bytes);
            space::reclaim(machine, &mut cleanup);
            Ok(Some(report))
        }
        Err(error) => {
            cycle.abort();
            machine.note_failed_flush();
            Err(error)
        }
    }
}

/// Writes only the dirty rows that are hardly used, so that they can leave memory. Replay still starts where it did, and
/// skips these rows by their versions. Returns the bytes written, or `None` if a whole cycle is the better choice.
///
/// # Errors
/// As [`flush_replica`].
pub fn spill_replica(machine: &ShardMachine, log: &dyn DurableIndex) -> Result<Option<u64>, ShardError> {
    let Some(mut cleanup) = machine.try_lock_cleanup() else { return Ok(None) };
    let Some(noted) = note_cold(machine, &cleanup) else { return Ok(None) };
    space::count_merges(machine, &mut cleanup);
    let mut cycle = Cycle { machine, noted, tombstones: Vec::new() };
    match cycle.spill(log) {
        Ok(bytes) => {
            cycle.commit_tables();
            // A row can be removed between the choice and its copy.
            cleanup.tombstones_to =
                cycle.tombstones.iter().map(|(_, version)| *version).fold(cleanup.tombstones_to, u64::max);
            cleanup.tombstones.extend(cycle.tombstones);
            space::count_run(machine, &mut cleanup, bytes, cycle.noted.live_bytes);
            space::reclaim(machine, &mut cleanup);
            Ok(Some(bytes))
        }
        Err(error) => {
            cleanup.tombstones_to = cleanup.tombstones_to.max(machine.rows().applied());
            cycle.abort();
            machine.note_failed_flush();
            Err(error)
        }
    }
}

/// Chooses the rows of a spill: the least used dirty ones, and at least an eighth of those in memory. `None` if that is nearly all
/// dirty rows.
fn note_cold(machine: &ShardMachine, cleanup: &PendingCleanup) -> Option<Noted> {
    let _between_entries = machine.lock_applier();
    let state = machine.lock_state();
    // The next cycle deletes all that the store has of a table that was cleared since the last one.
    let was_cleared = state.metadata.floors.values().any(|floor| *floor > cleanup.stored_to);
    let is_scanned = machine.rows().read().scans().need_cleared_rows();
    if was_cleared || is_scanned || !machine.ready() || machine.flushed_position().is_none() {
        return None;
    }
    let (position, tables) = (state.position?, Vec::from_iter(state.metadata.schemas.keys().copied()));
    let mut set = machine.rows().write();
    let (mut by_uses, mut resident) = ([0; 4], 0);
    for table in set.tables().values() {
        by_uses.iter_mut().zip(table.dirty_by_uses()).for_each(|(sum, rows)| *sum += rows);
        resident += table.resident();
    }
    let below = |uses: u8| by_uses[..uses.into()].iter().sum::<u64>();
    let uses =
        (1..4).find(|uses| below(*uses) > resident / 8).filter(|uses| 8 * below(*uses) <= 7 * below(4))?;
    let cold: u64 =
        tables.iter().filter_map(|number| Some(set.table_mut(*number)?.table.begin_cold_flush(uses))).sum();
    // All of them are tombstones.
    if cold == 0 {
        return None;
    }
    Some(Noted {
        position,
        tables,
        // A spill writes no tombstones and drops no tables.
        live_bytes: live_bytes(&set, cleanup, false),
        ..Noted::default()
    })
}

/// Removed rows count as live until a run `has_removals`: no compaction could free them before.
fn live_bytes(set: &RowSet, cleanup: &PendingCleanup, has_removals: bool) -> Option<u64> {
    space::live_bytes(set).map(|live| if has_removals { live } else { live.max(cleanup.live_bytes) })
}

/// Dropped tables that have nothing on disk need no clearing: after a restart that is to be found out.
fn settle_absent(machine: &ShardMachine, cleanup: &mut PendingCleanup) -> Result<(), ShardError> {
    let unsettled = cleanup.unsettled(&machine.lock_state().metadata);
    for number in unsettled {
        match machine.store().has_rows(number) {
            Ok(false) => cleanup.settle(&[number]),
            Err(source) if source.is_damage() => return Err(machine.rows().store_error(source)),
            // Not known is as good as yes. And a store that an error has closed is opened anew by the run that follows, and by nobody before.
            Ok(true) | Err(_) => {}
        }
    }
    Ok(())
}

/// Step 1: between two entries, so that rows, shard metadata and position belong together.
fn note(machine: &ShardMachine, cleanup: &PendingCleanup, wants_rewrite: bool) -> Option<Noted> {
    let _between_entries = machine.lock_applier();
    let state = machine.lock_state();
    let position = state.position?;
    let is_flushed = machine.flushed_position() == Some(position) && cleanup.is_empty(&state.metadata);
    if is_flushed || machine.rows().read().scans().need_cleared_rows() {
        return None;
    }
    let tables: Vec<u32> = state.metadata.schemas.keys().copied().collect();
    let mut set = machine.rows().write();
    for number in &tables {
        if let Some(entry) = set.table_mut(*number) {
            entry.table.begin_flush();
        }
    }
    let kept_above = state.metadata.kept_above.map(|index| set.scans().tombstones_needed_above(index));
    let is_complete = wants_rewrite
        && machine.ready()
        && set.tables().values().all(|table| table.is_whole() && table.flushing_rows() == table.resident())
        && !set.scans_need_the_store()
        && !space::needs_tombstones(cleanup, kept_above);
    Some(Noted {
        position,
        membership: state.membership.clone(),
        small_state: state.metadata.encode(),
        floors: state.metadata.floors.clone(),
        kept_above,
        is_complete,
        live_bytes: live_bytes(
            &set,
            cleanup,
            !set.scans_need_the_store() || cleanup.is_empty(&state.metadata),
        ),
        tables,
        // A scan that has not opened the store yet may need the rows of a table that was dropped since it began.
        unsettled: if set.scans_need_the_store() { Vec::new() } else { cleanup.unsettled(&state.metadata) },
        stored_to: cleanup.stored_to,
    })
}

struct Cycle<'a> {
    machine: &'a ShardMachine,
    noted: Noted,
    /// Tombstones written by this cycle.
    tombstones: Vec<((u32, u64), u64)>,
}

impl Cycle<'_> {
    fn run(&mut self, log: &dyn DurableIndex) -> Result<FlushReport, ShardError> {
        let store = self.machine.store();
        let mut run = store.begin_run().map_err(|error| self.store_error(error))?;
        let mut dropped_at = 0;
        for number in self.noted.tables.clone() {
            self.write_table(&mut run, number, log)?;
        }
        for number in &self.noted.unsettled {
            run.drop_table(*number);
        }
        // A table dropped or cleared since the beginning: its rows are not all in this run, and nobody may see what replay makes
        // of them before that.
        {
            // Scans that a clear ends are told of it by then, and do not look for what goes here.
            let _between_entries = self.machine.lock_applier();
            let state = self.machine.lock_state();
            for (number, index) in state.metadata.dropped.iter().chain(&state.metadata.floors) {
                if self.noted.tables.contains(number) {
                    dropped_at = dropped_at.max(*index);
                }
            }
            // All that is on disk of a table that was cleared since the last cycle is below its floor. Of one that was cleared before, newer
            // rows may be there and nowhere else.
            // What a scan still needs is left to compaction.
            let is_scanned = self.machine.rows().read().scans().need_cleared_rows();
            for (number, floor) in &state.metadata.floors {
                if !is_scanned && *floor > self.noted.stored_to && self.noted.tables.contains(number) {
                    run.drop_table(*number);
                }
            }
        }
        self.noted.is_complete &= dropped_at <= self.noted.position.index;
        if self.noted.is_complete {
            run.replace_all();
        }
        if self.machine.rows().may_lack_rows() {
            run.expect_reads();
        }
        let complete_at = run.version_max().max(dropped_at).max(self.noted.position.index);
        self.prepare_commit(log, complete_at)?;
        let report = FlushReport { position: self.noted.position, rows: run.rows(), bytes: run.bytes() };
        let replay = FlushedState {
            replay_from: Some(store_position(self.noted.position)),
            complete_at,
            membership: self.noted.membership.clone(),
            small_state: self.noted.small_state.clone(),
        };
        // Before the record: from then on compaction may forget what this does not keep.
        store.set_kept_above(self.noted.kept_above);
        store.commit(run, complete_at, replay).map_err(|error| self.store_error(error))?;
        Ok(report)
    }

    fn spill(&mut self, log: &dyn DurableIndex) -> Result<u64, ShardError> {
        let store = self.machine.store();
        let mut run = store.begin_run().map_err(|error| self.store_error(error))?;
        for number in self.noted.tables.clone() {
            self.write_table(&mut run, number, log)?;
        }
        run.expect_reads();
        let (complete_at, bytes) = (run.version_max(), run.bytes());
        self.prepare_commit(log, complete_at)?;
        let mut replay = store.state();
        if Mutant::SpillMovesReplay.is_on() {
            replay.replay_from = Some(store_position(self.noted.position));
        }
        store.commit(run, complete_at, replay).map_err(|error| self.store_error(error))?;
        Ok(bytes)
    }

    /// Waits until the log has all that the run reflects, and saves the row counts for a restart from it.
    fn prepare_commit(&self, log: &dyn DurableIndex, complete_at: u64) -> Result<(), ShardError> {
        let counts = {
            let _between_entries = self.machine.lock_applier();
            self.machine.rows().counts_to_save()
        };
        let index = counts.as_ref().map_or(0, |counts| counts.index).max(complete_at);
        let identity = self.machine.identity();
        let (shard, group) = (identity.shard, identity.group);
        if !log.wait_durable(index) {
            return Err(ShardError::LogNotDurable { shard, group, index });
        }
        if let Some(Err(error)) = counts.map(|counts| counts.write(self.machine.store().directory())) {
            tracing::warn!(shard, %error, "cannot save the row counts; a restart will count the rows");
        }
        Ok(())
    }

    fn commit_tables(&self) {
        for number in &self.noted.tables {
            if let Some(entry) = self.machine.rows().write().table_mut(*number) {
                entry.table.commit_flush();
            }
        }
        self.machine.rows().unflushed_orders.clear();
    }

    /// Step 2 for one table: dirty rows, in order of their keys.
    fn write_table(
        &mut self,
        run: &mut RunWriter<'_>,
        number: u32,
        log: &dyn DurableIndex,
    ) -> Result<(), ShardError> {
        let dirty = self.dirty_rows(number);
        // No build that lacks the compact format can hold a 16-bit table.
        let is_half = self.machine.rows().schemas().get(&number).is_some_and(|it| it.precision().is_half());
        run.set_format(if is_half { RowFormat::Compact } else { RowFormat::Fixed });
        if self.needs_own_file(number, dirty.len()) {
            run.begin_file().map_err(|error| self.store_error(error))?;
        }
        let mut copies = Copies::default();
        let shape = self.machine.rows().read().table(number).map(Table::shape);
        let at_once = shape.map_or(ROWS_PER_LOCK, |shape| rows_a_lock(ROWS_PER_LOCK, shape));
        for batch in dirty.chunks(at_once) {
            log.pace(run.bytes());
            if log.is_abandoned() {
                return Err(ShardError::FlushAbandoned { shard: self.machine.identity().shard });
            }
            copies.clear();
            if let Some(table) = self.machine.rows().read().table(number) {
                table.flush_rows(batch, |key, header, floats| copies.push(key, header, floats));
            }
            for (key, header, floats) in copies.iter() {
                run.put(number, key, header, floats).map_err(|error| self.store_error(error))?;
                if header.is_tombstone() {
                    self.tombstones.push(((number, key), header.version));
                }
            }
        }
        Ok(())
    }

    /// Whether a table's rows begin a new file, so that the drop of the table which they replace does not rewrite them. Tables
    /// that are being restored have the highest numbers. In the run that drops, they are known only by their size.
    fn needs_own_file(&self, number: u32, dirty_rows: usize) -> bool {
        let rows = self.machine.rows();
        let first_loading =
            rows.schemas().iter().filter(|(_, schema)| schema.is_loading()).map(|(number, _)| *number).min();
        let bytes = rows.read().table(number).map_or(0, space::row_bytes) * dirty_rows as u64;
        first_loading == Some(number) || (!self.noted.unsettled.is_empty() && bytes >= OWN_FILE_BYTES_MIN)
    }

    /// The rows that the flush owes, in order of their keys.
    fn dirty_rows(&self, number: u32) -> Vec<DirtyRow> {
        let mut dirty = Vec::new();
        let mut cursor = FlushCursor::default();
        while !cursor.is_done() {
            match self.machine.rows().read().table(number) {
                Some(table) => table.flush_keys(&mut cursor, SLOTS_PER_LOCK, &mut dirty),
                None => break,
            }
        }
        dirty.sort_unstable();
        dirty
    }

    /// After the commit: what was flushed is clean, and the snapshot mark moves.
    fn finish(self, cleanup: &mut PendingCleanup, run_bytes: u64) {
        self.commit_tables();
        if self.noted.is_complete {
            space::count_rewrite(cleanup, self.tombstones.len(), self.noted.live_bytes);
        } else {
            space::count_run(self.machine, cleanup, run_bytes, self.noted.live_bytes);
            if !self.noted.unsettled.is_empty() {
                cleanup.dropped_at = Some(Instant::now());
            }
        }
        cleanup.tombstones.extend(self.tombstones);
        // Replay begins behind these: nobody needs them any more. The store forgets its own when it compacts.
        let old: Vec<(u32, u64)> = {
            let is_old = |_: &(u32, u64), version: &mut u64| *version <= self.noted.position.index;
            cleanup.tombstones.extract_if(.., is_old).map(|(place, _)| place).collect()
        };
        for old in old.chunks(ROWS_PER_LOCK) {
            let mut set = self.machine.rows().write();
            for (number, key) in old {
                if let Some(mut entry) = set.table_mut(*number) {
                    // Stays when it was pushed again meanwhile.
                    entry.forget_tombstone(*key);
                }
            }
        }
        cleanup.settle(&self.noted.unsettled);
        cleanup.stored_to = self.machine.store().state().complete_at;
        // The record has them: compaction may forget what is below.
        self.machine.store().set_floors(&self.noted.floors);
        let mark = SnapshotMark { position: Some(self.noted.position), membership: self.noted.membership };
        self.machine.set_mark(mark);
    }

    fn abort(self) {
        for number in &self.noted.tables {
            if let Some(entry) = self.machine.rows().write().table_mut(*number) {
                entry.table.abort_flush();
            }
        }
    }

    fn store_error(&self, source: StoreError) -> ShardError {
        self.machine.rows().store_error(source)
    }
}

/// Rows copied out of memory, until they are written.
#[derive(Debug, Default)]
struct Copies {
    heads: Vec<(u64, RowHeader, usize)>,
    floats: Vec<f32>,
}

impl Copies {
    fn clear(&mut self) {
        self.heads.clear();
        self.floats.clear();
    }

    fn push(&mut self, key: u64, header: RowHeader, floats: &[f32]) {
        self.floats.extend_from_slice(floats);
        self.heads.push((key, header, self.floats.len()));
    }

    fn iter(&self) -> impl Iterator<Item = (u64, RowHeader, &[f32])> {
        let mut start = 0;
        self.heads.iter().map(move |(key, header, end)| {
            let floats = &self.floats[start..*end];
            start = *end;
            (*key, *header, floats)
        })
    }
}
