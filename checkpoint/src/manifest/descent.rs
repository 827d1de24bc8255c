//! Which checkpoints a job descends from. Each restore or fork begins a branch, and abandons what followed the restored checkpoint:
//!
//! ```text
//! 100 - 200 - 300             200 and 300 are abandoned
//!    \- 200' - 300' - 400'    400' is abandoned
//!                  \- 400"    its ancestors are 100 and 300'
//! ```

use evershard_proto::v1::JobAncestor;
use serde::{Deserialize, Serialize};

use super::content::JobEntry;

/// Beyond these, branches are told apart only by clock and time.
const ANCESTORS_MAX: usize = 512;
const ANY_BRANCH: u64 = u64::MAX;

/// The place of a checkpoint in a job's history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ancestor {
    /// The restore that began its branch.
    restore: u64,
    clock: u64,
    state_ms: u64,
}

impl Ancestor {
    /// `state_ms` is that of the checkpoint's rank.
    #[must_use]
    pub fn of(job: &JobEntry, state_ms: u64) -> Self {
        Ancestor { restore: job.restore, clock: job.clock(), state_ms }
    }
}

impl From<JobAncestor> for Ancestor {
    fn from(JobAncestor { restore, clock, state_ms }: JobAncestor) -> Self {
        Ancestor { restore, clock, state_ms }
    }
}

impl From<Ancestor> for JobAncestor {
    fn from(Ancestor { restore, clock, state_ms }: Ancestor) -> Self {
        JobAncestor { restore, clock, state_ms }
    }
}

/// A job's branch, and where it left the earlier ones.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Descent {
    /// Identifies the job's latest restore. 0 if it had none.
    pub restore: u64,
    /// Oldest first.
    pub ancestors: Vec<Ancestor>,
}

impl Descent {
    /// That of a job in a checkpoint.
    #[must_use]
    pub fn of(job: &JobEntry) -> Self {
        Descent { restore: job.restore, ancestors: job.ancestors.clone() }
    }

    /// False if the latest restore was below cluster version 12.
    fn is_known(&self) -> bool {
        self.restore == 0 || !self.ancestors.is_empty()
    }

    /// Whether the job descends from a checkpoint of the same job, if that is recorded.
    #[must_use]
    pub fn contains(&self, then: Ancestor) -> Option<bool> {
        let precedes = |end: &Ancestor| {
            [then.restore, ANY_BRANCH].contains(&end.restore)
                && then.clock <= end.clock
                && then.state_ms <= end.state_ms
        };
        self.is_known().then(|| then.restore == self.restore || self.ancestors.iter().any(precedes))
    }

    /// The branch on which a job with this descent trained the step at `clock`. That is an earlier one until the job takes a
    /// step after its restore.
    #[must_use]
    pub fn branch_of(&self, clock: u64) -> u64 {
        let same = self.ancestors.iter().rev().take_while(|it| it.clock == clock && it.restore != ANY_BRANCH);
        same.last().map_or(self.restore, |first| first.restore)
    }

    /// The ancestors of a job that is restored from the checkpoint which has this descent and this place.
    #[must_use]
    pub fn continued(mut self, restored: Ancestor) -> Vec<Ancestor> {
        let restore = if self.is_known() { restored.restore } else { ANY_BRANCH };
        self.ancestors.push(Ancestor { restore, ..restored });
        if self.ancestors.len() > ANCESTORS_MAX {
            self.ancestors.drain(..self.ancestors.len() - ANCESTORS_MAX);
            self.ancestors[0].restore = ANY_BRANCH;
        }
        self.ancestors
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_job_descends_from_exactly_the_checkpoints_on_its_path(
            restores in prop::collection::vec(prop::option::weighted(0.3, any::<prop::sample::Index>()), 1..40),
        ) {
            let mut made: Vec<(Ancestor, Descent, Vec<usize>)> = Vec::new();
            let (mut job, mut clock, mut path) = (Descent::default(), 0, Vec::new());
            for (now, restore) in (1..).zip(restores) {
                clock += 1;
                path.push(made.len());
                made.push((Ancestor { restore: job.restore, clock, state_ms: now }, job.clone(), path.clone()));
                if let Some((place, descent, then)) = restore.map(|at| at.get(&made).clone()) {
                    (job, clock, path) = (Descent { restore: now, ancestors: descent.continued(place) }, place.clock, then);
                }
                for (at, (place, ..)) in made.iter().enumerate() {
                    prop_assert_eq!(job.contains(*place), Some(path.contains(&at)));
                }
            }
        }
    }
}
