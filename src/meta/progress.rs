//! How far a job has come. A run's steps are in its cursors, because its clock also advances at the end of an epoch.

use evershard_proto::v1::{MetaJob, MetaOutcome, MetaState, RecordHistory, RunPosition};

use super::steps::job_sums_steps;

/// `None` unless the job is a run that has committed.
pub fn position(job: &MetaJob) -> Option<RunPosition> {
    RunPosition::of_cursors(job.workers.iter().map(|worker| &worker.cursor[..]))
}

/// The clock of its fastest worker.
pub fn clock(job: &MetaJob) -> u64 {
    job.workers.iter().map(|worker| worker.clock).fold(job.step, u64::max)
}

/// The steps of its furthest worker, and a count that grows by [`width`] while all workers take a step.
pub fn step_and_work(job: &MetaJob) -> (u64, u64) {
    let steps = job.workers.iter().filter_map(|worker| RunPosition::of_cursor(&worker.cursor));
    let mut steps = Vec::from_iter(steps.map(|position| position.step));
    if steps.is_empty() {
        steps.extend(job.workers.iter().map(|worker| worker.clock));
    }
    let step = steps.iter().copied().max().unwrap_or(0);
    (step, if job_sums_steps(job) { step } else { steps.into_iter().fold(0, u64::saturating_add) })
}

/// How many workers take steps of their own.
pub fn width(job: &MetaJob) -> u32 {
    job.definition.as_ref().filter(|_| !job_sums_steps(job)).map_or(1, |definition| definition.workers.max(1))
}

/// Identifies the job's latest restore, and so the branch of its history. 0 if it had none.
pub fn restore(job: &MetaJob) -> u64 {
    job.rollback
        .map_or(0, |rollback| if rollback.branch == 0 { rollback.at_unix_ms } else { rollback.branch })
}

pub(super) fn apply_history(state: &mut MetaState, record: RecordHistory) -> MetaOutcome {
    if let Some(job) = state.jobs.numbered_mut(record.job) {
        job.history = record.history;
    }
    MetaOutcome::default()
}
