//! A table that is being changed: making room in it, and telling the running scans first.

use evershard_model::TableSchema;
use evershard_storage::table::{RowHeader, Slot, Table};

use super::cold::rows_a_lock;
use super::scans::Scans;
use crate::memory::MemoryBudget;

/// Rows that leave at a time, so that the next few find room; fewer of wide ones.
const EVICTED_AT_ONCE: usize = 64;

/// A table without rows in memory. Unless it `is_whole`, it may have some on disk.
pub(crate) fn new_table(schema: &TableSchema, is_whole: bool) -> Table {
    let table = if is_whole { Table::new(schema.shape()) } else { Table::on_disk(schema.shape()) };
    if schema.rules().counts_before_admitting() { table.with_small_records() } else { table }
}

/// A table to change, with the scans that must hear of it first.
#[derive(Debug)]
pub(crate) struct TableEntry<'a> {
    pub(crate) table: &'a mut Table,
    pub(crate) scans: &'a mut Scans,
    pub(super) number: u32,
    pub(super) budget: &'a MemoryBudget,
    pub(super) removed: &'a mut u64,
}

impl TableEntry<'_> {
    /// Whether so many rows more find a place within the budget and the table, and none has to go for them.
    pub(crate) fn has_room(&self, rows: usize) -> bool {
        let grow = rows.saturating_sub(self.table.free_slots() as usize);
        let bytes = self.table.growth_bytes(rows);
        bytes == 0 || (self.table.can_grow(grow) && self.budget.has_room_for(bytes))
    }

    /// Lets go of rows until so many others find a place, if there are rows that can go.
    pub(crate) fn make_room(&mut self, rows: usize) {
        if !self.has_room(rows) {
            let grow = self.table.growth_bytes(rows).div_ceil(self.table.row_bytes() as u64) as usize;
            let at_once = grow.max(rows_a_lock(EVICTED_AT_ONCE, self.table.shape()));
            self.evict(u32::try_from(at_once).unwrap_or(u32::MAX), u32::MAX);
        }
    }

    /// Lets go of rows that are not used, looking at so many slots at the most.
    pub(super) fn evict(&mut self, rows: u32, slots_max: u32) -> u32 {
        let (scans, number) = (&mut *self.scans, self.number);
        self.table.evict(rows, slots_max, |slot, key, row| scans.before_leave(number, slot, key, row))
    }

    /// Makes a row of zeros for an absent key.
    pub(crate) fn insert(&mut self, key: u64) -> Slot {
        self.scans.before_insert(self.number, key);
        self.table.insert(key)
    }

    /// The key's slot, or a new one, for a row that is about to change.
    pub(crate) fn slot_to_change(&mut self, key: u64, slot: Option<Slot>) -> Slot {
        let Some(slot) = slot else { return self.insert(key) };
        self.scans.before_change(self.number, slot, key, self.table.row(slot));
        slot
    }

    /// Leaves a tombstone in the place of what is there, with the version of the entry that removes it.
    pub(crate) fn bury(&mut self, number: u32, slot: Slot, key: u64, version: u64) {
        self.scans.before_change(number, slot, key, self.table.row(slot));
        *self.removed += 1;
        self.table.set_header(slot, RowHeader { version, steps: 0, flags: RowHeader::TOMBSTONE }).fill(0.0);
    }

    /// Forgets a tombstone that replay does not need any more and that the store has.
    pub(crate) fn forget_tombstone(&mut self, key: u64) {
        if let Some(slot) = self.table.find_slot(key)
            && self.table.row(slot).is_tombstone()
        {
            self.scans.before_leave(self.number, slot, key, self.table.row(slot));
            self.table.remove_entry(key);
        }
    }
}
