//! A step's sums: what the contributors of a job pushed for one shard, added up at its leader before it is logged.
//!
//! Invariants:
//! - contributions are added in the order they are given (by rank), a contributor's parts in their order, in f32, beginning with
//!   the first value itself: the same contributions give the same bits, whoever adds them;
//! - a sum covers one of several key ranges, so that ranges can be summed in parallel without changing a bit;
//! - a table's learning rate is the first one that a contribution names, and otherwise that of its definition;
//! - a part's checksum is compared again before it is summed, because it may have waited long for the other workers;
//! - occurrences of an id are added over contributors, where its table counts them;
//! - each table's policy for values that are not finite is applied to the gradients before they are added, as it is to a push.
//!
//! Not here: who contributes (`ingest::step_buffer`), cutting sums into entries (`step_parts`), what becomes of a sum
//! that is not finite (`step`).

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use evershard_model::{Action, BadRows, KeyRange, NonFinite, TableSchema};
use evershard_proto::push_body::{self, Operation, PushBody};
use evershard_storage::mutants::Mutant;

use super::finite::{self, Magnitude};
use super::non_finite_events::action_of;
use super::table_sum::{Addend, TableSum};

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

/// The bytes of a part of a contribution.
#[derive(Debug, Clone)]
pub enum PartBody {
    /// They are in memory anyway, so a sum may refer to them.
    Resident(Bytes),
    /// They were read from the disk, and a sum must not keep them.
    Loaded(Bytes),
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
    /// A part cannot be read, is corrupt, or does not parse.
    pub fn of<P>(
        contributions: &[Vec<P>],
        read: impl Fn(&P) -> io::Result<PartBody>,
        mean_over: Option<u32>,
        schemas: &BTreeMap<u32, Arc<TableSchema>>,
        (ranges, number): (EqualRanges, u32),
    ) -> io::Result<Self> {
        let mut sum = StepSum { tables: BTreeMap::new(), non_finite_events: Vec::new() };
        let is_whole = ranges.count == 1 || Mutant::RangeSumsEveryKey.is_on();
        let (mut values, mut keys) = (Vec::new(), Vec::new());
        let parts =
            contributions.iter().enumerate().flat_map(|(at, parts)| parts.iter().map(move |p| (at, p)));
        // The ranges take turns at checking a part.
        for (checker, (contributor, part)) in (0..ranges.count).cycle().zip(parts) {
            let read = read(part)?;
            let (PartBody::Resident(bytes) | PartBody::Loaded(bytes)) = &read;
            let part = matches!(read, PartBody::Resident(_)).then_some(bytes);
            if part.is_some() && checker == number && !push_body::is_intact(bytes) {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "it was corrupted in memory"));
            }
            let body = PushBody::parse_with_keys(bytes, &mut keys).map_err(io::Error::other)?;
            for section in body.sections().filter(|section| section.operation == Operation::Gradient) {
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
                // An empty section with a rate says only that.
                own.is_stepped |=
                    schema.rules().counts_steps() && (section.count() > 0 || section.lr.is_none());
                // Dividing by 1 changes nothing.
                own.divisor = mean_over.filter(|count| *count != 1).map(|count| count as f32);
                if section.count() > 0 {
                    let is_own = |key| is_whole || ranges.number_of(key) == number;
                    own.add(&Addend { section: &section, schema, is_finite, part }, is_own, &mut values);
                }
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
