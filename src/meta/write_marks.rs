//! Orders a checkpoint and the writes that a run makes outside its steps, such as those of `load_state_dict()`.
//!
//! A checkpoint pauses only steps, and its shards are cut at slightly different times. So a run sets a *mark* between two writes
//! of which the second depends on the first, and a cut during which a mark was set is repeated. For a write that belongs to the
//! step before it, the mark also makes the checkpoint wait.

use evershard_proto::v1::{MarkWritesRequest, MetaJob, MetaOutcome, MetaState, WorkerState};

use super::jobs;

/// Whether the job's first worker is live, and has yet to make the writes that belong to the last step.
#[must_use]
pub fn is_awaited(job: &MetaJob) -> bool {
    let Some((marks, first)) = job.write_marks.zip(job.workers.first()) else { return false };
    let is_due = marks.awaited_clock != 0 && marks.awaited_clock == job.step;
    is_due && first.epoch == marks.epoch && first.state() == WorkerState::Live
}

/// A job that was removed is in no checkpoint, so that is no error.
pub(super) fn apply(state: &mut MetaState, mark: &MarkWritesRequest) -> MetaOutcome {
    if let Some(job) = state.jobs.find_mut(|job| jobs::name_of(job) == mark.job) {
        let is_current = job.workers.first().is_some_and(|first| first.epoch == mark.epoch);
        let marks = job.write_marks.get_or_insert_default();
        marks.count = marks.count.wrapping_add(1);
        if is_current {
            marks.epoch = mark.epoch;
            marks.awaited_clock = mark.awaited_clock;
        }
    }
    MetaOutcome::default()
}
