//! Sorts the rows of a table by the keys that their ids have in another table.
//!
//! Keys are hashes, so ranges of equal width get equally many rows. One pass deals the rows out to such parts, and each part is
//! then sorted in memory. A part that is too large for that is dealt out again.
//!
//! ```text
//! a record, in 32-bit words:  key (2) | steps | flags | number of floats | floats
//! ```

use evershard_proto::key::{id_of, key_of};

use super::DiffError;
use super::scratch::Scratch;
use crate::reader::{Batch, BatchRow, TableRows};
use crate::run::RowHead;

const HEAD_WORDS: usize = 5;
const PIECE_BYTES: usize = 64 << 10;

/// What bounds the memory and the open files.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    /// The size to aim at, which fits into a processor's cache.
    pub(super) part_bytes: u64,
    pub(super) part_bytes_max: u64,
    /// Of one pass. A power of two.
    pub(super) parts_max: u64,
    /// The buffers of all parts of one pass.
    pub(super) buffer_bytes: usize,
}

impl Limits {
    pub(super) const DEFAULT: Limits =
        Limits { part_bytes: 1 << 20, part_bytes_max: 32 << 20, parts_max: 128, buffer_bytes: 8 << 20 };
}

/// The records of a range of keys, in no order.
struct Part {
    records: Scratch,
    lowest: u64,
    highest: u64,
}

/// One pass.
struct Dealer {
    lowest: u64,
    shift: u32,
    parts: Vec<Part>,
}

impl Dealer {
    /// For about this many bytes of records, whose keys are in this range.
    fn new(lowest: u64, highest: u64, bytes: u64, limits: Limits) -> Self {
        let count = bytes.div_ceil(limits.part_bytes).clamp(2, limits.parts_max).next_power_of_two();
        let shift = (u64::BITS - (highest - lowest).leading_zeros()).saturating_sub(count.ilog2());
        let buffer_bytes = limits.buffer_bytes / count as usize;
        let part = |_| Part { records: Scratch::new(buffer_bytes), lowest: u64::MAX, highest: 0 };
        Dealer { lowest, shift, parts: (0..count).map(part).collect() }
    }

    /// `floats` are the values and the notes.
    fn deal(&mut self, key: u64, head: RowHead, floats: [&[f32]; 2]) -> Result<(), DiffError> {
        let part = &mut self.parts[((key - self.lowest) >> self.shift) as usize];
        part.lowest = part.lowest.min(key);
        part.highest = part.highest.max(key);
        let count = floats[0].len() + floats[1].len();
        let end = part.records.end(4 * (HEAD_WORDS + count))?;
        let words = [key as u32, (key >> 32) as u32, head.steps, head.flags, count as u32];
        end.extend_from_slice(words.map(u32::to_le_bytes).as_flattened());
        for floats in floats {
            end.extend(floats.iter().flat_map(|float| float.to_le_bytes()));
        }
        Ok(())
    }

    /// Adds the parts to a stack, with the lowest keys on top.
    fn finish(self, stack: &mut Vec<Part>) -> Result<(), DiffError> {
        for mut part in self.parts.into_iter().rev().filter(|part| part.records.len() > 0) {
            part.records.finish()?;
            stack.push(part);
        }
        Ok(())
    }
}

/// The key, head and floats of the record at the start of `words`, if all of it is there.
fn record(words: &[f32]) -> Option<(u64, RowHead, &[f32])> {
    let (head, rest) = words.split_first_chunk::<HEAD_WORDS>()?;
    let key = u64::from(head[0].to_bits()) | u64::from(head[1].to_bits()) << 32;
    let floats = rest.get(..head[4].to_bits() as usize)?;
    Some((key, RowHead { version: 0, steps: head[2].to_bits(), flags: head[3].to_bits() }, floats))
}

/// A table's rows under their new keys, one sorted part at a time.
pub(super) struct Reordered {
    limits: Limits,
    waiting: Vec<Part>,
    /// Of a live row: how many floats are weights, and how many are weights or optimizer state.
    widths: (usize, usize),
    words: Vec<f32>,
    /// The key and the start of each record in `words`.
    order: Vec<(u64, usize)>,
    piece: Vec<u8>,
}

impl Reordered {
    /// Reads about `bytes` of rows. `numbers` are those of their table, and of the table whose keys they get.
    pub(super) async fn read(
        mut rows: TableRows,
        numbers: [u32; 2],
        bytes: u64,
        limits: Limits,
        progress: &mut dyn FnMut(),
    ) -> Result<Self, DiffError> {
        let mut sorted = Reordered {
            limits,
            waiting: Vec::new(),
            widths: (0, 0),
            words: Vec::new(),
            order: Vec::new(),
            piece: vec![0; PIECE_BYTES],
        };
        let mut dealer = Dealer::new(0, u64::MAX, bytes, limits);
        let mut batch = Batch::default();
        while rows.next_batch(&mut batch).await? {
            sorted.deal(&batch, numbers, &mut dealer)?;
            progress();
        }
        dealer.finish(&mut sorted.waiting)?;
        Ok(sorted)
    }

    fn deal(&mut self, batch: &Batch, [from, to]: [u32; 2], dealer: &mut Dealer) -> Result<(), DiffError> {
        for row in batch.rows() {
            if row.head.is_live() {
                self.widths = (row.weights, row.values.len());
            }
            dealer.deal(key_of(to, id_of(from, row.key)), row.head, [row.values, row.notes])?;
        }
        Ok(())
    }

    /// Loads the next part. False after the last.
    pub(super) fn advance(&mut self) -> Result<bool, DiffError> {
        self.order.clear();
        while let Some(part) = self.waiting.pop() {
            self.words.clear();
            if part.records.len() > self.limits.part_bytes_max && part.lowest < part.highest {
                self.divide(&part)?;
                continue;
            }
            for offset in (0..part.records.len()).step_by(PIECE_BYTES) {
                self.load_piece(&part, offset)?;
            }
            let mut start = 0;
            while let Some((key, _, floats)) = record(&self.words[start..]) {
                self.order.push((key, start));
                start += HEAD_WORDS + floats.len();
            }
            self.order.sort_unstable_by_key(|(key, _)| *key);
            return Ok(true);
        }
        Ok(false)
    }

    fn divide(&mut self, part: &Part) -> Result<(), DiffError> {
        let mut dealer = Dealer::new(part.lowest, part.highest, part.records.len(), self.limits);
        for offset in (0..part.records.len()).step_by(PIECE_BYTES) {
            self.load_piece(part, offset)?;
            let mut start = 0;
            while let Some((key, head, floats)) = record(&self.words[start..]) {
                dealer.deal(key, head, [floats, &[]])?;
                start += HEAD_WORDS + floats.len();
            }
            self.words.drain(..start);
        }
        dealer.finish(&mut self.waiting)
    }

    fn load_piece(&mut self, part: &Part, offset: u64) -> Result<(), DiffError> {
        let piece = &mut self.piece[..(part.records.len() - offset).min(PIECE_BYTES as u64) as usize];
        part.records.read(offset, piece)?;
        self.words.extend(piece.as_chunks().0.iter().map(|word| f32::from_le_bytes(*word)));
        Ok(())
    }

    /// A row of the part that is loaded.
    pub(super) fn row(&self, at: usize) -> Option<BatchRow<'_>> {
        let (key, head, floats) = record(&self.words[self.order.get(at)?.1..])?;
        let (weights, values) = if head.is_live() { self.widths } else { (0, 0) };
        let (values, notes) = floats.split_at_checked(values)?;
        Some(BatchRow { key, head, values, notes, weights })
    }
}
