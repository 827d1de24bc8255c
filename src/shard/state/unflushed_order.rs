//! The unflushed rows of a table in the order of their keys, kept from one piece of a scan to the next.
//!
//! An unflushed row keeps its slot until a flush commits, so an order only has to add the rows that have changed since.

use std::collections::BTreeMap;

use evershard_storage::table::{SlotSet, Table};
use parking_lot::Mutex;

use super::rows::{RowSet, Rows};

/// Slots that are listed under one taking of the lock.
const LISTED_AT_ONCE: usize = if cfg!(test) { 3 } else { 1 << 14 };
/// Orders that are kept, of scans that have not ended.
const KEPT_MAX: usize = 4;

#[derive(Debug, Default)]
pub(crate) struct UnflushedOrder {
    /// The replica's generation, the table's floor, and its flushes.
    epoch: (u64, u64, u64),
    listed: SlotSet,
    /// By key.
    pub(crate) slots: BTreeMap<u64, u32>,
}

/// By table.
#[derive(Debug, Default)]
pub(crate) struct UnflushedOrders(Mutex<BTreeMap<u32, UnflushedOrder>>);

fn epoch_of(set: &RowSet, number: u32, table: &Table) -> (u64, u64, u64) {
    (set.generation(), set.floor(number), table.flushes())
}

impl UnflushedOrder {
    /// The kept order of a table, or a new one. Neither is up to date.
    pub(crate) fn take(rows: &Rows, number: u32) -> Self {
        let kept = rows.unflushed_orders.0.lock().remove(&number);
        let set = rows.read();
        let Some(table) = set.table(number) else { return Self::default() };
        let epoch = epoch_of(&set, number, table);
        if kept.as_ref().is_some_and(|kept| kept.epoch == epoch) {
            return kept.unwrap_or_default();
        }
        let listed = table.unflushed();
        drop(set);
        let mut left = listed.clone();
        let mut slots = Vec::new();
        let mut next = Some(0);
        while let Some(first) = next {
            let (some, later) = left.take_some(first, LISTED_AT_ONCE);
            if let Some(table) = rows.read().table(number) {
                slots.extend(keyed(table, some));
            }
            next = later;
        }
        // The map's own stable sort is slower.
        slots.sort_unstable_by_key(|(key, _)| *key);
        UnflushedOrder { epoch, listed, slots: slots.into_iter().collect() }
    }

    /// Makes it list exactly the table's unflushed rows.
    pub(crate) fn catch_up(&mut self, set: &RowSet, number: u32, table: &Table) {
        let epoch = epoch_of(set, number, table);
        if self.epoch != epoch {
            *self = UnflushedOrder { epoch, ..Self::default() };
        }
        let mut new = table.unflushed();
        let earlier = std::mem::replace(&mut self.listed, new.clone());
        new.subtract(&earlier);
        self.slots.extend(keyed(table, new.take_some(0, usize::MAX).0));
    }

    /// For the scan's next piece.
    pub(crate) fn keep(self, rows: &Rows, number: u32) {
        let mut kept = rows.unflushed_orders.0.lock();
        if kept.len() >= KEPT_MAX {
            kept.pop_first();
        }
        kept.insert(number, self);
    }
}

impl UnflushedOrders {
    /// Frees the orders that a flush has outdated, such as those of abandoned scans.
    pub(crate) fn clear(&self) {
        let outdated = std::mem::take(&mut *self.0.lock());
        drop(outdated);
    }
}

fn keyed(table: &Table, slots: Vec<u32>) -> impl Iterator<Item = (u64, u32)> {
    slots.into_iter().filter_map(|slot| Some((table.row_at(slot)?.0, slot)))
}
