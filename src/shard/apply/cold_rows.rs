//! What a push needs of rows that are on disk only, read before it changes anything.
//!
//! Apply is the only one that changes rows: what is read here is a row's current content until apply has changed it, also when
//! somebody brings the row to memory and it leaves again. So nothing read is ever asked for twice in one section, and the search
//! ends.
//!
//! Not here: reading (`crate`), changing (`row_update`).

use evershard_storage::table::{RowShape, Slot};

use crate::state::{Fetched, Rows, ShardError, TableEntry, cold};

/// What the store has for a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Known {
    NotRead,
    Nothing,
    /// The number in `fetched`.
    Row(usize),
}

/// Rows of one section's keys that were read from the store; reused from section to section.
#[derive(Debug, Default)]
pub(super) struct ColdRows {
    fetched: Fetched,
    /// By position among the keys.
    known: Vec<Known>,
    wanted: Vec<u64>,
    /// The positions of `wanted`.
    wanted_at: Vec<usize>,
    slots: Vec<Option<Slot>>,
}

impl ColdRows {
    pub(super) fn clear(&mut self) {
        self.fetched.clear();
        self.known.clear();
        self.wanted.clear();
    }

    /// Makes every one of these keys' rows be in memory, or known to be nowhere, and leaves room for those; false when some have
    /// to be read first ([`ColdRows::read`]), and then nothing was changed.
    pub(super) fn settle(&mut self, keys: &[u64], entry: &mut TableEntry<'_>) -> bool {
        // Whole: all rows are in memory, but not all that was removed.
        let is_whole = entry.table.is_whole() && !entry.scans.need_tombstones();
        if is_whole && entry.has_room(keys.len()) {
            return true;
        }
        // Counts as a use: what the section needs does not leave for the room it needs.
        entry.table.find_batch(keys, &mut self.slots);
        self.known.resize(keys.len(), Known::NotRead);
        let absent = || (0..keys.len()).filter(|at| self.slots[*at].is_none());
        if !is_whole {
            self.wanted_at.clear();
            // A whole table is here for its tombstones.
            let may_be_stored = |key| entry.table.is_whole() || entry.table.may_be_on_disk(key);
            self.wanted_at
                .extend(absent().filter(|at| self.known[*at] == Known::NotRead && may_be_stored(keys[*at])));
            self.wanted.clear();
            self.wanted.extend(self.wanted_at.iter().map(|at| keys[*at]));
            if !self.wanted.is_empty() {
                return false;
            }
        }
        entry.make_room(absent().count());
        for at in absent() {
            if let Known::Row(number) = self.known[at] {
                let (_, header, floats) = self.fetched.get(number);
                entry.table.load(keys[at], header, floats);
            }
        }
        true
    }

    /// Reads what [`ColdRows::settle`] lacked. Blocks on the disk; no lock is held.
    pub(super) fn read(&mut self, rows: &Rows, table: u32, shape: RowShape) -> Result<(), ShardError> {
        let before = self.fetched.len();
        cold::fetch(rows, table, shape, &self.wanted, &mut self.fetched)?;
        rows.cold_counts().add_read_by_apply(self.fetched.len() - before);
        self.wanted_at.iter().for_each(|at| self.known[*at] = Known::Nothing);
        for number in before..self.fetched.len() {
            let (position, ..) = self.fetched.get(number);
            self.known[self.wanted_at[position]] = Known::Row(number);
        }
        Ok(())
    }
}
