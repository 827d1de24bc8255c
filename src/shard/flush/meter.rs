//! Measures what a replica has accumulated since its last flush, for the policy.

use std::time::{Duration, Instant};

use evershard_raft::describe::{has_learner, voter_position, voters};
use evershard_storage::table::Table;

use super::DurableIndex;
use super::policy::{self, Backlog, Cause};
use super::space::row_bytes;
use crate::{ShardMachine, status};

/// A replica's counters, which start at 0 when it is opened.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counters {
    apply_time: Duration,
    added_rows: i64,
}

impl Counters {
    pub(super) fn of(machine: &ShardMachine) -> Self {
        let added_rows = machine.rows().read().tables().values().map(Table::live_changes).sum();
        Counters { apply_time: machine.work.time(), added_rows }
    }
}

#[derive(Debug)]
pub(super) struct Meter {
    /// The fields that describe past flushes. Its `cold_rows` are those that were spilled.
    history: Backlog,
    ended: Instant,
    /// As the last flush began.
    flushed: Counters,
    /// The number of writes, and when it was first seen.
    writes: (u64, Instant),
    peak_bytes: u64,
}

impl Meter {
    pub(super) fn new() -> Self {
        let (now, (history, flushed)) = (Instant::now(), Default::default());
        Meter { history, ended: now, flushed, writes: (0, now), peak_bytes: 0 }
    }

    pub(super) fn read(&mut self, machine: &ShardMachine, log: &dyn DurableIndex) -> Backlog {
        if self.writes.0 != machine.work.writes() {
            self.writes = (machine.work.writes(), Instant::now());
        }
        let (flushed, applied, now) =
            (machine.flushed_index(), machine.rows().applied(), Counters::of(machine));
        let (identity, membership) = (machine.identity(), machine.lock_state().membership.clone());
        let (voters, position) =
            (voters(membership.clone()), voter_position(membership.clone(), identity.replica));
        let mut backlog = Backlog {
            age: self.ended.elapsed(),
            idle: self.writes.1.elapsed(),
            log_bytes: log.bytes_since(flushed).saturating_sub(log.bytes_since(applied)),
            entries: applied.saturating_sub(flushed),
            apply_time: now.apply_time.saturating_sub(self.flushed.apply_time),
            dirty_bytes: status::dirty_bytes(machine.rows()),
            new_rows: (now.added_rows - self.flushed.added_rows).max(0) as u64,
            is_resident: !machine.rows().may_lack_rows(),
            waits_for_memory: machine.waits_for_flush(),
            voters,
            is_building: has_learner(membership),
            phase: policy::phase(identity.shard, position, voters),
            ..self.history
        };
        let mut rows = 0;
        for table in machine.rows().read().tables().values() {
            rows += table.len();
            backlog.row_bytes += table.len() * row_bytes(table);
            backlog.tombstone_bytes += table.tombstones().min(table.dirty_rows()) * row_bytes(table);
            let changed = if table.is_whole() { &mut backlog.resident_rows } else { &mut backlog.cold_rows };
            *changed += table.dirty_rows();
        }
        self.peak_bytes = self.peak_bytes.max(backlog.row_bytes);
        backlog.shrunk_bytes = self.peak_bytes - backlog.row_bytes;
        backlog.new_bytes = backlog.new_rows * (backlog.row_bytes / rows.max(1));
        backlog
    }

    /// Records a spill of `rows`, which began at `began`.
    pub(super) fn spilled(&mut self, began: Counters, rows: u64) {
        self.flushed.added_rows = began.added_rows;
        self.history.cold_rows += rows;
    }

    /// Records the end of any cycle.
    pub(super) fn ended(&mut self, took: Duration, has_failed: bool) {
        (self.ended, self.history.took, self.history.has_failed) = (Instant::now(), took, has_failed);
    }

    /// Records that the store has everything up to `began`.
    pub(super) fn flushed(&mut self, began: Counters, cause: Cause, interval: Duration) {
        (self.flushed, self.history.cold_rows, self.peak_bytes) = (began, 0, 0);
        self.history.shifted[cause as usize] = true;
        // During a pause, all replicas flush up to the same write.
        if cause != Cause::Log && self.writes.1.elapsed() >= interval * 5 + self.history.took {
            self.history.shifted = Default::default();
        }
    }
}
