//! A table read whole, in pieces: each as of one index, in ascending order of keys, with nothing kept in between.
//!
//! As of an index, a row is in the store as it is, or it is unflushed and in memory (`shard::scans`). So a piece is a merge: of
//! the lowest unflushed rows, copied under the lock, and of what the store holds in the same range of keys, which its iterator,
//! opened under the same lock, shows as it was then, however long it is read. Memory wins where both have a key.
//!
//! Invariants:
//! - a piece takes bounded memory and looks at a bounded number of the store's rows: it may be short, or empty, with more to come;
//! - the lock is held for a copy of a piece, and not over I/O. A piece sorts only the unflushed rows near its keys.
//!
//! Not here: who may read (`evershard_api::service`), digests of whole replicas (`crate`).

use std::ops::{ControlFlow, RangeInclusive};

use bytes::{BufMut, Bytes, BytesMut};
use evershard_model::TableSchema;
use evershard_proto::limits::{PULL_REPLY_BYTES_MAX, USAGE_BYTES};
use evershard_storage::table::{RowHeader, RowRef, RowShape};

use super::reader::put_floats;
use super::{ReadError, Reader};
use crate::state::{Fetched, UnflushedOrder};

/// Rows of the store that a piece looks at, for each that it may have: tombstones and cleared rows do not get in.
const LOOKS_PER_ROW: usize = 16;
/// Unflushed rows are prefetched this many before they are copied.
const AHEAD: usize = 8;

/// What a scan reads of each row, besides its header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Parts {
    All,
    /// Neither the weights nor the optimizer's state.
    Notes,
}

impl Parts {
    fn shape(self, whole: RowShape) -> RowShape {
        match self {
            Parts::All => whole,
            Parts::Notes => RowShape { dim: 0, state: 0, ..whole },
        }
    }

    /// Their floats, among those that the disk has of a record.
    fn of(self, stored: &[f32], whole: RowShape) -> &[f32] {
        match self {
            Parts::All => stored,
            Parts::Notes => &stored[stored.len().saturating_sub(whole.notes as usize)..],
        }
    }
}

/// A piece of a table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TablePiece {
    /// As of this entry.
    pub index: u64,
    /// Keys, 8 little-endian bytes each, ascending.
    pub keys: BytesMut,
    /// Their weights, little-endian f32.
    pub rows: BytesMut,
    /// As in `ScanReply`.
    pub usage: BytesMut,
    /// Where to go on; `None` at the end.
    pub next_key: Option<u64>,
}

impl Reader {
    /// The live rows of a table from `from_key` on: `rows_max` of them at the most (0: as many as a reply takes). Blocks on the
    /// disk.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn scan(&self, table: u32, from_key: u64, rows_max: u32) -> Result<TablePiece, ReadError> {
        self.scan_with_usage(table, from_key, rows_max, None, Parts::All)
    }

    /// The same. Given the table's `step`, the piece has the usage of its rows.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn scan_with_usage(
        &self,
        table: u32,
        from_key: u64,
        rows_max: u32,
        step: Option<u64>,
        parts: Parts,
    ) -> Result<TablePiece, ReadError> {
        let schema = self.check(table, &[])?;
        let dim = if parts == Parts::All { schema.dim() as usize } else { 0 };
        let row_bytes = 8 + dim * 4 + step.map_or(0, |_| USAGE_BYTES);
        let fits = (PULL_REPLY_BYTES_MAX / row_bytes).max(1);
        let rows_max = if rows_max == 0 { fits } else { fits.min(rows_max as usize) };
        let mut piece = TablePiece::default();
        let take = |key, row: RowRef<'_>| {
            if !row.is_live() {
                return false;
            }
            piece.keys.put_u64_le(key);
            put_floats(row.weights(), &mut piece.rows);
            if let Some(step) = step {
                let notes = schema.rules().read(row.notes());
                piece.usage.put_u32_le(row.header().steps);
                piece.usage.put_u32_le(schema.rules().decayed(notes.frequency, notes.clock, step));
                piece.usage.put_u64_le(notes.clock);
            }
            true
        };
        (piece.index, piece.next_key) = self.records(&schema, from_key..=u64::MAX, rows_max, parts, take)?;
        if schema.precision().is_half() && parts == Parts::All {
            piece.rows = Bytes::from(schema.precision().widen_rows(&piece.rows, dim)).into();
        }
        Ok(piece)
    }

    /// Shows `take` the rows and counting records with these keys that have not expired, until it has accepted `rows_max`.
    /// Returns the index that they are of, and the key to continue from. Blocks on the disk.
    pub(super) fn records(
        &self,
        schema: &TableSchema,
        keys: RangeInclusive<u64>,
        rows_max: usize,
        parts: Parts,
        mut take: impl FnMut(u64, RowRef<'_>) -> bool,
    ) -> Result<(u64, Option<u64>), ReadError> {
        let (number, shape) = (schema.number(), schema.shape());
        let mut order = UnflushedOrder::take(&self.rows, number);
        let set = self.rows.read();
        let table = self.ready_table(&set, number)?;
        let (index, floor) = (self.rows.applied(), set.floor(number));
        order.catch_up(&set, self.rows.scope().range, number, table);
        let from_key = *keys.start();
        let beyond = keys.end().checked_add(1).filter(|key| self.rows.scope().range.contains(*key));
        let mut later = order.range(table, keys);
        let (keys, slots): (Vec<u64>, Vec<u32>) = later.by_ref().take(rows_max).unzip();
        let end = later.next().map(|(key, _)| key).or(beyond);
        drop(later);
        let mut unflushed = Fetched::default();
        for (position, slot) in slots.iter().enumerate() {
            if let Some(ahead) = slots.get(position + AHEAD) {
                match parts {
                    Parts::All => table.prefetch_at(*ahead),
                    Parts::Notes => table.prefetch_start_at(*ahead, 0),
                }
            }
            if let Some((_, row)) = table.row_at(*slot) {
                unflushed.push(position, row.header(), parts.of(row.stored(), shape));
            }
        }
        let expired_below = table.expired_below;
        let take = |key, row: RowRef<'_>| {
            !row.is_tombstone() && !schema.rules().is_expired(row.notes(), expired_below) && take(key, row)
        };
        let looks_left = rows_max.saturating_mul(LOOKS_PER_ROW);
        let mut merge = Merge {
            keys,
            unflushed,
            merged: 0,
            shape: parts.shape(shape),
            take,
            rows_left: rows_max,
            looks_left,
            next_key: end,
        };
        let mut misfit = None;
        let scanned = self.rows.store().scan_table(
            (number, from_key),
            // The iterator shows what is there now.
            move || drop(set),
            |key, header, floats| {
                if header.version >= floor
                    && !header.is_tombstone()
                    && floats.len() != shape.stored_floats(header)
                {
                    misfit = Some((key, floats.len()));
                    return ControlFlow::Break(());
                }
                merge.store_row(key, header, floor, parts.of(floats, shape))
            },
        );
        let scanned = scanned.map_err(|source| self.rows.store_error(source)).and(match misfit {
            Some((key, found)) => Err(self.rows.misfit(number, key, found, shape)),
            None => Ok(()),
        });
        scanned.map_err(|error| {
            self.rows.report(&error);
            ReadError::Disk { table: number, reason: error.to_string() }
        })?;
        let next_key = merge.finish();
        if next_key.is_some() {
            order.keep(&self.rows, number);
        }
        Ok((index, next_key))
    }

    /// Live rows of a table, and the index that they are counted at; `None` while they are not counted yet.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn size(&self, table: u32) -> Result<Option<(u64, u64)>, ReadError> {
        self.check(table, &[])?;
        let set = self.rows.read();
        Ok(set.live_rows(table).map(|rows| (rows, self.rows.applied())))
    }
}

/// A piece in the making.
struct Merge<F> {
    /// Of the unflushed records with the lowest keys, ascending.
    keys: Vec<u64>,
    unflushed: Fetched,
    /// How many of them are dealt with.
    merged: usize,
    shape: RowShape,
    take: F,
    rows_left: usize,
    looks_left: usize,
    /// The piece ends before this key. At first it is that of the next unflushed record.
    next_key: Option<u64>,
}

impl<F: FnMut(u64, RowRef<'_>) -> bool> Merge<F> {
    /// The next row of the store.
    fn store_row(&mut self, key: u64, header: RowHeader, floor: u64, floats: &[f32]) -> ControlFlow<()> {
        self.unflushed_while(|unflushed| unflushed < key);
        if self.has_ended(key) {
            return ControlFlow::Break(());
        }
        if self.keys.get(self.merged) == Some(&key) {
            // Its turn comes with the next key.
            return ControlFlow::Continue(());
        }
        self.looks_left -= 1;
        if header.version >= floor {
            self.rows_left -= usize::from((self.take)(key, RowRef::from_parts(header, floats, self.shape)));
        }
        ControlFlow::Continue(())
    }

    /// Whether a record with this key belongs to a later piece.
    fn has_ended(&mut self, key: u64) -> bool {
        if self.rows_left == 0 || self.looks_left == 0 {
            self.next_key = Some(self.next_key.map_or(key, |next| next.min(key)));
        }
        self.next_key.is_some_and(|next| key >= next)
    }

    fn unflushed_while(&mut self, is_due: impl Fn(u64) -> bool) {
        while let Some(key) = self.keys.get(self.merged).copied().filter(|key| is_due(*key))
            && !self.has_ended(key)
        {
            let (_, header, floats) = self.unflushed.get(self.merged);
            self.rows_left -= usize::from((self.take)(key, RowRef::from_parts(header, floats, self.shape)));
            self.merged += 1;
        }
    }

    /// The key to continue from.
    fn finish(mut self) -> Option<u64> {
        self.unflushed_while(|_| true);
        self.next_key
    }
}
