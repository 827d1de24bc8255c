//! The meta group (group 0): who is in the cluster, which tables and shards there are, and who may do what next.
//!
//! `state.rs`, `redefine.rs`, `cluster_version.rs`, `after_loss.rs`, `jobs.rs`, `moves.rs`, `splits.rs`, `steps.rs`, `decisions.rs`, `restore.rs`, `table_restore.rs` and `placement.rs` are the pure core, `machine.rs` drives it
//! from the log and keeps it on disk; `replay.rs` does so from an archive.
//!
//! Not here: acting on the state (`placement/`, `catalog/`, `job/`), and telling clients about it (`routing/`).

mod after_loss;
pub(crate) mod attempts;
pub(crate) mod bookkeeping;
pub(crate) mod capacity;
pub(crate) mod cluster_schedule;
pub mod cluster_version;
pub mod decisions;
#[cfg(test)]
mod fuzz;
pub(crate) mod handover;
pub(crate) mod identity;
pub mod jobs;
pub(crate) mod local_state;
mod machine;
pub mod moves;
pub(crate) mod namespace_restore;
pub(crate) mod namespaces;
pub mod partitions;
mod placement;
mod record;
mod redefine;
mod replay;
mod resize;
pub(crate) mod restore;
pub mod splits;
pub(crate) mod staging;
pub mod state;
pub mod steps;
pub(crate) mod stream_changes;
pub(crate) mod streams;
pub(crate) mod table_restore;

pub use machine::MetaMachine;
pub use record::{MetaRecord, MetaRecordError};
pub use replay::MetaReplay;
