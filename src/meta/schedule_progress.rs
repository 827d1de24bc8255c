//! How far each job's schedule has saved it. The meta leader records that after each checkpoint, and a restore sets it.

use evershard_proto::v1::{
    CheckpointSchedule, MetaJob, MetaOutcome, MetaState, RecordSchedule, ScheduleProgress,
};

/// `None` if it is turned off.
pub fn schedule_of(job: &MetaJob) -> Option<&CheckpointSchedule> {
    job.definition.as_ref()?.checkpoints.as_ref().filter(|schedule| !schedule.url.is_empty())
}

/// What is recorded for the job's current target.
pub fn of(job: &MetaJob) -> Option<&ScheduleProgress> {
    let schedule = job.definition.as_ref()?.checkpoints.as_ref()?;
    job.schedule_progress.as_ref().filter(|progress| progress.url == schedule.url)
}

pub(super) fn apply_record(state: &mut MetaState, record: RecordSchedule) -> MetaOutcome {
    if let Some(job) = state.jobs.numbered_mut(record.job) {
        job.schedule_progress = record.progress;
    }
    MetaOutcome::default()
}

/// A restore changes the step. If it replaces a `known` job, this cluster's relation to the target stays.
pub(super) fn after_restore(restored: &MetaJob, known: Option<&MetaJob>) -> Option<ScheduleProgress> {
    let progress = restored.schedule_progress.clone()?;
    let before = known.filter(|known| known.id == restored.id).and_then(of);
    Some(match before.filter(|before| before.url == progress.url) {
        Some(&ScheduleProgress { has_written, is_inherited, restore, .. }) => {
            ScheduleProgress { has_written, is_inherited, restore, ..progress }
        }
        None => progress,
    })
}
