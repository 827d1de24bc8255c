//! Lists the unflushed rows of a table in the order of their keys, for one piece of a scan after another.
//!
//! Keys are hashes, so equal parts of the shard's range have about equally many. The slots are grouped by those parts once, and a
//! piece sorts only the groups that it reaches. An unflushed row keeps its slot until a flush commits, so an order only has to
//! add the rows that have changed since the last piece.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use evershard_model::KeyRange;
use evershard_storage::table::{SlotSet, Table};
use parking_lot::Mutex;

use super::rows::{RowSet, Rows};

/// Slots that are listed under one taking of the lock.
const LISTED_AT_ONCE: usize = if cfg!(test) { 3 } else { 1 << 14 };
/// Orders that are kept, of scans that have not ended.
const KEPT_MAX: usize = 4;
/// How many of a table's slots share a group, at most about.
const GROUP_SLOTS: u32 = if cfg!(test) { 4 } else { 8192 };
/// Rows are prefetched this many before their keys are read.
const AHEAD: usize = 16;

#[derive(Debug)]
pub(crate) struct UnflushedOrder {
    /// The replica's generation, the table's floor, and its flushes.
    epoch: (u64, u64, u64),
    listed: SlotSet,
    /// A key's group is its distance from `first_key`, shifted right by `shift`. The outer groups also take keys beyond them.
    first_key: u64,
    shift: u32,
    groups: Vec<Vec<u32>>,
}

/// By table.
#[derive(Debug, Default)]
pub(crate) struct UnflushedOrders(Mutex<BTreeMap<u32, UnflushedOrder>>);

fn epoch_of(set: &RowSet, number: u32, table: &Table) -> (u64, u64, u64) {
    (set.generation(), set.floor(number), table.flushes())
}

impl UnflushedOrder {
    fn empty(epoch: (u64, u64, u64), range: KeyRange, slots: u32) -> Self {
        let width = range.end - range.start;
        let group_width = (width / u64::from(slots / GROUP_SLOTS + 1)).max(1);
        let shift = group_width.ilog2();
        let groups = vec![Vec::new(); (width >> shift) as usize + 1];
        UnflushedOrder { epoch, listed: SlotSet::default(), first_key: range.start, shift, groups }
    }

    /// The kept order of a table, or a new one. Neither is up to date.
    pub(crate) fn take(rows: &Rows, number: u32) -> Self {
        let kept = rows.unflushed_orders.0.lock().remove(&number);
        let range = rows.scope().range;
        let set = rows.read();
        let Some(table) = set.table(number) else { return Self::empty(Default::default(), range, 0) };
        let epoch = epoch_of(&set, number, table);
        if let Some(kept) = kept.filter(|kept| kept.epoch == epoch) {
            return kept;
        }
        let mut order = Self::empty(epoch, range, table.slots());
        order.listed = table.unflushed();
        drop(set);
        // Growing all groups side by side would copy them, and touch twice the memory.
        let expected = order.listed.count() / order.groups.len().saturating_sub(1).max(1);
        order.groups.iter_mut().for_each(|group| group.reserve(expected + expected / 8));
        let mut left = order.listed.clone();
        let mut next = Some(0);
        while let Some(first) = next {
            let (some, later) = left.take_some(first, LISTED_AT_ONCE);
            if let Some(table) = rows.read().table(number) {
                order.add(table, &some);
            }
            next = later;
        }
        order
    }

    /// Makes it list exactly the table's unflushed rows.
    pub(crate) fn catch_up(&mut self, set: &RowSet, range: KeyRange, number: u32, table: &Table) {
        let epoch = epoch_of(set, number, table);
        if self.epoch != epoch {
            *self = Self::empty(epoch, range, table.slots());
        }
        let mut new = table.unflushed();
        let earlier = std::mem::replace(&mut self.listed, new.clone());
        new.subtract(&earlier);
        self.add(table, &new.take_some(0, usize::MAX).0);
    }

    /// The rows with these keys as keys and slots, ascending. Follows [`UnflushedOrder::catch_up`] under the same lock.
    pub(crate) fn range<'a>(
        &'a self,
        table: &'a Table,
        keys: RangeInclusive<u64>,
    ) -> impl Iterator<Item = (u64, u32)> + 'a {
        let groups = self.group_of(*keys.start())..=self.group_of(*keys.end());
        groups.flat_map(move |group| {
            let found = keyed(table, &self.groups[group]).filter(|(key, _)| keys.contains(key));
            let mut found = Vec::from_iter(found);
            found.sort_unstable_by_key(|(key, _)| *key);
            found
        })
    }

    /// For the scan's next piece.
    pub(crate) fn keep(self, rows: &Rows, number: u32) {
        let mut kept = rows.unflushed_orders.0.lock();
        if kept.len() >= KEPT_MAX {
            kept.pop_first();
        }
        kept.insert(number, self);
    }

    fn add(&mut self, table: &Table, slots: &[u32]) {
        for (key, slot) in keyed(table, slots) {
            let group = self.group_of(key);
            self.groups[group].push(slot);
        }
    }

    fn group_of(&self, key: u64) -> usize {
        (key.saturating_sub(self.first_key) >> self.shift).min(self.groups.len() as u64 - 1) as usize
    }
}

impl UnflushedOrders {
    /// Frees the orders that a flush has outdated, such as those of abandoned scans.
    pub(crate) fn clear(&self) {
        let outdated = std::mem::take(&mut *self.0.lock());
        drop(outdated);
    }
}

fn keyed<'a>(table: &'a Table, slots: &'a [u32]) -> impl Iterator<Item = (u64, u32)> + 'a {
    slots.iter().enumerate().filter_map(|(position, slot)| {
        slots.get(position + AHEAD).inspect(|ahead| table.prefetch_start_at(**ahead, 0));
        Some((table.key_at(*slot)?, *slot))
    })
}
