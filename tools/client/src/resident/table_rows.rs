//! One table's resident rows, and the directory that finds them.
//!
//! Slots have no gaps: the last row takes the place of one that is evicted. So the memory follows the number of rows.
//!
//! An id without a row is resident too, as a tombstone or a counting record. Its weights are the initial ones, which a lookup
//! returns, and its notes are where those of a row would be.

use std::sync::Arc;

use evershard_proto::key::{id_of, key_of};
use evershard_row::{RowHeader, RowShape};
use evershard_schema::TableSchema;
use rustc_hash::{FxHashMap, FxHashSet};

use super::ages::Ages;
use super::device::NOWHERE;

/// A table's memory grows and shrinks by blocks of up to this size, and threads divide it between blocks.
const BLOCK_FLOATS: usize = 1 << 16;
/// What the hash map takes for a row, on average.
const MAP_BYTES: usize = 32;

/// A row's bookkeeping.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    pub(super) key: u64,
    /// The number of the last span that changed it, or 0.
    pub(super) changed_in: u64,
    pub(super) steps: u32,
    pub(super) flags: u8,
    /// It was used since eviction last passed it.
    pub(super) is_used: bool,
    /// Where an accelerator has it, or [`NOWHERE`].
    pub(super) place: u32,
    /// It has expired or was assigned since the accelerator got it.
    pub(super) is_stale: bool,
}

impl Entry {
    pub(super) fn header(&self) -> RowHeader {
        RowHeader { version: 0, steps: self.steps, flags: self.flags.into() }
    }

    pub(super) fn set_header(&mut self, header: RowHeader) {
        self.steps = header.steps;
        self.flags = header.flags as u8;
    }
}

/// The header of an id that has no record.
pub(super) const ABSENT: RowHeader = RowHeader { version: 0, steps: 0, flags: RowHeader::TOMBSTONE };

/// Consecutive slots.
#[derive(Debug, Default)]
pub(super) struct Block {
    entries: Vec<Entry>,
    floats: Vec<f32>,
}

/// Where a slot is.
#[derive(Debug, Clone, Copy)]
pub(super) struct Layout {
    pub(super) shape: RowShape,
    /// A block has two to this power of slots.
    shift: u32,
}

impl Layout {
    #[inline]
    pub(super) fn block_of(self, slot: usize) -> usize {
        slot >> self.shift
    }

    #[inline]
    fn place_of(self, slot: usize) -> usize {
        slot & ((1 << self.shift) - 1)
    }

    /// `block` is that of `slot`.
    #[inline]
    pub(super) fn row_mut(self, block: &mut Block, slot: usize) -> (&mut Entry, &mut [f32]) {
        let (at, width) = (self.place_of(slot), self.shape.floats());
        (&mut block.entries[at], &mut block.floats[at * width..][..width])
    }
}

#[derive(Debug)]
pub(super) struct TableRows {
    pub(super) schema: Arc<TableSchema>,
    pub(super) layout: Layout,
    pub(super) ages: Ages,
    pub(super) blocks: Vec<Block>,
    /// By key.
    slots: FxHashMap<u64, usize>,
    /// The keys that a load is bringing.
    pub(super) loading: FxHashSet<u64>,
    /// The keys that the open span has changed.
    pub(super) changed: Vec<u64>,
    /// The clocks of the open span's first and last step that trained the table.
    pub(super) trained: Option<(u64, u64)>,
}

impl TableRows {
    pub(super) fn new(schema: TableSchema, ages: Ages) -> Self {
        let shape = schema.shape();
        TableRows {
            schema: Arc::new(schema),
            layout: Layout { shape, shift: (BLOCK_FLOATS / shape.floats()).max(1).ilog2() },
            ages,
            blocks: Vec::new(),
            slots: FxHashMap::default(),
            loading: FxHashSet::default(),
            changed: Vec::new(),
            trained: None,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    /// The memory of one row.
    pub(super) fn row_bytes(&self) -> usize {
        self.layout.shape.floats() * size_of::<f32>() + size_of::<Entry>() + MAP_BYTES
    }

    pub(super) fn slot_of(&self, key: u64) -> Option<usize> {
        self.slots.get(&key).copied()
    }

    #[inline]
    pub(super) fn row(&self, slot: usize) -> (&Entry, &[f32]) {
        let block = &self.blocks[self.layout.block_of(slot)];
        let (at, width) = (self.layout.place_of(slot), self.layout.shape.floats());
        (&block.entries[at], &block.floats[at * width..][..width])
    }

    #[inline]
    pub(super) fn row_mut(&mut self, slot: usize) -> (&mut Entry, &mut [f32]) {
        self.layout.row_mut(&mut self.blocks[self.layout.block_of(slot)], slot)
    }

    /// Returns the slots of the resident ids, and the other ids. The rows count as used, and expired ones become absent.
    pub(super) fn find(&mut self, ids: &[u64]) -> (Vec<usize>, Vec<u64>) {
        let number = self.schema.number();
        let mut slots = Vec::with_capacity(ids.len());
        let mut missing = Vec::new();
        for id in ids {
            match self.slot_of(key_of(number, *id)) {
                Some(slot) => slots.push(slot),
                None => missing.push(*id),
            }
        }
        slots.iter().for_each(|slot| self.row_mut(*slot).0.is_used = true);
        if self.ages.has_expired_any() {
            let mut wide = Vec::new();
            slots.iter().for_each(|slot| self.expire(*slot, &mut wide));
        }
        (slots, missing)
    }

    /// This needs no commit. Whatever record the servers have of the id is older, so it has expired too.
    fn expire(&mut self, slot: usize, wide: &mut Vec<f32>) {
        let TableRows { schema, layout, ages, blocks, .. } = self;
        let (entry, floats) = layout.row_mut(&mut blocks[layout.block_of(slot)], slot);
        let notes = &floats[layout.shape.notes_at()..];
        if !entry.header().is_tombstone()
            && schema.rules().is_expired(notes, ages.of(entry.key).expired_below)
        {
            entry.set_header(ABSENT);
            entry.is_stale = true;
            let words = &mut floats[..layout.shape.dim as usize];
            schema.fill_new_words(id_of(schema.number(), entry.key), words, wide);
        }
    }

    /// Precedes the updates of the step at `clock`.
    pub(super) fn begin_step(&mut self, clock: u64) {
        self.trained = Some((self.trained.map_or(clock, |(first, _)| first), clock));
        if self.schema.rules().counts_steps() {
            self.ages.advance(clock);
        }
    }

    /// Adds a row that is not resident.
    pub(super) fn insert(&mut self, key: u64, header: RowHeader, floats: &[f32]) {
        let slot = self.len();
        if self.layout.block_of(slot) == self.blocks.len() {
            // The first block grows by itself, so that many small tables stay small.
            let rows = if slot == 0 { 0 } else { 1 << self.layout.shift };
            let floats = Vec::with_capacity(rows * floats.len());
            self.blocks.push(Block { entries: Vec::with_capacity(rows), floats });
        }
        let mut entry =
            Entry { key, changed_in: 0, steps: 0, flags: 0, is_used: true, place: NOWHERE, is_stale: false };
        entry.set_header(header);
        let block = &mut self.blocks[self.layout.block_of(slot)];
        block.entries.push(entry);
        block.floats.extend_from_slice(floats);
        self.slots.insert(key, slot);
    }

    /// Drops a row, and moves the last one to its slot.
    pub(super) fn evict(&mut self, slot: usize) {
        let key = self.row(slot).0.key;
        self.slots.remove(&key);
        let (layout, width) = (self.layout, self.layout.shape.floats());
        let Some((last, others)) = self.blocks.split_last_mut() else { return };
        if let Some(block) = others.get_mut(layout.block_of(slot)) {
            let (entry, floats) = layout.row_mut(block, slot);
            *entry = last.entries[last.entries.len() - 1];
            floats.copy_from_slice(&last.floats[last.floats.len() - width..]);
            last.entries.pop();
        } else {
            let at = layout.place_of(slot);
            last.entries.swap_remove(at);
            last.floats.copy_within(last.entries.len() * width.., at * width);
        }
        last.floats.truncate(last.entries.len() * width);
        if last.entries.is_empty() {
            self.blocks.pop();
            self.slots.shrink_to(4 * self.slots.len());
        }
        if slot < self.len() {
            self.slots.insert(self.row(slot).0.key, slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use evershard_proto::v1::TableDefinition;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// A block has four of these rows.
        #[test]
        fn evictions_leave_every_other_row_with_its_key(changes in prop::collection::vec(0..24u64, 0..80)) {
            const DIM: usize = BLOCK_FLOATS / 4;
            let definition = TableDefinition { name: "t".into(), dim: DIM as u32, ..Default::default() };
            let mut rows = TableRows::new(TableSchema::new(1, &definition).unwrap(), Ages::default());
            let mut resident = BTreeSet::new();
            for key in changes {
                if resident.insert(key) {
                    rows.insert(key, RowHeader { steps: key as u32, ..RowHeader::default() }, &[key as f32; DIM]);
                } else {
                    resident.remove(&key);
                    rows.evict(rows.slot_of(key).unwrap());
                }
                prop_assert_eq!((rows.len(), rows.blocks.len()), (resident.len(), resident.len().div_ceil(4)));
                for key in &resident {
                    let (entry, floats) = rows.row(rows.slot_of(*key).unwrap());
                    prop_assert_eq!((entry.key, entry.steps), (*key, *key as u32));
                    prop_assert_eq!([floats[0], floats[DIM - 1]], [*key as f32; 2]);
                }
            }
        }
    }
}
