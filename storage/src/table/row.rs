//! A row in a table: its header in memory, a view to read and a view to change. `evershard_row` describes the record.
//!
//! Not here: where rows live (`arena`), how they are found (`index`), what the floats mean (the server's optimizers).

use evershard_row::{RowHeader, RowShape};

/// A row's fixed part as it lies in memory: 20 bytes, aligned to 4 as the floats behind it are, so that no row is padded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub(super) struct RowHead {
    key: [u32; 2],
    /// The version below, the flags in the highest byte.
    marks: [u32; 2],
    steps: u32,
}

impl RowHead {
    /// The flag of a slot without a row; never seen outside, never written to disk.
    const VACANT: u32 = 0x80;
    const FLAGS_SHIFT: u32 = 56;

    pub(super) fn new(key: u64) -> Self {
        Self { key: halves(key), ..Self::default() }
    }

    /// Of a slot without a row.
    pub(super) fn vacant() -> Self {
        Self { marks: halves(u64::from(Self::VACANT) << Self::FLAGS_SHIFT), ..Self::default() }
    }

    #[inline]
    pub(super) fn key(&self) -> u64 {
        whole(self.key)
    }

    #[inline]
    pub(super) fn is_vacant(&self) -> bool {
        self.marks[1] >> (Self::FLAGS_SHIFT - 32) & Self::VACANT != 0
    }

    #[inline]
    pub(super) fn header(&self) -> RowHeader {
        let marks = whole(self.marks);
        // Fits: a byte is left.
        let flags = (marks >> Self::FLAGS_SHIFT) as u32;
        RowHeader { version: marks & RowHeader::VERSION_MAX, steps: self.steps, flags }
    }

    /// What of a header does not fit is cut off: versions and flags are checked where they come from.
    #[inline]
    pub(super) fn set_header(&mut self, header: RowHeader) {
        debug_assert!(header.version <= RowHeader::VERSION_MAX && header.flags <= RowHeader::FLAGS_MAX);
        let flags = u64::from(header.flags & RowHeader::FLAGS_MAX);
        self.marks = halves(header.version & RowHeader::VERSION_MAX | flags << Self::FLAGS_SHIFT);
        self.steps = header.steps;
    }
}

#[inline]
fn halves(word: u64) -> [u32; 2] {
    // The low half, then the high one.
    [word as u32, (word >> 32) as u32]
}

#[inline]
fn whole([low, high]: [u32; 2]) -> u64 {
    u64::from(low) | u64::from(high) << 32
}

/// A row, to read.
#[derive(Debug, Clone, Copy)]
pub struct RowRef<'table> {
    pub(super) header: RowHeader,
    pub(super) floats: &'table [f32],
    pub(super) dim: usize,
    /// Of `floats`.
    pub(super) notes_at: usize,
}

impl<'table> RowRef<'table> {
    /// A row that is not in a table, such as one read from disk: `floats` are [`RowShape::stored_floats`].
    #[must_use]
    pub fn from_parts(header: RowHeader, floats: &'table [f32], shape: RowShape) -> Self {
        let notes_at = if header.is_live() { shape.notes_at() } else { 0 }.min(floats.len());
        RowRef { header, floats, dim: (shape.dim as usize).min(notes_at), notes_at }
    }

    /// Version, steps, flags.
    #[inline]
    #[must_use]
    pub fn header(&self) -> RowHeader {
        self.header
    }

    /// The weights.
    #[inline]
    #[must_use]
    pub fn weights(&self) -> &'table [f32] {
        &self.floats[..self.dim]
    }

    /// The optimizer's slots.
    #[inline]
    #[must_use]
    pub fn state(&self) -> &'table [f32] {
        &self.floats[self.dim..self.notes_at]
    }

    /// Weights, then slots; of a counting record there are none.
    #[inline]
    #[must_use]
    pub fn values(&self) -> &'table [f32] {
        if self.header.is_counting() { &[] } else { &self.floats[..self.notes_at] }
    }

    /// Words about its use, each the bits of a float.
    #[inline]
    #[must_use]
    pub fn notes(&self) -> &'table [f32] {
        &self.floats[self.notes_at..]
    }

    /// Weights, slots, notes, as they lie there.
    #[inline]
    #[must_use]
    pub fn floats(&self) -> &'table [f32] {
        self.floats
    }

    /// The floats that the disk has of it: see [`RowShape::stored_floats`].
    #[inline]
    #[must_use]
    pub fn stored(&self) -> &'table [f32] {
        if self.header.is_tombstone() {
            &[]
        } else if self.header.is_counting() {
            self.notes()
        } else {
            self.floats
        }
    }

    /// Whether the row was removed.
    #[inline]
    #[must_use]
    pub fn is_tombstone(&self) -> bool {
        self.header.is_tombstone()
    }

    /// Whether there is a row: neither removed nor only counting.
    #[inline]
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.header.is_live()
    }
}

/// A row, to change. The row is dirty from the moment this view was taken; when the view ends, the table's counts of
/// tombstones and counting records follow the flags.
#[derive(Debug)]
pub struct RowMut<'table> {
    /// Written back when the view ends.
    pub(super) header: RowHeader,
    pub(super) head: &'table mut RowHead,
    pub(super) floats: &'table mut [f32],
    pub(super) dim: usize,
    pub(super) notes_at: usize,
    pub(super) before: RowHeader,
    pub(super) census: &'table mut Census,
}

/// What kinds of records a table has in memory.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Census {
    /// Records of removed rows.
    pub(super) tombstones: u64,
    /// Records that only count.
    pub(super) counting: u64,
    /// Rows made, less rows removed, since the table was opened: those that came from the disk do not count.
    pub(super) live_changes: i64,
}

impl Census {
    /// A record came to memory.
    #[inline]
    pub(super) fn came(&mut self, header: RowHeader) {
        self.tombstones += u64::from(header.is_tombstone());
        self.counting += u64::from(header.is_counting());
    }

    /// A record left memory.
    #[inline]
    pub(super) fn left(&mut self, header: RowHeader) {
        self.tombstones -= u64::from(header.is_tombstone());
        self.counting -= u64::from(header.is_counting());
    }

    #[inline]
    pub(super) fn changed(&mut self, before: RowHeader, after: RowHeader) {
        if before.flags != after.flags {
            self.left(before);
            self.came(after);
            self.live_changes += i64::from(after.is_live()) - i64::from(before.is_live());
        }
    }
}

impl RowMut<'_> {
    /// Version, steps, flags.
    #[inline]
    #[must_use]
    pub fn header(&self) -> RowHeader {
        self.header
    }

    /// Version, steps, flags, to change.
    #[inline]
    pub fn header_mut(&mut self) -> &mut RowHeader {
        &mut self.header
    }

    /// The weights, to change.
    #[inline]
    pub fn weights_mut(&mut self) -> &mut [f32] {
        &mut self.floats[..self.dim]
    }

    /// The optimizer's slots, to change.
    #[inline]
    pub fn state_mut(&mut self) -> &mut [f32] {
        &mut self.floats[self.dim..self.notes_at]
    }

    /// Words about its use, to change: each the bits of a float.
    #[inline]
    pub fn notes_mut(&mut self) -> &mut [f32] {
        &mut self.floats[self.notes_at..]
    }

    /// Weights and slots, to change together.
    #[inline]
    pub fn split_mut(&mut self) -> (&mut RowHeader, &mut [f32], &mut [f32]) {
        let (weights, state) = self.floats[..self.notes_at].split_at_mut(self.dim);
        (&mut self.header, weights, state)
    }

    /// Weights, slots, notes, to change.
    #[inline]
    pub fn floats_mut(&mut self) -> &mut [f32] {
        self.floats
    }
}

impl Drop for RowMut<'_> {
    #[inline]
    fn drop(&mut self) {
        self.head.set_header(self.header);
        self.census.changed(self.before, self.header);
    }
}
