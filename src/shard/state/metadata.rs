//! The small replicated state beside the rows: sessions, schemas, clocks, steps. Changed by `apply` in log order, noted whole by
//! each flush cycle.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use evershard_model::optimizer::Arithmetic;
use evershard_model::{
    HoldTable, OutsideWrites, SessionTable, StepTable, TableClock, TableSchema, Writer,
    needed_cluster_version,
};
use evershard_proto::v1::Ancestry;
use evershard_raft::state_machine::LogPosition;

/// What a replica's state holds besides rows. Everything in it follows from the log.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ShardMetadata {
    /// Exactly-once bookkeeping.
    pub sessions: SessionTable,
    /// The tables on this shard.
    pub schemas: Arc<BTreeMap<u32, Arc<TableSchema>>>,
    /// Numbers of dropped tables, and the entries that dropped them. They never come back.
    pub dropped: BTreeMap<u32, u64>,
    /// The replicated clock: the highest leader time seen in an entry, in milliseconds since 1970. The leader
    /// bounds how far it advances, so that one wrong clock cannot expire every row.
    pub clock_ms: u64,
    /// How far the steps of jobs are that sum them.
    pub steps: StepTable,
    /// Tables that were cleared, and the entry that did it last: rows of lower versions are no rows.
    pub floors: BTreeMap<u32, u64>,
    /// Of tables whose rules count steps: their step. See [`ShardMetadata::advance_table_step`].
    pub clocks: BTreeMap<u32, u64>,
    /// Removed rows of higher versions are remembered, for the next checkpoint; `None` until the first cut.
    pub kept_above: Option<u64>,
    /// By table and writer, what is added to the writer's clock. `None` until the log enables relative clocks.
    pub clock_offsets: Option<BTreeMap<(u32, Writer), u64>>,
    /// Of a half of a split: the round of copying that it is in, and then [`LAST_ROUND`]. Otherwise 0.
    pub filled_round: u64,
    /// While the shard is frozen for a split: the group of that attempt's lower half. Otherwise 0.
    pub frozen_for: u64,
    /// By table, where its rows age differently from the default.
    pub ages: BTreeMap<u32, Aging>,
    /// Its events are the cuts of checkpoints. The first cut of each term gives a new history its id.
    pub ancestry: Ancestry,
    /// The term of the latest of those cuts, or 0 if it was in the log of the shard's parent.
    pub cut_term: u64,
    /// How rows are updated.
    pub arithmetic: Arithmetic,
    /// The tables that only one job may write to.
    pub holds: Arc<HoldTable>,
    /// `None` until the log enables them.
    pub outside_writes: Option<OutsideWrites>,
}

/// How the rows of a table age on one shard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Aging {
    /// The table's time minus the replicated clock. Copied rows bring their time with them.
    pub offset_ms: i64,
    /// See [`evershard_model::RowRules::is_ordered`].
    pub is_ordered: bool,
    /// The table was restored beside running jobs, so a writer that is ahead of it continues from its step too.
    pub is_transplanted: bool,
    /// Records that were last written before this step count as absent. It never falls, not even if `steps_to_live` is raised.
    pub expired_below: u64,
}

/// The round that completes a half.
pub const LAST_ROUND: u64 = u64::MAX;

impl ShardMetadata {
    /// Adds a cut to the ancestry. A copy of the log can continue only in a new term, and so gets another id.
    pub(crate) fn record_cut(&mut self, term: u64, checkpoint: u64) {
        let continued = self.ancestry.latest().filter(|_| self.cut_term == term);
        self.ancestry.record(continued.map_or(checkpoint, |point| point.history));
        self.cut_term = term;
    }

    /// Notes a write that no worker has made.
    pub(crate) fn record_outside_write(&mut self, table: u32, clock_ms: u64) {
        if let Some(writes) = &mut self.outside_writes {
            writes.record(table, clock_ms);
        }
    }

    /// Whether the shard is frozen or still being filled, and so serves nothing.
    pub(crate) fn is_paused(&self) -> bool {
        self.frozen_for != 0 || (1..LAST_ROUND).contains(&self.filled_round)
    }

    /// Of a group that a split or a restore made: whether that copy is complete. A restore ends by expiring sessions.
    pub fn is_filled(&self) -> bool {
        self.filled_round == LAST_ROUND || (self.filled_round == 0 && self.sessions.floor() > 0)
    }

    /// Advances a table's step for a write at the writer's `clock`, and returns the step to record in the written rows.
    pub(crate) fn advance_table_step(&mut self, table: u32, writer: Writer, clock: u64) -> u64 {
        let (step, offset) = self.step_after(table, writer, clock);
        self.clocks.insert(table, step);
        let Some(offsets) = &mut self.clock_offsets else { return clock };
        offsets.extend(offset.map(|offset| ((table, writer), offset)));
        step
    }

    /// A table's step after such a write, and the writer's offset if it has one then.
    fn step_after(&self, table: u32, writer: Writer, clock: u64) -> (u64, Option<u64>) {
        let step = self.clocks.get(&table).copied().unwrap_or(0);
        if self.clock_offsets.is_none() {
            return (clock.max(step), None);
        }
        // Writes outside a job have clock 0, which says nothing about the writer's later clocks.
        if clock == 0 && !(matches!(writer, Writer::Job(_)) && self.expires_exactly()) {
            return (step, None);
        }
        let after = self.table_clock(table, writer).after(clock);
        (after.step, after.offset)
    }

    /// A table's step as a writer sees it.
    pub fn table_clock(&self, table: u32, writer: Writer) -> TableClock {
        TableClock {
            step: self.clocks.get(&table).copied().unwrap_or(0),
            offset: self.clock_offsets.as_ref().and_then(|offsets| offsets.get(&(table, writer)).copied()),
            is_transplanted: self.ages.get(&table).is_some_and(|aging| aging.is_transplanted),
        }
    }

    /// Whether expired rows count as absent before they are evicted.
    pub fn expires_exactly(&self) -> bool {
        self.arithmetic >= Arithmetic::Saturating && self.clock_offsets.is_some()
    }

    /// The step below which a table's records count as absent.
    pub fn expired_below(&self, table: u32) -> u64 {
        self.ages.get(&table).map_or(0, |aging| aging.expired_below)
    }

    /// The same after a write at the writer's `clock` has ended.
    pub fn expired_below_after(&self, schema: &TableSchema, writer: Writer, clock: u64) -> u64 {
        let step = if self.expires_exactly() { self.step_after(schema.number(), writer, clock).0 } else { 0 };
        schema.rules().expired_below(step).max(self.expired_below(schema.number()))
    }

    /// Lets the rows expire that the table's step has left behind. Returns the new bound if it has risen.
    pub(crate) fn expire(&mut self, table: u32) -> Option<u64> {
        let step = self.clocks.get(&table).filter(|_| self.expires_exactly())?;
        let below = self.schemas.get(&table)?.rules().expired_below(*step);
        if below <= self.expired_below(table) {
            return None;
        }
        self.ages.entry(table).or_default().expired_below = below;
        Some(below)
    }

    /// The tables whose steps a job advances.
    pub(crate) fn tables_of(&self, job: u64) -> Vec<u32> {
        let has_written = |table: &u32| {
            self.clock_offsets.as_ref().is_some_and(|all| all.contains_key(&(*table, Writer::Job(job))))
        };
        self.clocks.keys().copied().filter(has_written).collect()
    }

    /// The time by which a table's rows age, when the replicated clock is `clock_ms`.
    pub fn table_time_ms(&self, table: u32, clock_ms: u64) -> u64 {
        clock_ms.saturating_add_signed(self.ages.get(&table).map_or(0, |aging| aging.offset_ms))
    }

    /// Makes a table's time `time_ms` while the replicated clock is `clock_ms`.
    pub(crate) fn set_table_time(&mut self, table: u32, time_ms: u64, clock_ms: u64) {
        self.ages.entry(table).or_default().offset_ms = time_ms.wrapping_sub(clock_ms).cast_signed();
    }

    pub(crate) fn is_ordered(&self, table: u32) -> bool {
        self.ages.get(&table).is_some_and(|aging| aging.is_ordered)
    }

    /// Drops the offsets of tables and writers that are gone.
    pub(crate) fn prune_clock_offsets(&mut self) {
        let Some(offsets) = &mut self.clock_offsets else { return };
        offsets.retain(|(table, writer), _| {
            self.schemas.contains_key(table)
                && match *writer {
                    Writer::Session(session) => !self.sessions.expired(session),
                    Writer::Job(job) => self.steps.progress(job).is_some(),
                }
        });
    }

    /// Whether some table admits or evicts rows, or is a dense tensor: earlier builds must not read it.
    #[must_use]
    pub fn needs_newer_builds(&self) -> bool {
        self.schemas.values().any(|schema| needed_cluster_version(schema.definition()) > 0)
    }
}

/// The shard metadata with its place in the log.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AppliedState {
    /// The last entry applied.
    pub(crate) position: Option<LogPosition>,
    /// The membership as of it, encoded by the raft crate.
    pub(crate) membership: Bytes,
    /// The state as of it.
    pub metadata: ShardMetadata,
}

impl AppliedState {
    /// The last applied index, 0 before the first.
    pub(crate) fn index(&self) -> u64 {
        self.position.map_or(0, |position| position.index)
    }
}
