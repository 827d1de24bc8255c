//! Clearing a table: all of its rows on this shard are removed by one entry.
//!
//! Removing leaves a tombstone a row, so that replay does not bring it back. Clearing leaves one number a table: its floor, the
//! entry's index, in the shard metadata. A row whose version is below its table's floor is no row, wherever it is. From the disk the next
//! flush takes them, as a dropped table's; what a running one had copied already may lie there until compaction comes across it.
//!
//! Invariants:
//! - a row that replay has ahead of the entry, from a flush before the crash, stays: its version is above the floor;
//! - the floor is in the shard metadata as of the entry, so in every record and snapshot that reaches it; rows without it are of
//!   a state before, which the replica replays from.
//!
//! Not here: forgetting rows on disk (`evershard_storage::rocks`).

use super::Target;

/// Clears a table that is there: its number was checked.
pub(super) fn apply(target: &Target<'_>, table: u32) {
    // First, so that who finds the rows gone finds the floor. The lock is let go before their memory is: that takes long.
    target.state.lock().metadata.floors.insert(table, target.index);
    target.rows.changes.spoil();
    target.rows.clear_table(table, target.index);
}
