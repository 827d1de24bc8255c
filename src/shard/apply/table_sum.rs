//! One table's part of a step's sum.
//!
//! Most rows of a large step come from one worker only. Such a row is not copied: the sum refers to it in the worker's part.
//! A row gets floats of its own when a second gradient is added to it, or when its part does not stay in memory.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use bytes::Bytes;
use evershard_model::{TableSchema, are_finite};
use evershard_proto::encoding::decode_row;
use evershard_proto::push_body::{Encoding, Section};
use evershard_storage::table::prefetch_bytes;

use super::finite;

/// Keys are mixed already; a multiplication spreads those of a narrow range, too, and the halves change places because the map
/// takes the low bits first.
#[derive(Debug, Default)]
struct KeyHasher(u64);

impl Hasher for KeyHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = self.0.rotate_left(8) ^ u64::from(*byte);
        }
    }

    fn write_u64(&mut self, key: u64) {
        self.0 = key.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32);
    }
}

/// Where a key's values are.
#[derive(Debug, Clone, Copy)]
enum Source {
    /// A row of one of [`TableSum::payloads`].
    Pushed { payload: u32, row: u32 },
    /// A row of [`TableSum::sums`].
    Summed { row: u32 },
}

/// A section of gradients, and how it is to be added.
pub(super) struct Addend<'a> {
    pub(super) section: &'a Section<'a>,
    pub(super) schema: &'a TableSchema,
    pub(super) is_finite: bool,
    /// The part that holds the section, if the sum may keep it.
    pub(super) part: Option<&'a Bytes>,
}

#[derive(Debug, Default)]
pub(super) struct TableSum {
    pub(super) dim: usize,
    /// The step's own rate, after the table's schedule.
    pub(super) lr: Option<f32>,
    /// A worker has pushed to the table, if only on other shards, and its rules count steps.
    pub(super) is_stepped: bool,
    /// For a mean. Rows are divided when they are read.
    pub(super) divisor: Option<f32>,
    /// Of the first keys. The others are added when a section may repeat one.
    places: HashMap<u64, u32, BuildHasherDefault<KeyHasher>>,
    /// In order of first appearance.
    pub(super) keys: Vec<u64>,
    sources: Vec<Source>,
    payloads: Vec<(Encoding, Bytes)>,
    sums: Vec<f32>,
    /// How often each key came; empty where that does not count.
    pub(super) occurrences: Vec<u32>,
}

impl TableSum {
    pub(super) fn index(&mut self) {
        let indexed = self.places.len();
        self.places.extend(self.keys[indexed..].iter().copied().zip(indexed as u32..));
    }

    /// A key's place, after [`TableSum::index`].
    pub(super) fn place_of(&self, key: u64) -> Option<usize> {
        self.places.get(&key).map(|place| *place as usize)
    }

    /// How often the key at `place` came; 1 where that does not count.
    pub(super) fn occurrences_at(&self, place: usize) -> u32 {
        self.occurrences.get(place).copied().unwrap_or(1)
    }

    /// Sets `values` to the result for the key at `place`.
    pub(super) fn read(&self, place: usize, values: &mut [f32]) {
        match self.sources[place] {
            Source::Pushed { payload, row } => {
                let (encoding, bytes) = pushed_row(&self.payloads[payload as usize], row, self.dim);
                decode_row(encoding, bytes, values);
            }
            Source::Summed { row } => {
                values.copy_from_slice(&self.sums[row as usize * self.dim..][..self.dim])
            }
        }
        if let Some(divisor) = self.divisor {
            values.iter_mut().for_each(|value| *value /= divisor);
        }
    }

    /// The result for the key at `place` as little-endian f32, if a worker pushed exactly that.
    #[inline]
    pub(super) fn verbatim(&self, place: usize) -> Option<&[u8]> {
        let (encoding, bytes) = self.pushed(place)?;
        (encoding == Encoding::F32 && self.divisor.is_none()).then_some(bytes)
    }

    #[inline]
    pub(super) fn prefetch(&self, place: usize) {
        if let Some((_, bytes)) = self.pushed(place) {
            prefetch_bytes(bytes);
        }
    }

    #[inline]
    fn pushed(&self, place: usize) -> Option<(Encoding, &[u8])> {
        let Source::Pushed { payload, row } = self.sources[place] else { return None };
        Some(pushed_row(&self.payloads[payload as usize], row, self.dim))
    }

    /// Adds the rows of the keys that `is_own` accepts. `values` is scratch.
    pub(super) fn add(&mut self, addend: &Addend<'_>, is_own: impl Fn(u64) -> bool, values: &mut Vec<f32>) {
        let Addend { section, schema, is_finite, part } = *addend;
        let counts = schema.rules().counts();
        // Values that are not finite may be changed first.
        let payload = part.filter(|_| is_finite).map(|part| {
            self.payloads.push((section.encoding, part.slice_ref(section.payload())));
            self.payloads.len() as u32 - 1
        });
        // Ids ascend strictly, so a table's first section of them repeats no key.
        let may_repeat = !section.has_ids() || !self.keys.is_empty();
        if may_repeat {
            self.index();
        }
        values.resize(self.dim, 0.0);
        for (row, key) in section.keys().enumerate().filter(|(_, key)| is_own(*key)) {
            if payload.is_none() {
                decode_row(section.encoding, section.row(row), values);
                if !is_finite && !are_finite(values) && !schema.non_finite().repair(values) {
                    continue;
                }
            }
            let next = self.keys.len();
            let place =
                if may_repeat { *self.places.entry(key).or_insert(next as u32) as usize } else { next };
            match (place == next, payload) {
                (true, Some(payload)) => {
                    self.insert(key, Source::Pushed { payload, row: row as u32 }, counts)
                }
                (true, None) => {
                    self.insert(key, Source::Summed { row: (self.sums.len() / self.dim) as u32 }, counts);
                    self.sums.extend_from_slice(values);
                }
                (false, Some(_)) => finite::add(section, row, false, self.own_floats(place)),
                (false, None) => {
                    self.own_floats(place).iter_mut().zip(&*values).for_each(|(sum, value)| *sum += value);
                }
            }
            if let Some(occurrences) = self.occurrences.get_mut(place) {
                *occurrences = occurrences.saturating_add(section.occurrences(row));
            }
        }
    }

    fn insert(&mut self, key: u64, source: Source, counts: bool) {
        self.keys.push(key);
        self.sources.push(source);
        if counts {
            self.occurrences.push(0);
        }
    }

    /// The sum so far of the key at `place`. Copies it out of its part if it is still there.
    fn own_floats(&mut self, place: usize) -> &mut [f32] {
        match self.sources[place] {
            Source::Summed { row } => &mut self.sums[row as usize * self.dim..][..self.dim],
            Source::Pushed { payload, row } => {
                let start = self.sums.len();
                self.sources[place] = Source::Summed { row: (start / self.dim) as u32 };
                self.sums.resize(start + self.dim, 0.0);
                let (encoding, bytes) = pushed_row(&self.payloads[payload as usize], row, self.dim);
                decode_row(encoding, bytes, &mut self.sums[start..]);
                &mut self.sums[start..]
            }
        }
    }
}

#[inline]
fn pushed_row((encoding, payload): &(Encoding, Bytes), row: u32, dim: usize) -> (Encoding, &[u8]) {
    let row_bytes = encoding.row_bytes(dim);
    (*encoding, &payload[row as usize * row_bytes..][..row_bytes])
}
