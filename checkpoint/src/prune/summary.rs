//! What retention and listings need to know of a checkpoint, and which checkpoints are abandoned.

use std::collections::HashMap;

use evershard_proto::v1::RunPosition;

use crate::manifest::{Ancestor, Content, Descent, JobEntry, Rank};
use crate::name::CheckpointName;
use crate::target::{Branch, JobKey};

/// In a manifest's metadata: the job whose schedule made it.
pub const SCHEDULED_BY: &str = "scheduled-by";

/// A checkpoint, without its tables and files.
#[derive(Debug, Clone)]
pub struct Summary {
    /// Its name.
    pub name: CheckpointName,
    /// Its place in the order of its target.
    pub rank: Rank,
    /// Its jobs.
    pub jobs: Vec<Saved>,
    /// See [`SCHEDULED_BY`].
    pub scheduled_by: Option<String>,
    pub(super) is_release: bool,
    pub(super) date_ms: u64,
    /// See [`Content::line`].
    pub(super) line: String,
}

/// A job in a checkpoint.
#[derive(Debug, Clone)]
pub struct Saved {
    /// The job.
    pub key: JobKey,
    /// A restore has discarded these steps. See [`mark_abandoned`].
    pub is_abandoned: bool,
    pub(super) is_incomplete: bool,
    pub(super) clock: u64,
    /// Of each worker: its `run.step`, or else its clock.
    pub(super) steps: Vec<u64>,
    pub(super) descent: Descent,
    place: Ancestor,
}

impl Saved {
    /// Whether the job had taken no step since it was restored.
    pub(super) fn is_copy(&self) -> bool {
        self.descent.branch_of(self.clock) != self.descent.restore
    }
}

impl Summary {
    /// No job is marked as abandoned yet.
    #[must_use]
    pub fn of(content: &Content) -> Self {
        let rank = content.rank();
        let saved = |job: &JobEntry| Saved {
            key: JobKey { name: job.name.clone(), id: job.id, cluster: content.cluster.clone() },
            is_abandoned: false,
            is_incomplete: job.incomplete,
            clock: job.clock(),
            steps: Vec::from_iter(job.workers.iter().map(|worker| {
                RunPosition::of_cursor(&worker.cursor).map_or(worker.clock, |position| position.step)
            })),
            descent: Descent::of(job),
            place: Ancestor::of(job, rank.state_ms),
        };
        Summary {
            name: content.name.clone(),
            rank,
            jobs: content.jobs.iter().map(saved).collect(),
            scheduled_by: content.metadata.get(SCHEDULED_BY).cloned(),
            is_release: content.release.is_some(),
            date_ms: content.date_ms(),
            line: content.line(),
        }
    }

    /// The job whose schedule made it.
    pub(super) fn subject(&self) -> Option<&Saved> {
        self.jobs.iter().find(|job| self.scheduled_by.as_ref() == Some(&job.key.name))
    }
}

/// Marks the jobs that do not descend from their checkpoint, by each job's newest checkpoint or by a later restore in
/// `branches`. `all` has the newest first.
pub fn mark_abandoned(all: &mut [Summary], branches: &[Branch]) {
    let mut current: HashMap<JobKey, Descent> = HashMap::new();
    for summary in all {
        let state_ms = summary.rank.state_ms;
        for job in summary.jobs.iter_mut().filter(|job| job.key.id != 0) {
            let descent = current.entry(job.key.clone()).or_insert_with(|| {
                let later =
                    branches.iter().find(|branch| branch.job == job.key && branch.after_ms >= state_ms);
                later.map_or(&job.descent, |branch| &branch.descent).clone()
            });
            job.is_abandoned = descent.contains(job.place) == Some(false);
        }
    }
}
