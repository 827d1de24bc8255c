//! Lets a prepared step commit before a flush begins.
//!
//! A flush writes the shard's metadata, which includes every prepared sum. A large one would cost as much as the step's rows,
//! and is obsolete a moment later.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use evershard_model::{PreparedSum, StepAttempt};

use crate::ShardMachine;

/// The longest that a flush waits.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(5);
/// A smaller sum is cheap to write.
const LARGE_BYTES: usize = 256 << 10;

/// One replica's wait.
#[derive(Debug, Default)]
pub(crate) struct CommitWait {
    /// The sums that outlasted the last wait, by job. Their jobs may have stopped, so no later flush waits for them.
    stalled: BTreeSet<(u64, StepAttempt)>,
}

impl CommitWait {
    /// Blocks until the large sums that are prepared now are gone, `limit` has passed, or the flush `must_begin`.
    pub(crate) fn wait(&mut self, machine: &ShardMachine, limit: Duration, must_begin: impl Fn() -> bool) {
        let deadline = Instant::now() + limit;
        let at_first = large_sums(machine);
        let mut left = at_first.clone();
        while !left.is_subset(&self.stalled) && Instant::now() < deadline {
            if must_begin() {
                return;
            }
            std::thread::sleep(POLL);
            left = &at_first & &large_sums(machine);
        }
        self.stalled = left;
    }
}

fn large_sums(machine: &ShardMachine) -> BTreeSet<(u64, StepAttempt)> {
    // A sum has several parts only if it is larger than one entry.
    let is_large =
        |sum: &PreparedSum| sum.of > 1 || sum.parts.iter().map(Bytes::len).sum::<usize>() >= LARGE_BYTES;
    let state = machine.lock_state();
    let large = state.metadata.steps.prepared().iter().filter(|(_, sum)| is_large(sum));
    large.map(|(job, sum)| (*job, sum.attempt)).collect()
}
