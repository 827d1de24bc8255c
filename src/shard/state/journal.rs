//! Which rows changed since a checkpoint's cut, so that the next checkpoint reads only those.
//!
//! A manifest has the row count and digest of every table. The journal keeps both for the rows that did not change: a
//! scan counts them once, and a row is subtracted at its first change. It is local to a replica and not stored. Without
//! one, a checkpoint scans the whole store.

use std::collections::BTreeMap;

use evershard_storage::table::RowRef;

use super::digest::{AddRow, Digest};

/// A lookup costs about as much as scanning this many rows, so a journal with more keys saves nothing.
const ROWS_PER_KEY: u64 = 8;
/// This many keys are kept however small the shard is.
const KEYS_MIN: u64 = if cfg!(test) { 24 } else { 1 << 14 };

/// The live rows and the digest of a set of records. The arithmetic wraps, so sets can be subtracted in any order.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Tally {
    pub(crate) rows: u64,
    pub(crate) digest: Digest,
}

impl Tally {
    /// A tombstone counts as nothing.
    pub(super) fn of(table: u32, key: u64, row: &RowRef<'_>) -> Self {
        let mut digest = Digest::default();
        if !row.is_tombstone() {
            digest.add_row(table, key, row);
        }
        Tally { rows: row.is_live().into(), digest }
    }

    pub(super) fn add(&mut self, other: Tally) {
        *self = Tally { rows: self.rows.wrapping_add(other.rows), digest: self.digest.merge(other.digest) };
    }

    fn subtract(&mut self, other: Tally) {
        let digest = Digest::from_u128(other.digest.to_u128().wrapping_neg());
        self.add(Tally { rows: other.rows.wrapping_neg(), digest });
    }
}

/// One table's part of a journal.
#[derive(Debug, Default)]
pub(super) struct Changed {
    /// In no order. A row that was removed and made again can be here twice.
    pub(super) keys: Vec<u64>,
    pub(super) unchanged: Tally,
    /// The table was cleared or dropped, so the scan's count is void.
    is_cleared: bool,
}

/// See the [module](self).
#[derive(Debug)]
pub(super) struct Journal {
    /// Rows of higher versions count as changed.
    pub(super) since: u64,
    pub(super) tables: BTreeMap<u32, Changed>,
    keys: u64,
    keys_max: u64,
}

impl Journal {
    pub(super) fn new(since: u64, keys_max: u64) -> Self {
        Journal { since, tables: BTreeMap::new(), keys: 0, keys_max }
    }

    /// Records a row that is about to change. `old` is `None` for a new one.
    #[inline]
    pub(super) fn before_change(&mut self, number: u32, key: u64, old: Option<&RowRef<'_>>) {
        if old.is_none_or(|row| row.header().version <= self.since) {
            self.list(number, key, old);
        }
    }

    /// Lists a key, and takes its row out of the unchanged ones.
    pub(super) fn list(&mut self, number: u32, key: u64, row: Option<&RowRef<'_>>) {
        if self.is_full() {
            return;
        }
        let table = self.tables.entry(number).or_default();
        table.keys.push(key);
        self.keys += 1;
        if let Some(row) = row {
            table.unchanged.subtract(Tally::of(number, key, row));
        }
    }

    pub(super) fn clear_table(&mut self, number: u32) {
        let old = self.tables.insert(number, Changed { is_cleared: true, ..Changed::default() });
        if !self.is_full() {
            self.keys -= old.map_or(0, |old| old.keys.len() as u64);
        }
    }

    /// Adds the result of the first scan: all rows by table, and those of them that had changed already.
    pub(super) fn complete(&mut self, all: impl Iterator<Item = (u32, Tally)>, mut earlier: Journal) {
        let mut rows = 0;
        for (number, tally) in all {
            let table = self.tables.entry(number).or_default();
            let changed = earlier.tables.remove(&number).unwrap_or_default();
            if !table.is_cleared {
                table.unchanged.add(tally);
                table.unchanged.add(changed.unchanged);
                table.keys.extend(changed.keys);
                rows += tally.rows;
            }
        }
        self.keys += earlier.keys;
        self.keys_max = self.keys_max.min(KEYS_MIN.max(rows / ROWS_PER_KEY));
    }

    /// A full journal has missed changes.
    pub(super) fn is_full(&self) -> bool {
        self.keys > self.keys_max
    }

    pub(super) fn bytes(&self) -> u64 {
        self.keys * size_of::<u64>() as u64
    }
}
