//! A step's sums: what the contributors of a job pushed for one shard, added up at its leader before it is logged.
//!
//! Invariants:
//! - contributions are added in the order they are given (by rank), a contributor's parts in their order, in f32, beginning with
//!   the first value itself: the same contributions give the same bits, whoever adds them;
//! - a sum covers one of several key ranges, so that ranges can be summed in parallel without changing a bit;
//! - a table's learning rate is the first one that a contribution names, and otherwise that of its definition;
//! - occurrences of an id are added over contributors, where its table counts them;
//! - each table's policy for values that are not finite is applied to the gradients before they are added, as it is to a push.
//!
//! Not here: who contributes (`ingest::step_buffer`), cutting sums into entries (`step_parts`), what becomes of a sum
//! that is not finite (`step`).

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasherDefault, Hasher};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use evershard_model::{Action, BadRows, KeyRange, NonFinite, TableSchema};
use evershard_proto::encoding::decode_row;
use evershard_proto::push_body::{Encoding, PushBody, Section};
use evershard_storage::mutants::Mutant;

use super::finite::{self, Magnitude};
use super::non_finite_events::action_of;

/// Divides a shard's keys into ranges of equal width. A step's parts are such ranges, so all builds must divide alike.
#[derive(Debug, Clone, Copy)]
pub struct EqualRanges {
    keys: KeyRange,
    count: u32,
    /// `count / width`, in units of 2^-64 and rounded down.
    scale: u128,
}

impl EqualRanges {
    /// `count` is at least 1.
    pub fn new(keys: KeyRange, count: u32) -> Self {
        let width = u128::from(keys.end - keys.start) + 1;
        EqualRanges { keys, count, scale: (u128::from(count) << 64) / width }
    }

    /// `(key - start) * count / width`, without a division.
    pub(super) fn number_of(&self, key: u64) -> u32 {
        let last = self.keys.end - self.keys.start;
        let at = u128::from(key.saturating_sub(self.keys.start).min(last));
        let estimate = ((at * self.scale) >> 64) as u32;
        let is_short = u128::from(estimate + 1) * (u128::from(last) + 1) <= at * u128::from(self.count);
        estimate + u32::from(is_short)
    }
}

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

#[derive(Debug, Default)]
pub(super) struct TableSum {
    pub(super) dim: usize,
    /// The step's own rate, after the table's schedule.
    pub(super) lr: Option<f32>,
    /// Of the first keys. The others are added when a section may repeat one.
    places: HashMap<u64, u32, BuildHasherDefault<KeyHasher>>,
    /// In order of first appearance.
    pub(super) keys: Vec<u64>,
    pub(super) sums: Vec<f32>,
    /// How often each key came; empty where that does not count.
    pub(super) occurrences: Vec<u32>,
}

/// The sums of one key range.
#[derive(Debug)]
pub struct StepSum {
    pub(super) tables: BTreeMap<u32, TableSum>,
    /// Those of all ranges are in the sum of the first.
    pub(super) non_finite_events: Vec<NonFiniteStepEvent>,
}

/// What a policy did to gradients of one part of a contribution, before they were added.
#[derive(Debug, Clone, Copy)]
pub struct NonFiniteStepEvent {
    /// The contribution's place.
    pub contributor: usize,
    /// The table.
    pub table: u32,
    /// What was done.
    pub action: Action,
    /// To what.
    pub rows: BadRows,
}

impl StepSum {
    /// Adds up range `number` of the contributions, each the parts of one contributor in their order. With `mean_over`, sums
    /// are divided by it. Tables that are no more are left out.
    ///
    /// # Errors
    /// A part cannot be read, or does not parse.
    pub fn of<P>(
        contributions: &[Vec<P>],
        read: impl Fn(&P) -> io::Result<Bytes>,
        mean_over: Option<u32>,
        schemas: &BTreeMap<u32, Arc<TableSchema>>,
        (ranges, number): (EqualRanges, u32),
    ) -> io::Result<Self> {
        let mut sum = StepSum { tables: BTreeMap::new(), non_finite_events: Vec::new() };
        let is_whole = ranges.count == 1 || Mutant::RangeSumsEveryKey.is_on();
        let (mut values, mut keys) = (Vec::new(), Vec::new());
        let parts =
            contributions.iter().enumerate().flat_map(|(at, parts)| parts.iter().map(move |p| (at, p)));
        for (contributor, part) in parts {
            let bytes = read(part)?;
            let body = PushBody::parse_with_keys(&bytes, &mut keys).map_err(io::Error::other)?;
            for section in body.sections() {
                let (table, dim) = (section.table, section.dim);
                let Some(schema) = schemas.get(&table).filter(|schema| schema.dim() == dim) else { continue };
                // Under `Reject`, a push with such values was refused.
                let policy = schema.non_finite();
                let is_finite = policy == NonFinite::Reject || Magnitude::of(&section).is_finite();
                if !is_finite
                    && number == 0
                    && let Some(rows) = finite::bad_rows(&section)
                {
                    sum.non_finite_events.push(NonFiniteStepEvent {
                        contributor,
                        table,
                        action: action_of(policy),
                        rows,
                    });
                }
                let own = sum.tables.entry(table).or_default();
                own.dim = dim as usize;
                own.lr = own.lr.or_else(|| Some(schema.optimizer()?.scheduled(section.lr?, body.clock)));
                // Ids ascend strictly, so a table's first section of them is its own sum.
                let is_plain = is_finite && section.has_ids() && section.encoding == Encoding::F32;
                if is_whole && is_plain && own.keys.is_empty() {
                    own.copy(&section, schema);
                } else if section.count() > 0 {
                    let is_own = |key| is_whole || ranges.number_of(key) == number;
                    own.add(&section, (schema, is_finite), is_own, &mut values);
                }
            }
        }
        if let Some(count) = mean_over {
            for table in sum.tables.values_mut() {
                table.sums.iter_mut().for_each(|value| *value /= count as f32);
            }
        }
        Ok(sum)
    }

    /// Lets its rows be found by their keys.
    pub fn indexed(mut self) -> Self {
        self.tables.values_mut().for_each(TableSum::index);
        self
    }
}

impl TableSum {
    fn index(&mut self) {
        let indexed = self.places.len();
        self.places.extend(self.keys[indexed..].iter().copied().zip(indexed as u32..));
    }

    /// A key's sum and how often it came, after [`StepSum::indexed`].
    pub(super) fn find(&self, key: u64) -> Option<(&[f32], u32)> {
        let place = *self.places.get(&key)? as usize;
        Some((&self.sums[place * self.dim..][..self.dim], self.occurrences.get(place).copied().unwrap_or(1)))
    }

    fn copy(&mut self, section: &Section<'_>, schema: &TableSchema) {
        self.keys.extend(section.keys());
        self.sums.extend(section.payload().as_chunks().0.iter().map(|raw| f32::from_le_bytes(*raw)));
        if schema.rules().counts() {
            self.occurrences.extend((0..section.count()).map(|row| section.occurrences(row)));
        }
    }

    fn add(
        &mut self,
        section: &Section<'_>,
        (schema, is_finite): (&TableSchema, bool),
        is_own: impl Fn(u64) -> bool,
        values: &mut Vec<f32>,
    ) {
        let (dim, counts) = (self.dim, schema.rules().counts());
        self.index();
        values.resize(dim, 0.0);
        for (row, key) in section.keys().enumerate().filter(|(_, key)| is_own(*key)) {
            decode_row(section.encoding, section.row(row), values);
            if !is_finite && !finite::are_finite(values) {
                if schema.non_finite() == NonFinite::SkipRow {
                    continue;
                }
                finite::clip(values);
            }
            let next = self.keys.len() as u32;
            let place = *self.places.entry(key).or_insert(next);
            if place == next {
                self.keys.push(key);
                self.sums.extend_from_slice(values);
                if counts {
                    self.occurrences.push(0);
                }
            } else {
                let sums = &mut self.sums[place as usize * dim..][..dim];
                sums.iter_mut().zip(&*values).for_each(|(sum, value)| *sum += value);
            }
            if let Some(occurrences) = self.occurrences.get_mut(place as usize) {
                *occurrences = occurrences.saturating_add(section.occurrences(row));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Released builds divide, and a new leader may have to finish their step.
        #[test]
        fn ranges_are_those_of_an_exact_division(start: u64, shift in 0..64u32, count in 1..=1u32 << 20, pick: u32) {
            let start = if pick.is_multiple_of(4) { 0 } else { start };
            let keys = KeyRange { start, end: start + ((u64::MAX - start) >> shift) };
            let (ranges, width) = (EqualRanges::new(keys, count), u128::from(keys.end - start) + 1);
            let border = (u128::from(pick % count) * width).div_ceil(count.into());
            for at in [0, border.saturating_sub(1), border, width - 1].map(|at| at.min(width - 1)) {
                prop_assert_eq!(u128::from(ranges.number_of(start + at as u64)), at * u128::from(count) / width);
            }
        }
    }
}
