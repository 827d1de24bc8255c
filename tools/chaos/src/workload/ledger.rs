//! What must be in the table: the sums of what was acknowledged to a client.
//!
//! Invariant: an id is doubtful from the moment that a push to it begins until all of the push is settled, and for ever when nobody can
//! tell what became of it. Of doubtful ids nothing is claimed.

use std::collections::{BTreeMap, BTreeSet};

use super::batch::{Batch, DIM};
use super::settle::Settled;

/// Up to here a float counts integers exactly.
const EXACT_MAX: i64 = 1 << 24;

/// Of one client, or of several together.
#[derive(Debug, Clone, Default)]
pub(crate) struct Ledger {
    sums: BTreeMap<u64, i64>,
    under_way: BTreeSet<u64>,
    lost: BTreeSet<u64>,
    pub(crate) pushes: u64,
}

impl Ledger {
    /// These ids are to be looked at, also if nobody pushes to them.
    pub(super) fn expect(&mut self, ids: impl IntoIterator<Item = u64>) {
        for id in ids {
            self.sums.entry(id).or_default();
        }
    }

    pub(super) fn begin(&mut self, batch: &Batch) {
        self.under_way = batch.ids.iter().copied().collect();
    }

    pub(super) fn settle(&mut self, batch: &Batch, settled: &Settled) {
        self.under_way.clear();
        match settled {
            Settled::Applied => {
                self.pushes += 1;
                self.add(batch, |_| true);
            }
            Settled::Refused(_) => {}
            Settled::Torn { applied, unknown, .. } => {
                self.add(batch, |id| applied.contains(&id));
                self.lost.extend(unknown);
            }
        }
    }

    fn add(&mut self, batch: &Batch, is_applied: impl Fn(u64) -> bool) {
        for (id, gradient) in batch.ids.iter().zip(&batch.gradients).filter(|(id, _)| is_applied(**id)) {
            *self.sums.entry(*id).or_default() += gradient;
        }
    }

    /// Adds what another client was told.
    pub(super) fn merge(&mut self, other: &Ledger) {
        for (id, sum) in &other.sums {
            *self.sums.entry(*id).or_default() += sum;
        }
        self.under_way.extend(&other.under_way);
        self.lost.extend(&other.lost);
        self.pushes += other.pushes;
    }

    pub(crate) fn ids(&self) -> Vec<u64> {
        self.sums.keys().copied().collect()
    }

    /// Ids of which nobody knows what they should be.
    pub(crate) fn doubtful(&self) -> usize {
        self.lost.union(&self.under_way).count()
    }

    /// The first of the rows of `ids` that is wrong.
    pub(crate) fn first_wrong(&self, ids: &[u64], rows: &[f32]) -> Option<String> {
        self.wrong(ids, rows).next()
    }

    /// Those of the rows of `ids` that are not the negated sum, as SGD with a learning rate of 1 makes it.
    pub(crate) fn wrong(&self, ids: &[u64], rows: &[f32]) -> impl Iterator<Item = String> {
        let is_doubtful = move |id: &u64| self.lost.contains(id) || self.under_way.contains(id);
        let rows = ids.iter().zip(rows.as_chunks::<DIM>().0).filter(move |(id, _)| !is_doubtful(id));
        rows.filter_map(move |(id, row)| {
            let sum = self.sums.get(id).copied().unwrap_or(0);
            debug_assert!(sum.abs() < EXACT_MAX, "more than a float can count");
            let expected = -(sum as f32);
            let is_wrong = row.iter().any(|value| *value != expected);
            is_wrong.then(|| format!("row {id} is {row:?}, but the acknowledged pushes sum to {expected}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(rows: &[(u64, i64)]) -> Batch {
        let (ids, gradients) = rows.iter().copied().unzip();
        Batch { ids, gradients }
    }

    fn rows(values: &[f32]) -> Vec<f32> {
        values.iter().flat_map(|value| [*value; DIM]).collect()
    }

    #[test]
    fn a_push_counts_once_and_repeated_ids_add_up() {
        let push = batch(&[(1, 2), (7, -3), (1, 1)]);
        let mut ledger = Ledger::default();
        ledger.begin(&push);
        assert_eq!(ledger.first_wrong(&[1], &rows(&[5.0])), None, "nobody can say yet");
        ledger.settle(&push, &Settled::Applied);
        assert_eq!(ledger.ids(), [1, 7]);
        assert_eq!(ledger.first_wrong(&[1, 7], &rows(&[-3.0, 3.0])), None);
        let doubled = ledger.first_wrong(&[1, 7], &rows(&[-3.0, 6.0])).unwrap();
        assert!(doubled.starts_with("row 7"), "{doubled}");
        assert_eq!(ledger.wrong(&[1, 7], &rows(&[0.0, 6.0])).count(), 2);
    }

    #[test]
    fn of_a_torn_push_what_is_known_counts() {
        let push = batch(&[(1, 1), (2, 1), (3, 1)]);
        let torn = Settled::Torn { applied: [1].into(), unknown: [3].into(), why: String::new() };
        let mut ledger = Ledger::default();
        ledger.expect([1, 2, 3]);
        ledger.settle(&push, &torn);
        assert_eq!((ledger.doubtful(), ledger.pushes), (1, 0));
        assert_eq!(ledger.first_wrong(&[1, 2, 3], &rows(&[-1.0, 0.0, 42.0])), None);
        assert!(ledger.first_wrong(&[2], &rows(&[-1.0])).is_some());
    }
}
