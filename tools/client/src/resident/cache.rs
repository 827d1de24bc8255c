//! The resident rows of all tables: which of them are pinned by a span, and which leave when there are too many.
//!
//! Spans are numbered from 1, and a row records the last one that changed it. It is *pinned* until that span is applied.

use std::collections::BTreeMap;

use evershard_mutants::Mutant;

use super::device::Places;
use super::table_rows::TableRows;
use super::threads::{JOB_FLOATS, Threads};

/// The slots of some ids of one table. They are valid until a row is evicted.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) table: u32,
    pub(super) slots: Vec<usize>,
}

#[derive(Debug)]
pub(super) struct Cache {
    /// By number. Empty while the tables are not held.
    pub(super) tables: BTreeMap<u32, TableRows>,
    pub(super) capacity: usize,
    /// The number of the span that the next step belongs to.
    pub(super) open_span: u64,
    /// The number of the last span that the servers have applied.
    pub(super) applied_span: u64,
    /// Of the rows that the open span has changed.
    pub(super) changed_bytes: usize,
    /// Of the other pinned rows.
    pub(super) committing_bytes: usize,
    /// Of the rows that an accelerator has too.
    pub(super) places: Places,
    /// The table and the slot at which eviction continues.
    hand: (u32, usize),
}

impl Cache {
    pub(super) fn new(capacity: usize) -> Self {
        Cache {
            tables: BTreeMap::new(),
            capacity,
            open_span: 1,
            applied_span: 0,
            changed_bytes: 0,
            committing_bytes: 0,
            places: Places::new(),
            hand: (0, 0),
        }
    }

    pub(super) fn clear(&mut self) {
        let Cache { open_span, applied_span, capacity, .. } = *self;
        *self = Cache { open_span, applied_span, places: self.places.emptied(), ..Cache::new(capacity) };
    }

    pub(super) fn bytes(&self) -> usize {
        self.tables.values().map(|table| table.len() * table.row_bytes()).sum()
    }

    pub(super) fn pinned_bytes(&self) -> usize {
        self.changed_bytes + self.committing_bytes
    }

    /// Whether a span was cut and is not applied.
    pub(super) fn is_committing(&self) -> bool {
        self.applied_span + 1 < self.open_span
    }

    pub(super) fn has_trained(&self, table: u32, clock: u64) -> bool {
        self.tables[&table].trained.is_some_and(|(_, last)| last == clock)
    }

    /// Writes the rows' weights to the outputs, as f32.
    pub(super) fn gather(&self, found: &[Found], outputs: &mut [&mut [f32]], threads: &Threads) {
        let floats = outputs.iter().map(|output| output.len()).sum();
        let mut jobs = Vec::new();
        for (found, output) in found.iter().zip(outputs) {
            let table = &self.tables[&found.table];
            let dim = table.schema.dim() as usize;
            let rows = JOB_FLOATS.div_ceil(dim);
            let pieces = found.slots.chunks(rows).zip(output.chunks_mut(rows * dim));
            jobs.extend(pieces.map(|(slots, output)| (table, slots, output)));
        }
        threads.map(floats, jobs, |(table, slots, output)| {
            let precision = table.schema.precision();
            let words = table.layout.shape.dim as usize;
            for (slot, weights) in slots.iter().zip(output.chunks_exact_mut(table.schema.dim() as usize)) {
                precision.widen(&table.row(*slot).1[..words], weights);
            }
        });
    }

    pub(super) fn exist(&self, found: &Found) -> Vec<u8> {
        let table = &self.tables[&found.table];
        found.slots.iter().map(|slot| table.row(*slot).0.header().is_live().into()).collect()
    }

    /// Evicts rows down to the capacity, as far as they are not pinned.
    ///
    /// The hand of this clock passes all tables in turn, and spares a row once if it was used. So a large table that is rarely
    /// used makes room for a small one.
    pub(super) fn trim(&mut self) {
        let is_broken = Mutant::CommittingEvicted.is_on();
        let pinned_above = if is_broken { self.open_span - 1 } else { self.applied_span };
        let pinned_bytes = if is_broken { self.changed_bytes } else { self.pinned_bytes() };
        let mut excess = self.bytes().saturating_sub(self.capacity.max(pinned_bytes));
        let mut turns = 0;
        while excess > 0 && turns < 4 {
            let Some((number, table)) = self.tables.range_mut(self.hand.0..).next() else {
                self.hand = (0, 0);
                turns += 1;
                continue;
            };
            let mut slot = self.hand.1;
            while excess > 0 && slot < table.len() {
                let entry = table.row_mut(slot).0;
                if !std::mem::take(&mut entry.is_used) && entry.changed_in <= pinned_above {
                    let place = entry.place;
                    self.places.release(&table.schema, place);
                    table.evict(slot);
                    excess = excess.saturating_sub(table.row_bytes());
                    // The row that has moved here is the newest. It waits for the next turn, unless many must go.
                    if turns >= 2 {
                        continue;
                    }
                }
                slot += 1;
            }
            self.hand = if excess > 0 { (number.saturating_add(1), 0) } else { (*number, slot) };
        }
    }
}
