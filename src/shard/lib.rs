//! One replica of a shard: its rows in memory and in RocksDB, and the state machine that Raft drives.
//!
//! `ingest` orders a push before it is proposed. Once it is committed, [`ShardMachine`] hands it to `apply`, which changes
//! `state`. Pulls go through `read`. In the background, `flush` writes dirty rows to the store, `memory` accounts for the
//! resident ones, `eviction` finds expired ones, and `checkpoint` writes the shard's part of a checkpoint.
//!
//! Invariants:
//! - only `apply` changes a row's value, in log order, with the same result on every replica;
//! - the store has nothing newer than the durable log.
//!
//! Locks, always taken in this order: `cleanup` (one flush, link or install at a time) -> `applier` (one entry at a time) ->
//! `state` (moments: the handlers look at sessions) -> the rows' lock (short: a section, a batch of a pull, a slice of a scan).
//! No lock is held over I/O but `cleanup`.
//!
//! It may use `evershard_model`, `evershard_telemetry` and `evershard_process`, but knows nothing of settings, the meta group or
//! other nodes.

#![allow(missing_docs, reason = "only the server uses this crate, and many items are plain handles")]

pub mod apply;
pub mod checkpoint;
pub mod cut;
pub mod eviction;
pub mod flush;
pub mod ingest;
pub mod memory;
pub mod own_scans;
pub mod read;
pub mod state;
pub mod warm_up;

mod machine;
mod memory_wait;
mod options;
mod overlap;
mod preload;
mod recent_keys;
mod recovery;
mod scrubber;
mod snapshot;
mod split_source;
mod status;
mod sweeper;
#[cfg(test)]
mod tests;
mod warm_up_pacer;
mod work;

pub use machine::ShardMachine;
pub use options::ShardOptions;
pub use preload::preload;
pub use recent_keys::RecentKeys;
pub(crate) use recovery::{PendingCleanup, store_position};
pub use scrubber::{ScrubWaker, Scrubber};
pub use split_source::{Round, SplitSource};
pub use status::{ShardStatus, TableStatus};
pub use sweeper::Sweeper;

pub use crate::state::{
    ColdCounts, CutBegun, CutRows, CutSink, CutTable, CutTicket, NonFiniteHistory, NonFiniteJournal,
    NonFiniteTableHistory, OnDamage, Prefetcher, Prefetches, Rows, ScrubResult, ShardError, ShardMetadata,
    ShardMetadataError, Side, SkipReason,
};

#[cfg(test)]
evershard_formats::count_allocations!();
