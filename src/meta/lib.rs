//! The state machine of the meta group (group 0): the cluster's nodes, tables, shards, sessions and jobs.
//!
//! `state` applies a command, as a pure function, with one module for each subject. [`MetaMachine`] feeds it from the log and
//! stores the result, and [`MetaReplay`] feeds it from an archive. `evershard_control` acts on the state.
//!
//! It may use `evershard_model`, and implements the state machine of `evershard_raft`.

#![allow(missing_docs, reason = "only the server uses this crate, and many items are plain handles")]

mod after_loss;
pub mod attempts;
pub mod bookkeeping;
pub mod capacity;
pub mod cluster_schedule;
pub mod cluster_version;
pub mod decisions;
pub mod discarded;
pub mod forgettings;
#[cfg(test)]
mod fuzz;
pub mod guards;
pub mod handover;
pub mod identity;
mod job_definition;
pub mod jobs;
pub mod launches;
pub mod lease;
pub mod lines;
pub mod local_state;
mod machine;
pub mod moves;
pub mod namespace_restore;
pub mod namespaces;
pub mod partitions;
mod placement;
pub mod progress;
mod record;
pub mod recoveries;
mod redefine;
mod replacements;
mod replay;
mod resize;
pub mod restore;
pub mod schedule_progress;
mod sessions;
pub mod splits;
pub mod staging;
pub mod state;
pub mod steps;
pub mod stream_changes;
pub mod streams;
pub mod table_restore;
pub mod targets;
pub mod testing;
pub mod text_key;
pub mod write_marks;

pub use machine::MetaMachine;
pub use record::{MetaRecord, MetaRecordError};
pub use replay::MetaReplay;

#[cfg(test)]
evershard_formats::count_allocations!();
