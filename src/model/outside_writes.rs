//! The last outside write to each table of a shard. Replicated state.
//!
//! An *outside write* comes from a client that is no worker, so no restart of a job repeats it. A run may return to a checkpoint
//! by itself only if its tables have had none since.

use std::collections::BTreeMap;

/// Whether the meta group has given this session number to a worker. Shards see only the number, so that has to say it.
#[must_use]
pub fn is_of_worker(session: u64) -> bool {
    session % 2 == 1
}

/// By table, a number that each outside write raises.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OutsideWrites(BTreeMap<u32, u64>);

impl OutsideWrites {
    /// 0 if the table has had none. A restored table begins without any.
    #[must_use]
    pub fn last(&self, table: u32) -> u64 {
        self.0.get(&table).copied().unwrap_or(0)
    }

    /// Records a write. With the clock in it, the number differs from those that the table had before a restore.
    pub fn record(&mut self, table: u32, clock_ms: u64) {
        self.0.insert(table, self.last(table).saturating_add(1).max(clock_ms));
    }

    /// Whether the table has had an outside write since [`OutsideWrites::last`] was `then`.
    #[must_use]
    pub fn is_written_since(&self, table: u32, then: u64) -> bool {
        self.0.get(&table).is_some_and(|last| *last != then)
    }

    /// For a table that is dropped.
    pub fn forget(&mut self, table: u32) {
        self.0.remove(&table);
    }

    /// Everything, ascending by table.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (u32, u64)> + '_ {
        self.0.iter().map(|(table, last)| (*table, *last))
    }
}

impl FromIterator<(u32, u64)> for OutsideWrites {
    fn from_iter<T: IntoIterator<Item = (u32, u64)>>(writes: T) -> Self {
        OutsideWrites(writes.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_write_counts_even_if_the_clock_stands_still() {
        let mut writes = OutsideWrites::default();
        assert!(!writes.is_written_since(1, 0));
        assert!(!writes.is_written_since(1, 500), "it was restored from a checkpoint that has that write");
        writes.record(1, 500);
        assert!(writes.is_written_since(1, 0) && !writes.is_written_since(1, 500));
        writes.record(1, 500);
        assert!(writes.is_written_since(1, 500) && !writes.is_written_since(2, 0));
    }
}
