//! Which workers hold which tables on a shard. Replicated state.
//!
//! A worker that trains a table's rows in its own memory commits whole records, which would overwrite another client's write.
//! So it holds the table from before its first read until after its last commit, and apply defers all other writes.
//!
//! Invariants:
//! - a table has at most one hold, and a job holds all of the tables that it asks for or none;
//! - an entry that comes late neither replaces nor ends a later hold of its job.

use std::collections::BTreeMap;

use evershard_proto::v1;

/// One hold of a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Hold {
    /// The job's permanent number.
    pub job: u64,
    /// The worker's rank.
    pub rank: u32,
    /// The worker's fencing epoch.
    pub epoch: u64,
    /// Counts the worker's holds.
    pub number: u64,
}

impl Hold {
    /// Whether it is `other`, or an earlier hold of the same job.
    fn precedes(&self, other: &Hold) -> bool {
        self.job == other.job && (self.epoch, self.number) <= (other.epoch, other.number)
    }
}

impl From<v1::Hold> for Hold {
    fn from(hold: v1::Hold) -> Self {
        let v1::WorkerIdentity { job, rank, epoch } = hold.worker.unwrap_or_default();
        Hold { job, rank, epoch, number: hold.number }
    }
}

impl From<Hold> for v1::Hold {
    fn from(Hold { job, rank, epoch, number }: Hold) -> Self {
        v1::Hold { worker: Some(v1::WorkerIdentity { job, rank, epoch }), number }
    }
}

/// By table.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct HoldTable(BTreeMap<u32, Hold>);

impl HoldTable {
    /// A table's hold.
    #[must_use]
    pub fn of(&self, table: u32) -> Option<Hold> {
        self.0.get(&table).copied()
    }

    /// The tables that keep `hold` from being taken.
    pub fn obstacles<'a>(&'a self, hold: Hold, tables: &'a [u32]) -> impl Iterator<Item = u32> + 'a {
        tables
            .iter()
            .copied()
            .filter(move |table| self.of(*table).is_some_and(|known| !known.precedes(&hold)))
    }

    /// Returns false, and changes nothing, if there is an obstacle.
    pub fn take(&mut self, hold: Hold, tables: &[u32]) -> bool {
        let is_free = self.obstacles(hold, tables).next().is_none();
        self.0.extend(tables.iter().filter(|_| is_free).map(|table| (*table, hold)));
        is_free
    }

    /// Whether [`HoldTable::release`] would change anything.
    #[must_use]
    pub fn has(&self, hold: Hold) -> bool {
        self.0.values().any(|known| known.precedes(&hold))
    }

    /// Ends the hold, and the earlier ones of its job.
    pub fn release(&mut self, hold: Hold) {
        self.0.retain(|_, known| !known.precedes(&hold));
    }

    /// For a table that is dropped.
    pub fn forget(&mut self, table: u32) {
        self.0.remove(&table);
    }

    /// True when no table is held.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Everything, ascending by table.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (u32, Hold)> + '_ {
        self.0.iter().map(|(table, hold)| (*table, *hold))
    }
}

impl FromIterator<(u32, Hold)> for HoldTable {
    fn from_iter<T: IntoIterator<Item = (u32, Hold)>>(holds: T) -> Self {
        HoldTable(holds.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hold(job: u64, epoch: u64, number: u64) -> Hold {
        Hold { job, rank: 0, epoch, number }
    }

    #[test]
    fn a_job_holds_all_of_its_tables_or_none() {
        let mut holds = HoldTable::default();
        assert!(holds.take(hold(1, 1, 1), &[5, 6]));
        assert!(!holds.take(hold(2, 9, 9), &[4, 6]));
        assert_eq!(holds.of(4), None);
        assert!(holds.take(hold(2, 9, 9), &[4]));
        holds.release(hold(2, 9, 9));
        assert_eq!(Vec::from_iter(holds.iter().map(|(table, _)| table)), [5, 6]);
    }

    #[test]
    fn a_late_entry_leaves_a_later_hold_of_its_job() {
        let mut holds = HoldTable::default();
        assert!(holds.take(hold(1, 1, 7), &[5]));
        assert!(holds.take(hold(1, 2, 2), &[5]), "a restarted worker takes over");
        for late in [hold(1, 1, 7), hold(1, 2, 1)] {
            assert!(!holds.take(late, &[5]));
            holds.release(late);
            assert_eq!(holds.of(5), Some(hold(1, 2, 2)));
        }
    }
}
