//! The keys that changed since a shard's last checkpoints, which a split marks in the halves. Their next checkpoints are then deltas.

use std::ops::ControlFlow;

use evershard_storage::mutants::Mutant;
use evershard_storage::table::RowHeader;

use super::cut;
use super::machine::ShardMachine;
use crate::state::{ChangedKeys, CutSink};

/// They are marked while the shard is frozen. With more, each half writes a base.
const KEYS_MAX: usize = 1 << 18;

#[derive(Debug, Default)]
pub struct RecentKeys {
    /// The cut since which they changed.
    pub since: u64,
    pub keys: ChangedKeys,
    count: usize,
}

impl RecentKeys {
    /// Scans the replica, and blocks on the disk. `None` if it was never cut, or if keys cannot tell its changes.
    pub fn find(machine: &ShardMachine, scan: u64, go_on: &mut dyn FnMut() -> bool) -> Option<Self> {
        let since = machine.remembered_above()?;
        let (ticket, begun) = cut::cut_here(machine, scan, Some(since)).ok()?;
        let mut recent = RecentKeys::default();
        let is_whole = begun.cleared.is_empty() && ticket.rows(&mut recent, go_on).is_ok();
        // A later cut lets the store drop older tombstones, perhaps before the scan came to them.
        let since = machine.remembered_above()?;
        is_whole.then_some(RecentKeys { since, ..recent })
    }

    /// Adds keys that changed after the scan began.
    pub fn with(mut self, more: &ChangedKeys) -> Option<Self> {
        let mut more = more.iter().flat_map(|(table, keys)| keys.iter().map(|key| (*table, *key)));
        let all_fit = more.try_for_each(|(table, key)| self.add(table, key)).is_continue();
        (all_fit || Mutant::KeyOverflowIgnored.is_on()).then_some(self)
    }

    fn add(&mut self, table: u32, key: u64) -> ControlFlow<()> {
        self.count += usize::from(self.keys.entry(table).or_default().insert(key));
        if self.count > KEYS_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

impl CutSink for RecentKeys {
    fn row(&mut self, table: u32, key: u64, _: RowHeader, _: &[f32]) -> ControlFlow<()> {
        self.add(table, key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_beyond_the_limit_give_no_partial_set() {
        let of_table = |table, count: usize| ChangedKeys::from([(table, (0..count as u64).collect())]);
        let full = RecentKeys::default().with(&of_table(1, KEYS_MAX)).unwrap();
        let full = full.with(&of_table(1, 10)).expect("known keys take no space");
        assert_eq!(full.keys[&1].len(), KEYS_MAX);
        assert!(full.with(&of_table(2, 10)).is_none(), "a split would mark only some of the changed keys");
    }
}
