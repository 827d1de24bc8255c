//! A shard's replica: rows in memory, the small state beside them, the store behind them, and the state machine that the
//! raft crate drives.
//!
//! Committed entries come in through [`ShardMachine`]'s `StateMachine::apply`, which holds the small state and hands them
//! to `apply`; pulls read [`Rows`] through `read::Reader`; `flush` moves dirty rows to the store and the snapshot mark
//! with them.
//!
//! Locks, always taken in this order: `debts` (one flush, link or install at a time) -> `applier` (one entry at a time) ->
//! `small` (moments: the doors look at sessions) -> the rows' lock (short: a section, a batch of a pull, a slice of a scan).
//! No lock is held over I/O but `debts`.
//!
//! Not here: what an entry means (`apply`), when to flush (`flush`), which replica leads (the raft crate).

mod cut;
mod machine;
mod options;
mod own_scans;
mod preload;
mod recovery;
mod scrubber;
mod snapshot;
mod split_source;
mod status;
mod sweeper;
#[cfg(test)]
mod tests;
mod warm_up;
mod warm_up_pacer;

pub use machine::ShardMachine;
pub use options::ShardOptions;
pub(crate) use preload::preload;
pub(crate) use recovery::{Debts, store_position};
pub use scrubber::{ScrubWaker, Scrubber};
pub use status::{ShardStatus, TableStatus};
pub use sweeper::Sweeper;

pub use crate::state::{
    ColdCounts, CutBegun, CutRows, CutSink, CutTable, CutTicket, OffenceJournal, OffenceLedger, OnDamage,
    Prefetcher, Prefetches, Rows, ScrubResult, ShardError, Side, SkipReason, SmallState, SmallStateError,
    TableOffences,
};
pub(crate) use split_source::{Round, SplitSource};
