//! Applying a removal: the rows that a section names go, some at a time.
//!
//! A removal has nothing but names, so a message may name tens of thousands of rows, however wide they are. Those that are on disk only
//! are read first, because a scan that runs has to hear what they were. All of them at once would be gigabytes, on every replica, and no
//! budget knows of them.
//!
//! Invariants:
//! - a row that goes leaves a tombstone with the entry's version: replay must not bring it back. An absent row needs none;
//! - what becomes of a row depends on no other, so it does not matter how many go at a time.
//!
//! Not here: all rows of a table (`clear`), rows that go by a rule (`evict`).

use evershard_proto::push_body::Section;
use evershard_raft::state_machine::Halt;
use evershard_storage::table::{RowShape, Slot, Table};

use super::Target;
use super::push::PushScratch;
use crate::state::{TableEntry, rows_a_lock};

/// Rows that go under one taking of the lock; fewer of wide ones.
const REMOVED_AT_ONCE: usize = if cfg!(test) { 3 } else { 4096 };

/// Removes the rows of a section that was checked.
///
/// # Errors
/// [`Halt`] when a row cannot be read from the store. Rows that went already are skipped when it is applied again.
pub(super) fn apply(
    target: &Target<'_>,
    scratch: &mut PushScratch,
    section: &Section<'_>,
    shape: RowShape,
) -> Result<(), Halt> {
    let keys: Vec<u64> = section.keys().collect();
    let mut slots = Vec::new();
    for some in keys.chunks(rows_a_lock(REMOVED_AT_ONCE, shape)) {
        scratch.with_settled_rows(target, (section.table, shape), some, |_, mut entry| {
            for batch in some.chunks(Table::BATCH) {
                entry.table.find_batch(batch, &mut slots);
                for (key, slot) in batch.iter().zip(&slots) {
                    if let Some(slot) = slot {
                        remove(target.index, section.table, *key, *slot, &mut entry);
                    }
                }
            }
        })?;
    }
    Ok(())
}

fn remove(index: u64, number: u32, key: u64, slot: Slot, entry: &mut TableEntry<'_>) {
    let header = entry.table.row(slot).header();
    if header.version < index && !header.is_tombstone() {
        entry.bury(number, slot, key, index);
    }
}
