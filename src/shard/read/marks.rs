//! What a pull tells of each of its rows beside the weights.

use bytes::{BufMut, BytesMut};
use evershard_storage::table::RowRef;

/// A byte a key: 1 when the row is one of those asked about, else 0.
#[derive(Debug)]
pub struct Marks {
    newer_than: Option<u64>,
    marks_absent: bool,
    bytes: BytesMut,
}

impl Marks {
    /// Marks rows that were ever pushed and not removed.
    #[must_use]
    pub fn exists() -> Self {
        Marks { newer_than: None, marks_absent: false, bytes: BytesMut::new() }
    }

    /// From here on, marks the rows that an entry after this log index changed. With `and_absent` it also marks those that do
    /// not exist, which may have been removed since. Index 0 marks every row.
    pub fn mark_newer_than(&mut self, index: u64, and_absent: bool) {
        (self.newer_than, self.marks_absent) = ((index > 0).then_some(index), and_absent || index == 0);
    }

    /// The marks, in the order of the keys.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The marks, in the order of the keys.
    #[must_use]
    pub fn into_bytes(self) -> BytesMut {
        self.bytes
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn truncate(&mut self, length: usize) {
        self.bytes.truncate(length);
    }

    /// Adds the mark of the next row, if there is one: a tombstone is none.
    pub(super) fn push(&mut self, row: Option<RowRef<'_>>) {
        let mark = row.map_or(self.marks_absent, |row| self.is_marked(row.header().version));
        self.bytes.put_u8(u8::from(mark));
    }

    /// Marks a row that was found later.
    pub(super) fn found(&mut self, place: usize, version: u64) {
        let mark = self.is_marked(version);
        if let Some(place) = self.bytes.get_mut(place) {
            *place = u8::from(mark);
        }
    }

    fn is_marked(&self, version: u64) -> bool {
        self.newer_than.is_none_or(|index| version > index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_marked_by_their_versions() {
        let mut marks = Marks::exists();
        marks.mark_newer_than(5, false);
        (0..3).for_each(|_| marks.push(None));
        marks.found(0, 5);
        marks.found(2, 6);
        assert_eq!(marks.bytes(), [0, 0, 1]);
        let mut changed = Marks::exists();
        changed.mark_newer_than(5, true);
        (0..3).for_each(|_| changed.push(None));
        changed.found(0, 5);
        changed.found(2, 6);
        assert_eq!(changed.bytes(), [0, 1, 1]);
        let mut exists = Marks::exists();
        exists.push(None);
        exists.found(0, 0);
        assert_eq!(exists.bytes(), [1]);
    }
}
