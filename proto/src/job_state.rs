//! The state of a job, which follows from its workers.

use crate::v1::{JobDescription, WorkerState};

/// What operators are shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobState {
    /// A worker has yet to join, and none is live or dead.
    Waiting,
    /// A worker is live.
    Running,
    /// A worker is live, but no step has ended for a long time.
    Stalled,
    /// No worker is live, and one has lost its lease.
    Dead,
    /// Every worker has left.
    Finished,
    /// Its policy ended it when a worker died.
    Aborted,
}

impl JobState {
    /// From the states of all workers.
    #[must_use]
    pub fn new(workers: &[WorkerState], is_aborted: bool, is_stalled: bool) -> Self {
        if is_aborted {
            JobState::Aborted
        } else if workers.contains(&WorkerState::Live) {
            if is_stalled { JobState::Stalled } else { JobState::Running }
        } else if workers.contains(&WorkerState::Dead) {
            JobState::Dead
        } else if workers.contains(&WorkerState::Absent) {
            JobState::Waiting
        } else {
            JobState::Finished
        }
    }

    /// Of a listed job.
    #[must_use]
    pub fn of(job: &JobDescription) -> Self {
        let workers = Vec::from_iter(job.workers.iter().map(|worker| worker.state()));
        Self::new(&workers, !job.aborted.is_empty(), job.stalled_ms > 0)
    }

    /// As in JSON and tables.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            JobState::Waiting => "waiting",
            JobState::Running => "running",
            JobState::Stalled => "stalled",
            JobState::Dead => "dead",
            JobState::Finished => "finished",
            JobState::Aborted => "aborted",
        }
    }
}
