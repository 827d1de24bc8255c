//! The archived log of a cluster's groups: what a checkpoint is replayed with, to any later point.
//!
//! ```text
//! archive/<cluster>/<group>/<first>-<last>-<hash>.log      entries that the group has committed
//! archive/<cluster>/<group>/<index>-<index>-<hash>.state   a group's whole state as of an entry (of the meta group)
//! archive/<cluster>/<group>/reach                          nothing came behind the last segment until so late
//! ```
//!
//! It walks in: [`Segment`] -> [`GroupArchive::put`], by whoever leads the group. It walks out: [`GroupArchive::entries`] -> [`Entries::next`], in
//! the order of the log.
//!
//! Invariants:
//! - what was committed never changes, so segments may overlap, and come twice: any that has an entry will do;
//! - entries are given out without a gap, each behind the very entry that its leader had it behind. What is missing, and a log that went on
//!   another way after an unsafe recovery, is an error that says so;
//! - a segment has the bytes that its name is the hash of.
//!
//! Not here: which entries are archived when, what they mean (the server), the bucket (`crate::target`).

mod entries;
mod error;
mod group;
mod segment;
#[cfg(test)]
mod tests;
mod trim;

pub use entries::{Batch, Entries};
pub use error::{ArchiveError, SegmentFault};
pub use group::{Found, GroupArchive};
pub use segment::{Entry, Segment, SegmentKind};
pub use trim::{Trimmed, trim, trim_for};

pub use crate::manifest::REPLAYED_SINCE;

/// Bytes of entries in a segment, about. One that is longer has a segment of its own.
pub const SEGMENT_BYTES: u64 = 8 << 20;
/// Bytes of a segment at the most: a whole state may be long.
pub const SEGMENT_BYTES_MAX: u64 = 1 << 30;
