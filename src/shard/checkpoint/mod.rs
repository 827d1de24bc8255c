//! A shard's part of a checkpoint, written by one of its replicas: rows as of the cut, in runs, and the shard metadata.
//!
//! A part walks: rows as of the cut (`crate`'s `CutTicket`), on a thread of their own -> `part`: runs of 8 MiB, sorted -> the
//! target. `plan` says upon which cut it builds. `replay` takes a part of a checkpoint to a later point.
//!
//! Invariant: a part names only files that are at the target, whole and durable.
//!
//! Not here: rows as of the cut (`crate`), who writes which part and when jobs are held (`crate::cluster`), formats and targets (the
//! crate `evershard-checkpoint`).

mod part;
mod plan;
pub mod replay;

pub use part::{Part, PartError, Written, write_part};
pub use plan::{LINKS_MAX, builds_upon, to_merge};
