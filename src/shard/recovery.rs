//! A replica's state from its store: after a restart, and after a snapshot was installed. Rows stay where they are, on disk: they
//! come to memory on use (`cold`) and by the warm-up (`scan_run`). So this takes no longer for a larger table.
//!
//! Invariants:
//! - what is found is exact as of `replay_from`, but for rows that hold later entries already (versions up to
//!   `complete_at`): replay skips those;
//! - rows of a table without a schema are the remains of a dropped one, or newer than `replay_from`: a crash came between a run
//!   and its record, and replay will meet the entry that creates the table.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use evershard_raft::state_machine::LogPosition;
use evershard_storage::rocks::{FlushedState, Position, ReplicaIdentity};
use evershard_storage::table::Table;

use crate::state::{AppliedState, ShardError, ShardMetadata, new_table};

/// What a store holds.
#[derive(Debug)]
pub(crate) struct Recovered {
    pub(crate) applied: AppliedState,
    pub(crate) tables: BTreeMap<u32, Table>,
    pub(crate) complete_at: u64,
    pub(crate) cleanup: PendingCleanup,
}

/// What memory and store still hold although the state does not: the next flush cycles clear it.
#[derive(Debug, Default)]
pub(crate) struct PendingCleanup {
    /// Tombstones in memory, flushed since this replica was opened: (table, key) -> version. They leave memory once
    /// `replay_from` has passed the version; the store forgets its own when it compacts.
    pub(crate) tombstones: BTreeMap<(u32, u64), u64>,
    /// Dropped tables that certainly have no rows on disk; any other dropped table may have.
    pub(crate) settled: BTreeSet<u32>,
    /// No row on disk has a higher version, but for those of runs that failed since: they are dirty in memory, all of them.
    pub(crate) stored_to: u64,
    /// No tombstone on disk has a higher version.
    pub(crate) tombstones_to: u64,
    /// An estimate of the bytes on disk that belong to overwritten or removed rows. `None` until the rows are counted.
    pub(crate) obsolete_bytes: Option<u64>,
    /// The bytes of the live rows that this estimate is based on.
    pub(crate) live_bytes: u64,
    /// The store's size when that estimate was last updated, and the compaction that it leaves out.
    pub(crate) disk_bytes: u64,
    pub(crate) reclaiming_since: Option<Instant>,
    /// A run has dropped a table at this time, and `obsolete_bytes` still includes that table.
    pub(crate) dropped_at: Option<Instant>,
    /// A compaction has failed, and the next one waits until then.
    pub(crate) retry_at: Option<Instant>,
    /// A compaction of the whole store was started since it was opened.
    pub(crate) has_reclaimed: bool,
}

/// The obsolete bytes of a store as of its last flush. Unlike [`PendingCleanup`], it can be read during a flush.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    pub(crate) waiting: u64,
    /// Those that the last compaction was started for.
    pub(crate) started: u64,
    /// The store is due for another compaction, although the last one has not ended.
    pub(crate) is_late: bool,
    /// The flush policy lets the store grow further before it is compacted.
    pub(crate) has_disk_room: bool,
    /// The disk's spare bytes, as a percentage of all stores.
    pub(crate) spare_percent: Option<u64>,
    /// The output of a compaction would not fit beside those that are running.
    pub(crate) lacks_disk: bool,
}

impl PendingCleanup {
    /// The dropped tables whose rows may still be on disk.
    pub(crate) fn unsettled(&self, metadata: &ShardMetadata) -> Vec<u32> {
        metadata.dropped.keys().filter(|number| !self.settled.contains(number)).copied().collect()
    }

    /// True when there is nothing to clear.
    pub(crate) fn is_empty(&self, metadata: &ShardMetadata) -> bool {
        metadata.dropped.keys().all(|number| self.settled.contains(number))
    }

    /// The rows of these tables are gone from disk.
    pub(crate) fn settle(&mut self, tables: &[u32]) {
        self.settled.extend(tables);
        self.tombstones.retain(|(table, _), _| !tables.contains(table));
    }
}

/// Reads everything but the rows.
pub(crate) fn recover(identity: &ReplicaIdentity, state: &FlushedState) -> Result<Recovered, ShardError> {
    let (shard, group) = (identity.shard, identity.group);
    let metadata = ShardMetadata::decode(&state.small_state).map_err(|source| ShardError::ShardMetadata {
        shard,
        group,
        source,
    })?;
    let nothing_flushed = *state == FlushedState::default();
    let mut tables = BTreeMap::new();
    for (number, schema) in metadata.schemas.iter() {
        let mut table = new_table(schema, nothing_flushed);
        table.expired_below = metadata.expired_below(*number);
        tables.insert(*number, table);
    }
    let position = state.replay_from.map(log_position);
    let applied = AppliedState { position, membership: state.membership.clone(), metadata };
    let cleanup = PendingCleanup {
        stored_to: state.complete_at,
        tombstones_to: state.complete_at,
        obsolete_bytes: nothing_flushed.then_some(0),
        ..PendingCleanup::default()
    };
    Ok(Recovered { applied, tables, complete_at: state.complete_at, cleanup })
}

pub(crate) fn log_position(position: Position) -> LogPosition {
    LogPosition { term: position.term, leader: position.leader, index: position.index }
}

pub(crate) fn store_position(position: LogPosition) -> Position {
    Position { term: position.term, leader: position.leader, index: position.index }
}
