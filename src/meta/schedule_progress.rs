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

/// A discarded job returns. If its `successor` was a copy, the newest checkpoints are that one's, so the schedule owes another.
pub(super) fn after_return(job: &mut MetaJob, successor: &MetaJob) {
    let newest = of(successor).filter(|_| successor.id == job.id);
    if let Some((own, newest)) = job.schedule_progress.as_mut().zip(newest)
        && own.url == newest.url
    {
        own.restore = newest.restore.or(own.restore);
    }
}

/// A restore changes the step. If it replaces a `known` job, this cluster's relation to the target stays.
pub(super) fn after_restore(restored: &MetaJob, known: Option<&MetaJob>) -> Option<ScheduleProgress> {
    let before = known.filter(|known| known.id == restored.id).and_then(of);
    // From cluster version 12 on, the schedule then owes a checkpoint of the restored state.
    if let Some(before) = before.filter(|before| !before.is_inherited)
        && restored.lineage.as_ref().is_some_and(|lineage| !lineage.ancestors.is_empty())
    {
        let (step, restore) =
            (restored.rollback?.step, before.restore.or(known.map(super::progress::restore)));
        return Some(ScheduleProgress {
            step,
            restore,
            name: String::new(),
            created_ms: 0,
            ..before.clone()
        });
    }
    let progress = restored.schedule_progress.clone()?;
    Some(match before.filter(|before| before.url == progress.url) {
        Some(&ScheduleProgress { has_written, is_inherited, .. }) => {
            ScheduleProgress { has_written, is_inherited, ..progress }
        }
        None => progress,
    })
}
