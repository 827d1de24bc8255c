//! Finding rows, one by one and in batches with prefetch.
//!
//! A batch hashes all keys and prefetches their buckets, then compares tags to find each key's likely slot. Rows are
//! then handed out one by one while the rows a few keys ahead are prefetched, so that the caller's work on one row
//! overlaps the memory latency of the next ones. The rare key that is elsewhere (another row has the same tag, or its
//! bucket overflowed) is searched by itself.
//!
//! Not here: reading or changing the rows.

use super::Table;
use super::arena::{prefetch, prefetch_row};
use super::row::RowRef;
use super::slot::Slot;

/// How many rows ahead to prefetch.
const AHEAD: usize = 8;

/// A lookup of at most [`Table::BATCH`] keys. While it is in use, no row may leave the table, and a key may be
/// inserted only after its last [`Probe::slot`].
#[derive(Debug)]
pub struct Probe<'keys> {
    keys: &'keys [u64],
    likely: [Option<Slot>; Table::BATCH],
    /// The addresses of those slots, only for prefetching; null where there is none.
    rows: [*const u8; Table::BATCH],
    /// Bit i: key i has no match in its own bucket, but may be in another.
    elsewhere: u128,
    floats: usize,
    /// Those of `floats` that are in the slots themselves.
    slot_floats: usize,
}

impl<'keys> Probe<'keys> {
    /// Begins the lookup. The first `floats` of each row are prefetched.
    #[must_use]
    pub fn new(table: &Table, keys: &'keys [u64], floats: usize) -> Self {
        let mut probe = Probe {
            keys,
            likely: [None; Table::BATCH],
            rows: [std::ptr::null(); Table::BATCH],
            elsewhere: 0,
            floats,
            slot_floats: floats.min(table.arena.shape().floats()),
        };
        let mut homes = [None; Table::BATCH];
        for (home, &key) in homes.iter_mut().zip(keys) {
            let hash = table.index.hash(key);
            *home = table.index.segment(hash).map(|segment| (segment.home(hash), hash));
        }
        let homes = &homes[..keys.len()];
        // TLB misses overlap only if their prefetches are a few instructions apart, hence the separate loops.
        homes.iter().flatten().for_each(|(home, _)| prefetch(std::ptr::from_ref(*home).cast()));
        for (position, home) in homes.iter().enumerate() {
            let Some((home, hash)) = home else { continue };
            if let Some(place) = home.matches(*hash).next() {
                probe.likely[position] = Some(home.slot(place));
                probe.rows[position] = table.arena.pointer(home.slot(place));
                table.residency.prefetch(home.slot(place));
            } else {
                probe.elsewhere |= u128::from(home.has_overflow()) << position;
            }
        }
        probe.rows[..keys.len()].iter().filter(|row| !row.is_null()).for_each(|row| prefetch(*row));
        (0..AHEAD).for_each(|position| probe.prefetch(position));
        probe
    }

    /// The slot of the key at `position`. Fastest in ascending order. Does not count as a use of the row.
    #[inline(always)]
    #[must_use]
    pub fn slot(&self, table: &Table, position: usize) -> Option<Slot> {
        self.prefetch(position + AHEAD);
        if let Some(bodies) = &table.bodies
            && let Some(Some(ahead)) = self.likely.get(position + AHEAD / 2)
        {
            bodies.prefetch(&table.arena, *ahead, self.floats);
        }
        let key = self.keys[position];
        match self.likely[position] {
            Some(slot) if table.arena.head(slot).key() == key => Some(slot),
            None if self.elsewhere >> position & 1 == 0 => None,
            _ => table.find_slot(key),
        }
    }

    #[inline]
    fn prefetch(&self, position: usize) {
        if let Some(row) = self.rows.get(position).filter(|row| !row.is_null()) {
            prefetch_row(*row, self.slot_floats);
        }
    }
}

impl Table {
    /// The row of a key; a tombstone is a row too.
    #[inline]
    #[must_use]
    pub fn find(&self, key: u64) -> Option<RowRef<'_>> {
        self.find_slot(key).map(|slot| self.row(slot))
    }

    /// The slot of a key.
    #[inline]
    #[must_use]
    pub fn find_slot(&self, key: u64) -> Option<Slot> {
        self.index.find(key, &self.arena)
    }

    /// The slots of many keys, in their order (what `slots` held is dropped). Counts as a use of each row.
    pub fn find_batch(&self, keys: &[u64], slots: &mut Vec<Option<Slot>>) {
        slots.clear();
        slots.reserve(keys.len());
        for keys in keys.chunks(Self::BATCH) {
            let probe = Probe::new(self, keys, 0);
            slots
                .extend((0..keys.len()).map(|at| probe.slot(self, at).inspect(|slot| self.count_use(*slot))));
        }
    }

    /// Counts a use of a row, which keeps it in memory for longer.
    #[inline]
    pub fn count_use(&self, slot: Slot) {
        self.residency.used(slot);
    }

    /// Calls `visit` with the position and the row of each key, in order: a pull. Looks up and prefetches in batches; only the
    /// weights are prefetched.
    pub fn visit<'table>(&'table self, keys: &[u64], mut visit: impl FnMut(usize, Option<RowRef<'table>>)) {
        for (batch, keys) in keys.chunks(Self::BATCH).enumerate() {
            let probe = Probe::new(self, keys, self.shape().dim as usize);
            for offset in 0..keys.len() {
                let slot = probe.slot(self, offset).inspect(|slot| self.count_use(*slot));
                visit(batch * Self::BATCH + offset, slot.map(|slot| self.row(slot)));
            }
        }
    }

    /// Asks for the row in the slot of this number to be brought near, if there is such a slot.
    #[inline]
    pub fn prefetch_at(&self, number: u32) {
        if number < self.slots() {
            self.prefetch(Slot::from_number(number));
        }
    }

    /// As [`Table::prefetch_at`], for the row's key, its header and its first `floats`.
    #[inline]
    pub fn prefetch_start_at(&self, number: u32, floats: usize) {
        if number < self.slots() {
            self.arena.prefetch(Slot::from_number(number), floats.min(self.arena.shape().floats()));
        }
    }

    /// Asks for the row in a slot to be brought near.
    ///
    /// # Panics
    /// When the slot was not handed out by this table since it was last cleared.
    #[inline]
    pub fn prefetch(&self, slot: Slot) {
        self.arena.prefetch(slot, self.arena.shape().floats());
    }
}
