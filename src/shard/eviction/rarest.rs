//! Chooses the records above `max_rows` in one scan, with bounded memory.
//!
//! A heap keeps the lowest ranks, which is exact but limited. For a larger excess, a sample gives a *threshold* a little below the
//! true cut-off. Records under it are evicted during the scan, and the heap continues from there.
//!
//! ```text
//! rank:  lowest |---- evicted during the scan ----|-- heap --|-- next scan --|-------- kept --------| highest
//!                                             threshold                   cut-off
//! ```

use std::collections::BinaryHeap;
use std::ops::RangeInclusive;

use evershard_model::{KeyRange, RowNotes};
use evershard_process::failpoints::scaled;
use evershard_proto::shard_command::EvictedRow;

/// The records that a sample aims at.
const SAMPLE_RECORDS: u64 = if cfg!(test) { 4096 } else { 1 << 16 };
/// An interrupted scan leaves the low keys with fewer rare rows than the high ones, so a sample has many parts.
const WINDOWS: u64 = 64;
/// The threshold's distance from the estimated cut-off, in standard deviations.
const MARGIN: f64 = 4.0;

/// The records that the heap holds.
pub(super) fn heap_max() -> u64 {
    scaled("eviction::heap_max", if cfg!(test) { 8 } else { 1 << 16 })
}

/// The rarest record is the lowest, and of those the oldest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank([u32; 3], u64, u64);

impl Rank {
    pub(super) fn new(frequency: u32, notes: &RowNotes, row: EvictedRow) -> Self {
        // The key's high bits decide whether it is sampled, so its low bits break ties.
        Rank([frequency, notes.seconds, notes.moment], row.version, row.key.swap_bytes())
    }

    fn row(self) -> EvictedRow {
        EvictedRow { key: self.2.swap_bytes(), version: self.1 }
    }
}

/// Evenly spaced ranges of a shard's keys. Keys are hashed, so their records are a random sample.
#[derive(Debug, Clone, Copy)]
pub(super) struct Windows {
    start: u64,
    stride: u64,
    width: u64,
}

impl Windows {
    /// For a table with about this many records.
    pub(super) fn new(range: KeyRange, records: u64) -> Self {
        let stride = ((range.end - range.start) / WINDOWS).max(1);
        let width = u128::from(stride) * u128::from(SAMPLE_RECORDS) / u128::from(records.max(SAMPLE_RECORDS));
        Windows { start: range.start, stride, width: (width as u64).max(1) }
    }

    pub(super) fn contains(&self, key: u64) -> bool {
        (key - self.start) % self.stride < self.width
    }

    pub(super) fn ranges(self) -> impl Iterator<Item = RangeInclusive<u64>> {
        let firsts = (0..WINDOWS).filter_map(move |at| self.start.checked_add(at * self.stride));
        firsts.map(move |first| first..=first + (self.width - 1))
    }

    /// Their part of the keys.
    pub(super) fn fraction(&self) -> f64 {
        self.width as f64 / self.stride as f64
    }
}

/// The lowest ranks of one kind of record.
#[derive(Debug)]
pub(super) struct Rarest {
    /// Records that may be; 0: any number.
    pub(super) cap: u64,
    /// Those seen so far, and not evicted.
    pub(super) seen: u64,
    pub(super) threshold: Option<Rank>,
    below: Vec<Rank>,
    heap: BinaryHeap<Rank>,
    heap_max: usize,
}

impl Rarest {
    pub(super) fn new(cap: u64, is_sample: bool) -> Self {
        let heap_max = if is_sample { 2 * SAMPLE_RECORDS } else { heap_max() } as usize;
        Rarest { cap, seen: 0, threshold: None, below: Vec::new(), heap: BinaryHeap::new(), heap_max }
    }

    pub(super) fn add(&mut self, rank: Rank) {
        if self.cap == 0 {
            return;
        }
        self.seen += 1;
        if self.threshold.is_some_and(|threshold| rank <= threshold) {
            self.below.push(rank);
        } else if self.heap.len() < self.heap_max {
            self.heap.push(rank);
        } else if let Some(mut highest) = self.heap.peek_mut().filter(|highest| rank < **highest) {
            *highest = rank;
        }
    }

    /// The number of records that [`Self::take`] has ready.
    pub(super) fn pending(&self) -> usize {
        self.below.len()
    }

    /// The records under the threshold, as far as `existing` exceeds the cap.
    pub(super) fn take(&mut self, existing: u64) -> impl Iterator<Item = EvictedRow> {
        self.below.sort_unstable();
        self.below.truncate(existing.saturating_sub(self.cap) as usize);
        self.seen -= self.below.len() as u64;
        self.below.drain(..).map(Rank::row)
    }

    /// At the end of a scan: the lowest records, as far as `existing` and those seen exceed the cap.
    pub(super) fn take_rest(&mut self, existing: u64) -> impl Iterator<Item = EvictedRow> {
        self.below.extend(self.heap.drain());
        self.take(existing.min(self.seen))
    }

    /// Of a sample in which about `excess` records are below the cut-off, with this variance.
    pub(super) fn into_threshold(self, excess: f64, variance: f64) -> Option<Rank> {
        let certain = excess * (1.0 - 1.0 / WINDOWS as f64) - MARGIN * variance.sqrt();
        self.heap.into_sorted_vec().into_iter().take(certain as usize).next_back()
    }
}
