//! The step of a table whose rules count steps, and the step below which its records have expired.
//!
//! Each shard has its own, and they differ if independent workers have written to only some of the shards.

use evershard_proto::v1::HeldTable;
use evershard_schema::{RowRules, TableClock};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Age {
    pub(super) clock: TableClock,
    pub(super) expired_below: u64,
}

/// Each with the first key that it is for, ascending. A split gives both halves their parent's, so they stay valid.
#[derive(Debug, Default)]
pub(super) struct Ages(Vec<(u64, Age)>);

impl Ages {
    /// Adds the next shard.
    pub(super) fn push(&mut self, first_key: u64, held: &HeldTable) {
        let clock =
            TableClock { step: held.step, offset: held.offset, is_transplanted: held.is_transplanted };
        let age = Age { clock, expired_below: held.expired_below };
        if self.0.last().is_none_or(|(_, last)| *last != age) {
            self.0.push((first_key, age));
        }
    }

    #[inline]
    pub(super) fn of(&self, key: u64) -> Age {
        let after = self.0.partition_point(|(first_key, _)| *first_key <= key);
        after.checked_sub(1).map_or_else(Age::default, |at| self.0[at].1)
    }

    pub(super) fn has_expired_any(&self) -> bool {
        self.0.iter().any(|(_, age)| age.expired_below > 0)
    }

    /// Precedes the writes of the step at `clock`.
    pub(super) fn advance(&mut self, clock: u64) {
        self.0.iter_mut().for_each(|(_, age)| age.clock = age.clock.after(clock));
    }

    /// Follows them.
    pub(super) fn expire(&mut self, rules: &RowRules) {
        for (_, age) in &mut self.0 {
            age.expired_below = rules.expired_below(age.clock.step).max(age.expired_below);
        }
    }
}
