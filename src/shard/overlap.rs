//! Notes that a shard's BSP steps commit while their workers compute.
//!
//! The next entry then comes only with the next step. Followers that learned of the commit that late would apply it just while
//! the workers wait for their rows, so they are told at once.

use std::sync::atomic::{AtomicU64, Ordering};

use evershard_proto::shard_command::{KIND_PREPARED, KIND_STEP};

/// An announcement holds for this many entries.
const ENTRIES: u64 = 256;
/// The entry that commits a prepared sum is no longer.
const COMMIT_BYTES_MAX: usize = 64;

/// Kept by the leader.
#[derive(Debug, Default)]
pub struct Overlap {
    until: AtomicU64,
}

impl Overlap {
    /// A worker has announced a step, at this applied index.
    pub fn note(&self, applied: u64) {
        self.until.store(applied + ENTRIES, Ordering::Relaxed);
    }

    /// Whether the command applies such a step.
    pub(crate) fn ends_step(&self, command: &[u8], applied: u64) -> bool {
        let applies = match command.first() {
            Some(&KIND_STEP) => true,
            Some(&KIND_PREPARED) => command.len() <= COMMIT_BYTES_MAX,
            _ => false,
        };
        applies && applied < self.until.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use evershard_proto::shard_command::ShardCommand;
    use evershard_proto::v1::PreparedEntry;
    use evershard_proto::v1::prepared_entry::Action;

    use super::*;

    #[test]
    fn only_the_commits_of_announced_steps_are_awaited() {
        let (job, step, ballot) = (u64::MAX, u64::MAX - 1, u64::MAX);
        let commit =
            ShardCommand::Prepared(PreparedEntry { job, step, ballot, action: Some(Action::Commit(9)) });
        let overlap = Overlap::default();
        assert!(!overlap.ends_step(&commit.encode(), 0));
        overlap.note(7);
        assert!(overlap.ends_step(&commit.encode(), 8));
        assert!(!overlap.ends_step(&ShardCommand::Seal.encode(), 8));
        assert!(!overlap.ends_step(&commit.encode(), 7 + ENTRIES));
    }
}
