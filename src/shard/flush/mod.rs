//! Moving what changed in memory to the store, in the background: the flush.
//!
//! A cycle ([`flush_replica`]) has three steps: note the applied index `s` with the shard metadata, begin a
//! flush of every table -> copy dirty rows out, whole, into a sorted run -> wait for the log to be durable up to the
//! highest version, commit the run with `replay_from = s`. Then the snapshot mark moves, and the log may be purged.
//!
//! The [`Flusher`] runs these cycles for all replicas of a node.
//!
//! Invariants:
//! - no version in a run, no `complete_at` and no `replay_from` exceeds the locally durable log: otherwise a power cut could
//!   leave rows with the effect of an entry that the log has lost;
//! - a row changed after it was copied stays dirty; a failed cycle leaves everything dirty;
//! - an error that is not transient ends the replica: it is reported, never swallowed.
//!
//! Not here: the steps on disk and their crash points (`evershard_storage::rocks`), purging (the raft crate).

pub(crate) mod commit_wait;
mod cycle;
mod durable_index;
mod flusher;
mod meter;
mod pacer;
mod policy;
mod space;

pub use cycle::{FlushReport, flush_replica, spill_replica};
pub use durable_index::DurableIndex;
pub use flusher::{Flusher, OnFailed, OnFlushed};
pub use policy::{DiskShare, Limits, StoreSizes};
