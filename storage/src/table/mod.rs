//! The table in memory: where a replica's rows are while they train.
//!
//! One [`Table`] per (replica, table number). It is not thread safe by itself: the server keeps a replica's tables behind a
//! read-write lock; apply takes it for writing, pulls and the flush take it for reading.
//!
//! How a row is reached: key -> `index` (buckets of one cache line: tags and slots) -> slot -> `arena` (key, header, weights
//! and state in one run of memory). Batches prefetch all buckets first and all rows next ([`Table::find_batch`],
//! [`Table::visit`]): that is worth 4 x over one row at a time.
//!
//! How a row reaches the disk: [`Table::row_mut`] and [`Table::insert`] mark it dirty; a flush then walks
//!
//! 1. [`Table::begin_flush`] (lock for writing, short): what is dirty now is owed by this flush;
//! 2. [`Table::flush_keys`] (lock for reading, in steps): which rows; the caller sorts them by key;
//! 3. [`Table::flush_rows`] (lock for reading, a batch at a time): copies rows out whole, as they are by then;
//! 4. [`Table::commit_flush`] when the run is durable, or [`Table::abort_flush`] (lock for writing, short).
//!
//! Invariants:
//! - every key in the index has exactly one slot, and the row there carries that key;
//! - a row changed after its copy stays dirty; rows of a failed flush are dirty again (`dirty`);
//! - only clean rows leave memory, so a slot owed by a flush is never given to another key, and what is not in memory is on disk
//!   as it is (`residency`);
//! - `len() + tombstones() + counting()` is the number of keys in the index.
//!
//! Not here: what rows mean, RocksDB (`rocks`), locks, how much memory there is.

mod absent_keys;
mod arena;
mod bodies;
mod bucket;
mod dirty;
mod flush;
mod hash;
mod index;
mod lookup;
mod residency;
mod row;
mod segment;
mod slot;
#[cfg(test)]
mod tests;

pub use arena::prefetch_bytes;
pub use dirty::SlotSet;
pub use evershard_row::{RowHeader, RowShape};
pub use flush::{DirtyRow, FlushCursor};
pub use lookup::Probe;
pub use residency::{AllDepartures, Departures, UsedRow};
pub use row::{RowMut, RowRef};
pub use slot::Slot;

use arena::Arena;
use bodies::Bodies;
use dirty::Dirty;
use index::Index;
use residency::Residency;
use row::Census;

/// What a record takes in the index and the bookkeeping.
const BESIDE_THE_RECORD: usize = 12;

/// Rows of one table in one replica. See the [module](self).
#[derive(Debug)]
pub struct Table {
    shape: RowShape,
    index: Index,
    arena: Arena,
    /// Set if the arena has small records.
    bodies: Option<Bodies>,
    dirty: Dirty,
    /// Keys in the index.
    entries: u64,
    /// Which of them are no live rows.
    census: Census,
    residency: Residency,
    writes: u64,
    flushes: u64,
    /// The server treats records that were last written before this step as absent.
    pub expired_below: u64,
}

impl Table {
    /// Rows looked up together: what [`Table::find_batch`] keeps in flight, and a good size for callers' own batches.
    pub const BATCH: usize = 128;

    /// An empty table; takes no memory for rows yet. It is whole: there is no row on disk either.
    #[must_use]
    pub fn new(shape: RowShape) -> Self {
        Self {
            shape,
            index: Index::default(),
            arena: Arena::new(shape),
            bodies: None,
            flushes: 0,
            expired_below: 0,
            dirty: Dirty::default(),
            entries: 0,
            writes: 0,
            census: Census::default(),
            residency: Residency::new(true),
        }
    }

    /// A table whose rows are all on disk, if there are any: they come to memory one by one ([`Table::load`]).
    #[must_use]
    pub fn on_disk(shape: RowShape) -> Self {
        Self { residency: Residency::new(false), ..Self::new(shape) }
    }

    /// The same empty table, in which counting records and tombstones take no memory for weights. A live row takes 24 bytes and
    /// its notes more.
    #[must_use]
    pub fn with_small_records(self) -> Self {
        debug_assert_eq!(self.entries, 0);
        Self {
            arena: Arena::new(Bodies::slot_shape(self.shape)),
            bodies: Some(Bodies::new(self.shape)),
            ..self
        }
    }

    /// Grows whenever a flush commits. Until then, unflushed rows keep their slots.
    #[must_use]
    pub fn flushes(&self) -> u64 {
        self.flushes
    }

    /// Grows whenever a row changes.
    #[must_use]
    pub fn writes(&self) -> u64 {
        self.writes
    }

    /// What its rows look like.
    #[inline]
    #[must_use]
    pub fn shape(&self) -> RowShape {
        self.shape
    }

    /// Live rows in memory: tombstones and counting records are none.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.entries - self.census.tombstones - self.census.counting
    }

    /// Rows made, less rows removed, since the table was opened: with a count of all rows as of some moment, the count as of
    /// now.
    #[must_use]
    pub fn live_changes(&self) -> i64 {
        self.census.live_changes
    }

    /// Whether there is no live row in memory.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Removed rows whose version is still kept.
    #[must_use]
    pub fn tombstones(&self) -> u64 {
        self.census.tombstones
    }

    /// Records in memory that only count how often their ids came.
    #[must_use]
    pub fn counting(&self) -> u64 {
        self.census.counting
    }

    /// Memory taken by rows, index and dirty bits.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let bodies = self.bodies.as_ref().map_or(0, Bodies::bytes);
        self.arena.bytes() + bodies + self.index.bytes() + self.dirty.bytes() + self.residency.bytes()
    }

    /// Of them, the places for weights and optimizer state that records have.
    #[must_use]
    pub fn value_bytes(&self) -> u64 {
        let rows = self.bodies.as_ref().map_or(self.entries, |bodies| bodies.len().into());
        rows * 4 * self.shape.notes_at() as u64
    }

    /// Of them, what holds no row now and takes the next one that comes.
    #[must_use]
    pub fn free_bytes(&self) -> usize {
        self.arena.bytes() - self.entries as usize * self.arena.row_bytes()
    }

    /// About what one more row takes: its record, its place in the index and its bookkeeping.
    #[must_use]
    pub fn row_bytes(&self) -> usize {
        self.counting_bytes() + self.bodies.as_ref().map_or(0, Bodies::row_bytes)
    }

    /// About what one more counting record takes.
    #[must_use]
    pub fn counting_bytes(&self) -> usize {
        self.arena.row_bytes() + BESIDE_THE_RECORD
    }

    /// About how much the table's memory grows with so many more rows.
    #[must_use]
    pub fn growth_bytes(&self, rows: usize) -> u64 {
        let slots = rows.saturating_sub(self.free_slots() as usize) as u64;
        slots * self.counting_bytes() as u64
            + (rows * self.bodies.as_ref().map_or(0, Bodies::row_bytes)) as u64
    }

    /// The row in a slot.
    ///
    /// # Panics
    /// When the slot was not handed out by this table since it was last cleared.
    #[inline]
    #[must_use]
    pub fn row(&self, slot: Slot) -> RowRef<'_> {
        let (head, floats) = self.arena.row(slot);
        let floats = self.bodies.as_ref().map_or(floats, |bodies| bodies.floats(&self.arena, slot));
        let notes_at = floats.len() - self.shape.notes as usize;
        RowRef { header: head.header(), floats, dim: notes_at.min(self.shape.dim as usize), notes_at }
    }

    /// The row in a slot, to change: it is dirty from here on.
    ///
    /// # Panics
    /// When the slot was not handed out by this table since it was last cleared.
    #[inline]
    pub fn row_mut(&mut self, slot: Slot) -> RowMut<'_> {
        self.writes += 1;
        self.dirty.mark(slot.number());
        let (head, floats) = match &mut self.bodies {
            None => self.arena.row_mut(slot),
            Some(bodies) => {
                let floats = bodies.attach(&mut self.arena, slot);
                (self.arena.head_mut(slot), floats)
            }
        };
        let header = head.header();
        let (dim, notes_at) = (self.shape.dim as usize, self.shape.notes_at());
        RowMut { before: header, header, head, floats, dim, notes_at, census: &mut self.census }
    }

    /// Gives the record in a slot another header, and returns its notes. It is dirty from here on. Unless it is live then, it loses
    /// its weights and state.
    ///
    /// # Panics
    /// When the slot was not handed out by this table since it was last cleared.
    pub fn set_header(&mut self, slot: Slot, header: RowHeader) -> &mut [f32] {
        self.writes += 1;
        self.dirty.mark(slot.number());
        let before = self.arena.head(slot).header();
        self.census.changed(before, header);
        self.arena.head_mut(slot).set_header(header);
        let notes = self.shape.notes as usize;
        let floats = self.floats_for(slot, header);
        let (values, notes) = floats.split_at_mut(floats.len() - notes);
        if before.is_live() && !header.is_live() {
            values.fill(0.0);
        }
        notes
    }

    /// The floats that a slot has for a record with this header. They end with the notes.
    fn floats_for(&mut self, slot: Slot, header: RowHeader) -> &mut [f32] {
        match &mut self.bodies {
            None => self.arena.row_mut(slot).1,
            Some(bodies) => {
                if header.is_live() {
                    return bodies.attach(&mut self.arena, slot);
                }
                bodies.detach(&mut self.arena, slot);
                &mut self.arena.row_mut(slot).1[1..]
            }
        }
    }

    /// Frees the slot of a key.
    fn release(&mut self, key: u64, slot: Slot) {
        if let Some(bodies) = &mut self.bodies {
            bodies.detach(&mut self.arena, slot);
        }
        self.index.remove(key, slot);
        self.arena.release(slot);
        self.entries -= 1;
    }

    /// Makes a row of zeros for an absent key, dirty. A key that is there keeps its row, which becomes dirty: so a batch may
    /// insert the same key twice. With small records, a new row has no weights until [`Table::row_mut`].
    pub fn insert(&mut self, key: u64) -> Slot {
        let (slot, fresh) = self.entry(key);
        self.census.live_changes += i64::from(fresh);
        self.dirty.mark(slot.number());
        slot
    }

    /// Takes in a row from disk: clean. A row that is in memory already is newer: it stays, and the answer is `false`.
    /// `floats` are those on disk ([`RowShape::stored_floats`]), the others are zero; more floats than the shape has are left
    /// out, so the caller checks their number before.
    pub fn load(&mut self, key: u64, header: RowHeader, floats: &[f32]) -> bool {
        let (slot, fresh) = self.entry(key);
        let notes = self.shape.notes as usize;
        if fresh {
            self.arena.head_mut(slot).set_header(header);
            let own = self.floats_for(slot, header);
            let first = if header.is_counting() { own.len() - notes } else { 0 };
            for (own, loaded) in own[first..].iter_mut().zip(floats) {
                *own = *loaded;
            }
            self.census.came(header);
        }
        fresh
    }

    /// Lets go of a tombstone, also of a whole table: a tombstone on disk is as good as none. Answers whether it did. Live rows,
    /// rows not flushed yet and absent keys stay as they are.
    pub fn remove_entry(&mut self, key: u64) -> bool {
        let Some(slot) = self.find_slot(key) else { return false };
        if !self.arena.head(slot).header().is_tombstone() || !self.dirty.is_clean(slot.number()) {
            return false;
        }
        self.release(key, slot);
        self.census.tombstones -= 1;
        self.residency.departed(key);
        true
    }

    /// Number of slots ever used: what [`Table::row_at`] may be asked for.
    #[must_use]
    pub fn slots(&self) -> u32 {
        self.arena.used()
    }

    /// The row in the slot of this number, if there is one: tombstones too. For scans, in the arena's order.
    #[inline]
    #[must_use]
    pub fn row_at(&self, number: u32) -> Option<(u64, RowRef<'_>)> {
        self.key_at(number).map(|key| (key, self.row(Slot::from_number(number))))
    }

    /// The key of [`Table::row_at`].
    #[inline]
    #[must_use]
    pub fn key_at(&self, number: u32) -> Option<u64> {
        if number >= self.arena.used() {
            return None;
        }
        let head = self.arena.head(Slot::from_number(number));
        (!head.is_vacant()).then(|| head.key())
    }

    /// Slots whose rows are dirty, or owed by a running flush: the rows that the disk does not have as they are.
    #[must_use]
    pub fn unflushed(&self) -> SlotSet {
        self.dirty.both()
    }

    fn entry(&mut self, key: u64) -> (Slot, bool) {
        if let Some(slot) = self.find_slot(key) {
            return (slot, false);
        }
        let slot = self.arena.allocate(key);
        self.residency.arrived(slot);
        self.index.insert(key, slot, &self.arena);
        self.entries += 1;
        (slot, true)
    }
}
