//! The table's side of a flush: which rows it owes, and copies of them.
//!
//! See the [module](super) for the walk and `dirty` for the two generations. Not here: the run and the store (`rocks`).

use super::RowHeader;
use super::Table;
use super::slot::Slot;

/// A row that the running flush owes. Ordered by key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DirtyRow {
    /// Its key.
    pub key: u64,
    /// Its place; stays its place for as long as the flush runs.
    pub slot: Slot,
}

/// How far [`Table::flush_keys`] has read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FlushCursor {
    next: u32,
    done: bool,
}

impl FlushCursor {
    /// Whether every row owed was named.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.done
    }
}

impl Table {
    /// Rows changed since their last copy for a flush: what the next flush will owe.
    #[must_use]
    pub fn dirty_rows(&self) -> u64 {
        self.dirty.current()
    }

    /// Rows that the running flush owes; 0 when none runs.
    #[must_use]
    pub fn flushing_rows(&self) -> u64 {
        self.dirty.flushing()
    }

    /// Marks the rows in these slots as dirty, so that the next flush writes them although they have not changed.
    pub fn mark_dirty(&mut self, slots: std::ops::Range<u32>) {
        let is_full = self.entries == u64::from(self.arena.used());
        for number in slots.start..slots.end.min(self.arena.used()) {
            if is_full || self.row_at(number).is_some() {
                self.dirty.mark(number);
            }
        }
    }

    /// Begins a flush: it owes every row that is dirty now. Answers how many. Short, whatever the size of the table. A flush
    /// begun before and never ended counts as failed.
    pub fn begin_flush(&mut self) -> u64 {
        self.dirty.begin()
    }

    /// How many dirty rows have each use count.
    #[must_use]
    pub fn dirty_by_uses(&self) -> [u64; 4] {
        let mut rows = [0; 4];
        self.dirty.each_current(|number| rows[usize::from(self.residency.uses(number))] += 1);
        rows
    }

    /// Begins a flush of only the dirty rows with fewer `uses`, so that they can leave memory. Tombstones stay dirty. The clock's hand
    /// skips dirty rows, so this ages them as that many of its turns would.
    pub fn begin_cold_flush(&mut self, uses: u8) -> u64 {
        let Table { dirty, residency, arena, census, .. } = self;
        let is_tombstone = |number| arena.head(Slot::from_number(number)).header().is_tombstone();
        dirty.begin_some(|number| {
            let own = residency.uses(number);
            residency.age(number, own.min(uses));
            own < uses && !(census.tombstones > 0 && is_tombstone(number))
        })
    }

    /// Adds some of the rows owed to `rows`, in no particular order: sort them by key when the cursor is done. Looks at no
    /// more than `slots_max` slots, so that the lock can be let go between calls.
    pub fn flush_keys(&self, cursor: &mut FlushCursor, slots_max: u32, rows: &mut Vec<DirtyRow>) {
        if cursor.done {
            return;
        }
        let next = self.dirty.flushing_from(cursor.next, slots_max, |number| {
            let slot = Slot::from_number(number);
            rows.push(DirtyRow { key: self.arena.head(slot).key(), slot });
        });
        match next {
            Some(next) => cursor.next = next,
            None => cursor.done = true,
        }
    }

    /// Calls `copy` with key, header and the floats to store of each row, whole, as it is now; whoever changes it later makes it dirty
    /// again. Rows that this flush does not owe (the table was cleared meanwhile) are passed over. The caller copies the
    /// floats, and remembers the highest version.
    pub fn flush_rows(&self, rows: &[DirtyRow], mut copy: impl FnMut(u64, RowHeader, &[f32])) {
        const AHEAD: usize = 16;
        for (position, row) in rows.iter().enumerate() {
            if let Some(ahead) = rows.get(position + AHEAD).filter(|ahead| self.owes(ahead)) {
                self.arena.prefetch(ahead.slot, self.arena.shape().floats());
            }
            if !self.owes(row) {
                continue;
            }
            if self.arena.head(row.slot).key() == row.key {
                let record = self.row(row.slot);
                copy(
                    row.key,
                    record.header(),
                    if record.header().is_counting() { record.notes() } else { record.floats() },
                );
                self.dirty.copied(row.slot.number());
            }
        }
    }

    /// Ends a flush whose rows are durable: they are clean, but for those changed after they were copied.
    pub fn commit_flush(&mut self) {
        self.flushes += 1;
        self.dirty.commit();
    }

    /// Ends a flush that failed: everything it owed is dirty.
    pub fn abort_flush(&mut self) {
        self.dirty.abort();
    }

    fn owes(&self, row: &DirtyRow) -> bool {
        row.slot.number() < self.arena.used() && self.dirty.is_flushing(row.slot.number())
    }
}
