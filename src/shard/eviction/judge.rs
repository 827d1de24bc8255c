//! Whether a table's rules let go of a record.
//!
//! The rules stand side by side: a record goes as soon as one of them says so, but for `max_rows`, which counts what the others
//! leave. A counting record is subject to `expire_seconds` and `steps_to_live`, as of its last count; and to `max_rows`, which
//! bounds the ids that are counted as it bounds the rows, each for itself.
//!
//! Not here: finding the records (`look`).

use evershard_model::{KeyRange, RowNotes, RowRules};
use evershard_proto::precision::Precision;
use evershard_proto::shard_command::EvictedRow;
use evershard_storage::table::RowRef;

use super::rarest::{Rank, Rarest, heap_max};

/// What a leader decides by.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CutOff {
    /// The table's time, in milliseconds.
    pub clock_ms: u64,
    /// The table's step.
    pub step: u64,
    /// Records that were last written before this step have expired.
    pub expired_below: u64,
}

/// Judges the records of one table in one look.
#[derive(Debug)]
pub(super) struct Judge {
    rules: RowRules,
    cut_off: CutOff,
    precision: Precision,
    going: Vec<EvictedRow>,
    /// How many of them are live rows.
    rows_going: u64,
    rows: Rarest,
    counting: Rarest,
    /// No record that stays is older, in seconds of the table's time.
    pub(super) oldest_seconds: u64,
}

impl Judge {
    pub(super) fn new(rules: RowRules, cut_off: CutOff, range: KeyRange) -> Self {
        let share = share(rules.max_rows, range);
        let (rows, counting) = (Rarest::new(share, false), Rarest::new(share, false));
        let (precision, oldest_seconds) = (Precision::F32, cut_off.clock_ms / 1000);
        Judge { rules, cut_off, precision, going: Vec::new(), rows_going: 0, rows, counting, oldest_seconds }
    }

    /// A judge for a sample, if this many records exceed `max_rows` by more than a scan can remember.
    pub(super) fn sampler(&self, records: u64) -> Option<Judge> {
        let cap = self.rows.cap;
        let (rows, counting) = (Rarest::new(cap, true), Rarest::new(cap, true));
        (cap > 0 && records.saturating_sub(cap) > heap_max()).then(|| Judge {
            going: Vec::new(),
            rows,
            counting,
            ..*self
        })
    }

    /// Takes the thresholds from a sample of this `fraction` of the keys.
    pub(super) fn learn(&mut self, sample: Judge, fraction: f64, live_rows: u64) {
        let (cap, going) = (self.rows.cap as f64, sample.rows_going as f64);
        let excess = (sample.rows.seen as f64 + going) * (1.0 - cap / live_rows as f64).max(0.0);
        self.rows.threshold = sample.rows.into_threshold(excess - going, excess * (1.0 - fraction));
        // These have no exact count.
        let (seen, kept) = (sample.counting.seen as f64, cap * fraction);
        self.counting.threshold = sample.counting.into_threshold(seen - kept, kept + 1.0);
    }

    pub(super) fn with_precision(self, precision: Precision) -> Self {
        Judge { precision, ..self }
    }

    /// Whether the number of rows alone shows that no record goes.
    pub(super) fn keeps_all(&self, live_rows: Option<u64>) -> bool {
        self.rules.evicts_only_excess_rows() && live_rows.is_none_or(|rows| rows <= self.rows.cap)
    }

    /// A record that is no tombstone.
    pub(super) fn hear(&mut self, key: u64, row: RowRef<'_>) {
        let header = row.header();
        let notes = self.rules.read(row.notes());
        let evicted = EvictedRow { key, version: header.version };
        let recent = |frequency| self.rules.decayed(frequency, notes.clock, self.cut_off.step);
        if self.is_over(&notes) || (header.is_live() && self.is_small(row.weights())) {
            self.going.push(evicted);
            self.rows_going += u64::from(header.is_live());
            return;
        }
        self.oldest_seconds = self.oldest_seconds.min(notes.seconds.into());
        if header.is_counting() {
            self.counting.add(Rank::new(recent(header.steps), &notes, evicted));
        } else {
            self.rows.add(Rank::new(recent(notes.frequency), &notes, evicted));
        }
    }

    /// The number of records that [`Self::take`] has ready.
    pub(super) fn pending(&self) -> usize {
        self.going.len() + self.rows.pending() + self.counting.pending()
    }

    /// Frees the memory of a sample's expired records, of which only the number matters.
    pub(super) fn forget_going(&mut self) {
        self.going.clear();
    }

    /// What can go before the scan ends. All that was taken earlier must have been applied.
    pub(super) fn take(&mut self, live_rows: Option<u64>) -> Vec<EvictedRow> {
        let mut going = std::mem::take(&mut self.going);
        going.extend(
            self.rows.take(live_rows.unwrap_or(0).saturating_sub(std::mem::take(&mut self.rows_going))),
        );
        going.extend(self.counting.take(u64::MAX));
        going.sort_unstable();
        going
    }

    /// The ids that are counted for admission and stay. Only with `max_rows`.
    pub(super) fn counted_ids(&self) -> u64 {
        self.counting.seen
    }

    fn is_over(&self, notes: &RowNotes) -> bool {
        let expire_seconds = self.rules.expire_seconds;
        // Both were rounded down: one second more than the rule says is never less than it says.
        let seconds = (self.cut_off.clock_ms / 1000).saturating_sub(u64::from(notes.seconds));
        (expire_seconds > 0 && seconds > expire_seconds) || notes.clock < self.cut_off.expired_below
    }

    /// In f64: no square of a float is beyond it.
    fn is_small(&self, words: &[f32]) -> bool {
        let least = f64::from(self.rules.min_l2);
        let is_small =
            |weights: &[f32]| weights.iter().map(|w| f64::from(*w).powi(2)).sum::<f64>() < least * least;
        least > 0.0
            && if self.precision.is_half() {
                is_small(&self.precision.widened(words, 2 * words.len()))
            } else {
                is_small(words)
            }
    }

    /// Everything else that is to go, in order of the keys. `max_rows` goes by the table's exact count, and waits while there is none:
    /// the rows that were heard need not have existed at the same time.
    pub(super) fn finish(&mut self, live_rows: Option<u64>) -> Vec<EvictedRow> {
        let mut going = std::mem::take(&mut self.going);
        going.extend(self.rows.take_rest(live_rows.unwrap_or(0).saturating_sub(self.rows_going)));
        going.extend(self.counting.take_rest(u64::MAX));
        going.sort_unstable();
        going.dedup();
        going
    }
}

/// A shard's share of a cap on the rows of all shards: by its part of the keys, which are spread evenly; rounded up.
pub fn share(max_rows: u64, range: KeyRange) -> u64 {
    let width = u128::from(range.end - range.start) + 1;
    let share = (u128::from(max_rows) * width).div_ceil(1 << 64);
    u64::try_from(share).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use evershard_model::RowUse;
    use evershard_proto::v1::{Eviction, TableDefinition};
    use evershard_storage::table::{RowHeader, RowShape};

    use super::*;

    fn rules(eviction: Eviction) -> RowRules {
        let name = "t".to_owned();
        RowRules::new(&TableDefinition { name, eviction: Some(eviction), ..Default::default() })
            .expect("valid")
    }

    /// Key, how often it came, when, at which clock; its version is its key times 10.
    type Record = (u64, u32, u32, u64);

    fn going(rules: RowRules, cut_off: CutOff, records: &[Record], weights: &[f32]) -> Vec<u64> {
        let shape = RowShape { dim: 2, state: 0, notes: rules.notes() };
        let mut judge = Judge::new(rules, cut_off, KeyRange::ALL);
        for (key, occurrences, seconds, clock) in records {
            let mut floats = [weights, &vec![0.0; shape.notes as usize]].concat();
            let happened = RowUse { occurrences: *occurrences, seconds: *seconds, clock: *clock, moment: 0 };
            rules.note(&mut floats[2..], happened);
            let header = RowHeader { version: key * 10, ..Default::default() };
            judge.hear(*key, RowRef::from_parts(header, &floats, shape));
        }
        let going = judge.finish(Some(records.len() as u64));
        assert!(going.iter().all(|row| row.version == row.key * 10));
        going.iter().map(|row| row.key).collect()
    }

    const NEVER: CutOff = CutOff { clock_ms: 0, step: 0, expired_below: 0 };

    #[test]
    fn a_row_expires_when_the_time_is_over_and_not_before() {
        let rules = rules(Eviction { expire_seconds: 5, ..Default::default() });
        let records = [(1, 1, 100, 0), (2, 1, 101, 0), (3, 1, 0, 0)];
        let at = |clock_ms| going(rules, CutOff { clock_ms, ..NEVER }, &records, &[1.0, 0.0]);
        // Row 1 may have changed at 100.999.
        assert_eq!(at(105_999), [3]);
        assert_eq!(at(106_000), [1, 3]);
        assert_eq!(at(107_000), [1, 2, 3]);
        assert!(at(0).is_empty(), "the clock of a group that has none yet");
    }

    #[test]
    fn a_row_lives_for_so_many_steps() {
        let rules = rules(Eviction { steps_to_live: 3, ..Default::default() });
        let records = [(1, 1, 0, 7), (2, 1, 0, 8), (3, 1, 0, u64::MAX)];
        let at = |step| {
            going(rules, CutOff { expired_below: rules.expired_below(step), ..NEVER }, &records, &[1.0, 0.0])
        };
        assert!(at(10).is_empty());
        assert_eq!(at(11), [1]);
        assert_eq!(at(12), [1, 2]);
    }

    #[test]
    fn a_row_with_small_weights_goes() {
        let rules = rules(Eviction { min_l2: 5.0, ..Default::default() });
        for (weights, goes) in [
            ([3.0, 4.0], false),
            ([3.0, 3.999], true),
            ([-3.0, -4.0], false),
            ([f32::MAX, f32::MAX], false),
            ([f32::NAN, 0.0], false),
        ] {
            assert_eq!(
                going(rules, NEVER, &[(1, 1, 0, 0)], &weights).len(),
                usize::from(goes),
                "{weights:?}"
            );
        }
    }

    #[test]
    fn too_many_rows_lose_the_rarest_and_of_them_the_oldest() {
        let rules = rules(Eviction { max_rows: 3, ..Default::default() });
        let records = [(1, 9, 0, 0), (2, 1, 0, 0), (3, 2, 0, 0), (4, 2, 0, 0), (5, 2, 0, 0), (6, 8, 0, 0)];
        assert_eq!(going(rules, NEVER, &records, &[0.0; 2]), [2, 3, 4]);
        assert!(going(rules, NEVER, &records[3..], &[0.0; 2]).is_empty());
        // More than are remembered: the rest waits for the next look.
        let many: Vec<Record> = (1..=40).map(|key| (key, 1, 0, 0)).collect();
        assert_eq!(going(rules, NEVER, &many, &[0.0; 2]), (1..=8).collect::<Vec<_>>());
    }

    #[test]
    fn a_former_favourite_loses_to_a_row_that_is_used_now() {
        let rules = rules(Eviction { max_rows: 1, half_life_steps: 10, ..Default::default() });
        let at = |step| going(rules, CutOff { step, ..NEVER }, &[(1, 64, 0, 0), (2, 5, 0, step)], &[0.0; 2]);
        assert_eq!((at(39), at(40)), (vec![2], vec![1]));
    }

    #[test]
    fn rows_that_other_rules_let_go_of_are_not_among_the_too_many() {
        let rules = rules(Eviction { max_rows: 2, expire_seconds: 5, ..Default::default() });
        let cut_off = CutOff { clock_ms: 100_000, ..NEVER };
        let records = [(1, 9, 1, 0), (2, 9, 100, 0), (3, 1, 100, 0)];
        assert_eq!(going(rules, cut_off, &records, &[0.0; 2]), [1]);
    }

    #[test]
    fn ids_that_are_counted_are_capped_for_themselves() {
        let rules = rules(Eviction { max_rows: 1, ..Default::default() });
        let shape = RowShape { dim: 2, state: 0, notes: 1 };
        let mut judge = Judge::new(rules, NEVER, KeyRange::ALL);
        let mut notes = [0.0];
        rules.note(&mut notes, RowUse::at(0, 0, 0));
        let live = [0.0, 0.0, notes[0]];
        judge.hear(1, RowRef::from_parts(RowHeader::default(), &live, shape));
        for (key, steps) in [(2, 3), (3, 2), (4, 1)] {
            let header = RowHeader { version: 7, steps, flags: RowHeader::COUNTING };
            judge.hear(key, RowRef::from_parts(header, &[0.0], shape));
        }
        assert_eq!(judge.finish(Some(1)), [3, 4].map(|key| EvictedRow { key, version: 7 }));
    }

    #[test]
    fn shares_of_all_shards_are_the_cap_or_a_little_more() {
        let halves = [(0, u64::MAX / 2), (u64::MAX / 2 + 1, u64::MAX)];
        for cap in [0, 1, 2, 3, 1000, u64::MAX] {
            assert_eq!(share(cap, KeyRange::ALL), cap);
            let shares = halves.map(|(start, end)| share(cap, KeyRange { start, end }));
            assert_eq!(shares, [cap.div_ceil(2); 2]);
        }
    }
}
