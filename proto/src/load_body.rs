//! Rows that a restore puts into a shard, as they stand in a log entry.
//!
//! ```text
//! table u32 | dim u32 | state u32 | notes u32 | rows u32 | reserved u32 = 0
//! per row: key u64 | steps u32 | flags u32 | floats f32...
//! ```
//!
//! All little-endian. A live row (flags 0) has `dim` weights, `state` floats of optimizer state and `notes` notes; a counting record
//! (flags 2) its notes alone. There are no tombstones: nothing is removed from what is new. Keys ascend.
//!
//! Not here: the entry around it (`shard_command`), what it does (the server's `apply`).

use bytes::{BufMut, Bytes, BytesMut};

use crate::limits::DIM_MAX;

/// Flags of a record that only counts how often its id came.
pub const LOADED_COUNTING: u32 = 2;
/// Before the rows.
const HEAD_BYTES: usize = 24;
/// Before a row's floats.
const ROW_HEAD_BYTES: usize = 16;
/// Floats of a row: weights, the two moments of an optimizer at the most, and notes.
const FLOATS_MAX: u64 = 4 * DIM_MAX as u64;

/// How many floats the rows have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoadShape {
    /// Weights.
    pub dim: u32,
    /// Floats of optimizer state.
    pub state: u32,
    /// Notes.
    pub notes: u32,
}

impl LoadShape {
    /// Floats of a row with these flags; `None` for flags that no row has here.
    #[must_use]
    pub fn floats(&self, flags: u32) -> Option<usize> {
        let (dim, state, notes) = (self.dim as usize, self.state as usize, self.notes as usize);
        match flags {
            0 => Some(dim + state + notes),
            LOADED_COUNTING => Some(notes),
            _ => None,
        }
    }
}

/// Rows of one table. Checked whole: [`LoadBody::rows`] cannot fail.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadBody {
    /// The table's permanent number.
    pub table: u32,
    /// Of every row.
    pub shape: LoadShape,
    count: u32,
    rows: Bytes,
}

/// A row of a load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoadedRow<'a> {
    /// Where it lives.
    pub key: u64,
    /// How often the optimizer ran on it; of a counting record, how often its id came.
    pub steps: u32,
    /// 0, or [`LOADED_COUNTING`].
    pub flags: u32,
    /// Its floats, 4 little-endian bytes each.
    floats: &'a [u8],
}

impl LoadedRow<'_> {
    /// Its floats: of a live row weights, state, notes; of a counting record its notes.
    #[inline]
    pub fn floats(&self) -> impl ExactSizeIterator<Item = f32> + '_ {
        self.floats.as_chunks().0.iter().map(|raw| f32::from_le_bytes(*raw))
    }
}

impl LoadBody {
    /// Rows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count as usize
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// All of them, keys ascending.
    pub fn rows(&self) -> impl Iterator<Item = LoadedRow<'_>> {
        let mut rest = &self.rows[..];
        std::iter::from_fn(move || {
            let (row, behind) = split_row(rest, self.shape)?;
            rest = behind;
            Some(row)
        })
    }

    /// Appends what stands in an entry.
    pub(crate) fn encode_into(&self, bytes: &mut BytesMut) {
        bytes.reserve(HEAD_BYTES + self.rows.len());
        let LoadShape { dim, state, notes } = self.shape;
        for word in [self.table, dim, state, notes, self.count, 0] {
            bytes.put_u32_le(word);
        }
        bytes.extend_from_slice(&self.rows);
    }

    /// Reads what [`LoadBody::encode_into`] wrote.
    ///
    /// # Errors
    /// What is wrong with it.
    pub(crate) fn decode(bytes: &[u8], keep: impl Fn(&[u8]) -> Bytes) -> Result<Self, &'static str> {
        let head = bytes.get(..HEAD_BYTES).ok_or("cut short")?;
        let shape = LoadShape { dim: le_u32(head, 4), state: le_u32(head, 8), notes: le_u32(head, 12) };
        let floats = u64::from(shape.dim) + u64::from(shape.state) + u64::from(shape.notes);
        if shape.dim == 0 || floats > FLOATS_MAX {
            return Err("an invalid row shape");
        }
        if le_u32(head, 20) != 0 {
            return Err("a reserved word is set");
        }
        let (count, rows) = (le_u32(head, 16), &bytes[HEAD_BYTES..]);
        let (mut rest, mut found, mut last) = (rows, 0_u32, None);
        while !rest.is_empty() {
            let (row, behind) =
                split_row(rest, shape).ok_or("a row that is cut short, or of unknown flags")?;
            if last.is_some_and(|last| last >= row.key) {
                return Err("keys do not ascend");
            }
            (last, rest, found) = (Some(row.key), behind, found + 1);
        }
        if found != count {
            return Err("the row count does not match the header");
        }
        Ok(LoadBody { table: le_u32(head, 0), shape, count, rows: keep(rows) })
    }
}

fn split_row(bytes: &[u8], shape: LoadShape) -> Option<(LoadedRow<'_>, &[u8])> {
    let (head, rest) = bytes.split_at_checked(ROW_HEAD_BYTES)?;
    let flags = le_u32(head, 12);
    let (floats, behind) = rest.split_at_checked(shape.floats(flags)? * 4)?;
    let key = u64::from(le_u32(head, 0)) | u64::from(le_u32(head, 4)) << 32;
    Some((LoadedRow { key, steps: le_u32(head, 8), flags, floats }, behind))
}

/// Lays rows out.
#[derive(Debug)]
pub struct LoadBodyBuilder {
    table: u32,
    shape: LoadShape,
    count: u32,
    rows: BytesMut,
}

impl LoadBodyBuilder {
    /// Of rows of this table.
    #[must_use]
    pub fn new(table: u32, shape: LoadShape) -> Self {
        LoadBodyBuilder { table, shape, count: 0, rows: BytesMut::new() }
    }

    /// Bytes so far.
    #[must_use]
    pub fn bytes(&self) -> usize {
        HEAD_BYTES + self.rows.len()
    }

    /// Whether there is no row yet.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Adds a row: `(key, steps, flags)`, of a higher key than the one before. Together, `parts` are the floats of its shape.
    pub fn push(&mut self, (key, steps, flags): (u64, u32, u32), parts: &[&[f32]]) {
        self.rows.put_u64_le(key);
        self.rows.put_u32_le(steps);
        self.rows.put_u32_le(flags);
        for floats in parts {
            let start = self.rows.len();
            self.rows.resize(start + 4 * floats.len(), 0);
            for (raw, float) in self.rows[start..].as_chunks_mut().0.iter_mut().zip(*floats) {
                *raw = float.to_le_bytes();
            }
        }
        self.count += 1;
    }

    /// What there is.
    #[must_use]
    pub fn finish(self) -> LoadBody {
        let LoadBodyBuilder { table, shape, count, rows } = self;
        LoadBody { table, shape, count, rows: rows.freeze() }
    }
}

fn le_u32(bytes: &[u8], at: usize) -> u32 {
    let mut raw = [0; 4];
    raw.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(raw)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> LoadBody {
        let mut builder = LoadBodyBuilder::new(7, LoadShape { dim: 2, state: 1, notes: 1 });
        builder.push((3, 5, 0), &[&[1.0, -2.0, 0.5], &[9.0]]);
        builder.push((u64::MAX, 2, LOADED_COUNTING), &[&[4.0]]);
        builder.finish()
    }

    fn encoded(body: &LoadBody) -> Vec<u8> {
        let mut bytes = BytesMut::new();
        body.encode_into(&mut bytes);
        bytes.to_vec()
    }

    #[test]
    fn rows_come_back_as_they_went() {
        let body = LoadBody::decode(&encoded(&example()), Bytes::copy_from_slice).expect("our own bytes");
        assert_eq!(body, example());
        let rows: Vec<(u64, u32, u32, Vec<f32>)> =
            body.rows().map(|row| (row.key, row.steps, row.flags, row.floats().collect())).collect();
        assert_eq!(rows, [(3, 5, 0, vec![1.0, -2.0, 0.5, 9.0]), (u64::MAX, 2, 2, vec![4.0])]);
    }

    #[test]
    fn what_is_no_load_is_refused() {
        let good = encoded(&example());
        for (at, value, what) in [
            (16, 3, "row count"),
            (20, 1, "reserved"),
            (4, 0, "shape"),
            (7, 0xff, "shape"),
            (24 + 12, 1, "flags"),
            (24 + 7, 0xff, "ascend"),
        ] {
            let mut bad = good.clone();
            bad[at] = value;
            if what == "ascend" {
                bad[24..32].fill(0xff);
            }
            let error = LoadBody::decode(&bad, Bytes::copy_from_slice).expect_err(what);
            assert!(error.contains(what), "{error} of {what}");
        }
        for cut in 0..good.len() {
            assert!(LoadBody::decode(&good[..cut], Bytes::copy_from_slice).is_err(), "cut at {cut}");
        }
    }
}
