//! Scans one table of a shard for a top-k search, in time slices.
//!
//! A table that is fully in memory is read by slot. Any other is read by key from the store, except for its unflushed
//! rows, which are pulled. Every row that exists throughout is ranked, with a value that it had during the scan. The lock
//! is held for one block of rows at a time, or while keys are copied.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use evershard_model::TableSchema;
use evershard_proto::key::id_of;
use evershard_proto::limits::PULL_REPLY_BYTES_MAX;
use evershard_proto::precision::Precision;
use evershard_proto::v1::{TopKQuery, TopKReply};
use evershard_storage::table::RowHeader;

use super::ranking::Ranking;
use super::{Marks, ReadError, Reader};

const MEMORY_SLICE: Duration = Duration::from_millis(20);
/// Longer, because each begins by listing the unflushed keys.
const STORE_SLICE: Duration = Duration::from_millis(250);
/// Weights are prefetched this many slots ahead. The processor does not, because the optimizer's state lies between them.
const AHEAD: u32 = 12;

enum Position {
    /// The next slot, and what must stay the same for slots to keep their rows.
    Slot(u32, Option<(u64, u32)>),
    Key(u64),
    End,
}

pub struct Search {
    reader: Reader,
    schema: Arc<TableSchema>,
    position: Position,
    block: Block,
}

/// Rows on their way to the ranking.
struct Block {
    ranking: Ranking,
    table: u32,
    dim: usize,
    /// A 16-bit row as f32.
    widened: Vec<f32>,
}

impl Block {
    #[inline]
    fn push(&mut self, key: u64, precision: Precision, words: &[f32]) {
        let row = if precision.is_half() {
            precision.widen(words, &mut self.widened);
            &self.widened
        } else {
            words
        };
        self.ranking.add(id_of(self.table, key), row);
    }

    fn rank(&mut self) {
        self.ranking.settle();
        // No row lock is held here. The threads of a push would otherwise each wait for the end of this thread's time
        // slice, even if it had a low priority. Yielding at a low priority starves the scan on a busy host.
        std::thread::yield_now();
    }
}

impl Search {
    /// `query` has been checked against the schema.
    pub fn new(reader: Reader, schema: Arc<TableSchema>, query: &TopKQuery) -> Self {
        let (table, dim) = (schema.number(), schema.dim() as usize);
        let block = Block { ranking: Ranking::new(query, dim), table, dim, widened: vec![0.0; dim] };
        Search { reader, schema, position: Position::Slot(0, None), block }
    }

    /// Runs one slice. Blocks on the disk.
    pub fn advance(mut self) -> Result<ControlFlow<TopKReply, Self>, ReadError> {
        let started = Instant::now();
        while started.elapsed() < MEMORY_SLICE {
            self.position = match self.position {
                Position::Slot(first, epoch) => self.read_slots(first, epoch)?,
                Position::Key(first) => self.read_keys(first)?,
                Position::End => return Ok(ControlFlow::Break(self.block.ranking.finish())),
            };
            self.block.rank();
        }
        Ok(ControlFlow::Continue(self))
    }

    fn read_slots(&mut self, first: u32, epoch: Option<(u64, u32)>) -> Result<Position, ReadError> {
        let set = self.reader.rows.read();
        let table = self.reader.ready_table(&set, self.block.table)?;
        let now = table.resident_epoch().map(|epoch| (set.generation(), epoch));
        if now.is_none() || (first > 0 && now != epoch) {
            return Ok(Position::Key(0));
        }
        let end = first.saturating_add(self.block.ranking.block_rows() as u32);
        let weights = self.schema.shape().dim as usize;
        for slot in first..end {
            table.prefetch_start_at(slot.saturating_add(AHEAD), weights);
            let Some((key, row)) = table.row_at(slot) else { continue };
            if row.is_live() && !self.schema.rules().is_expired(row.notes(), table.expired_below) {
                self.block.push(key, self.schema.precision(), row.weights());
            }
        }
        Ok(if end < table.slots() { Position::Slot(end, now) } else { Position::End })
    }

    fn read_keys(&mut self, first: u64) -> Result<Position, ReadError> {
        let (rows, block, shape) = (&self.reader.rows, &mut self.block, self.schema.shape());
        let (set, number) = (rows.read(), block.table);
        let (table, floor) = (self.reader.ready_table(&set, number)?, set.floor(number));
        let expired_below = table.expired_below;
        let slots = table.unflushed().take_some(0, usize::MAX).0;
        let keys = slots.iter().filter_map(|slot| table.key_at(*slot));
        let mut unflushed: Vec<u64> = keys.filter(|key| *key >= first).collect();
        let (started, mut seen, mut next, mut misfit) = (Instant::now(), 0, None, None);
        let found = |key: u64, header: RowHeader, floats: &[f32]| {
            if seen == 0 {
                // The lock is free by now.
                unflushed.sort_unstable();
            } else if seen % block.ranking.block_rows() == 0 {
                block.rank();
                if started.elapsed() > STORE_SLICE {
                    next = Some(key);
                    return ControlFlow::Break(());
                }
            }
            seen += 1;
            if header.is_live() && header.version >= floor && unflushed.binary_search(&key).is_err() {
                if floats.len() != shape.stored_floats(header) {
                    misfit = Some(rows.misfit(number, key, floats.len(), shape));
                    return ControlFlow::Break(());
                }
                if !self.schema.rules().is_expired(&floats[shape.notes_at()..], expired_below) {
                    block.push(key, self.schema.precision(), &floats[..shape.dim as usize]);
                }
            }
            ControlFlow::Continue(())
        };
        let scanned = rows.store().scan_table((number, first), move || drop(set), found);
        if let Some(error) = scanned.err().map(|source| rows.store_error(source)).or(misfit) {
            rows.report(&error);
            return Err(ReadError::Disk { table: number, reason: error.to_string() });
        }
        unflushed.retain(|key| next.is_none_or(|next| *key < next));
        self.pull(&unflushed)?;
        Ok(next.map_or(Position::End, Position::Key))
    }

    fn pull(&mut self, keys: &[u64]) -> Result<(), ReadError> {
        let block = &mut self.block;
        for keys in keys.chunks(block.ranking.block_rows().min(PULL_REPLY_BYTES_MAX / 4 / block.dim)) {
            block.rank();
            let wanted: Vec<u8> = keys.iter().flat_map(|key| key.to_le_bytes()).collect();
            let (mut exists, mut raw) = (Marks::exists(), BytesMut::new());
            self.reader.pull(block.table, &wanted, Some(&mut exists), &mut raw)?;
            let rows: Vec<f32> = raw.as_chunks().0.iter().map(|raw| f32::from_le_bytes(*raw)).collect();
            for ((key, row), exists) in keys.iter().zip(rows.chunks(block.dim)).zip(exists.bytes()) {
                if *exists != 0 {
                    block.push(*key, Precision::F32, row);
                }
            }
        }
        Ok(())
    }
}
