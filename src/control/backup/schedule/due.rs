//! When a schedule makes its next checkpoint, and whether it needs its target at all.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use evershard_checkpoint::manifest::{Content, JobEntry};
use evershard_checkpoint::target::Need;
use evershard_meta::{cluster_schedule, jobs, local_state, schedule_progress, steps};
use evershard_proto::v1::{CheckpointSchedule, MetaJob, ScheduleProgress, WorkerState};
use evershard_storage::mutants::Mutant;

/// The last checkpoint of a job's schedule. By default there is none.
#[derive(Debug, Clone, Default)]
pub(super) struct Last {
    pub(super) at: Option<Instant>,
    pub(super) step: u64,
    /// In its name, if this process made it.
    pub(super) number: Option<u64>,
    name: String,
    created_ms: u64,
    /// This cluster made it.
    is_own: bool,
    /// The job's latest restore then. Only if this cluster made it, and the manifest records that.
    restore: Option<u64>,
    /// The run's stage then.
    stage: Option<u64>,
}

impl Last {
    /// A schedule without a checkpoint is due, unless it `is_new`. Otherwise each leader would begin the interval again.
    pub(super) fn none(is_new: bool) -> Self {
        Last { at: (is_new || Mutant::FirstIntervalRestarts.is_on()).then(Instant::now), ..Last::default() }
    }

    pub(super) fn of(content: &Content, job: &str, is_own: bool) -> Self {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let age = now.saturating_sub(Duration::from_millis(content.created_ms));
        let entry = content.jobs.iter().find(|entry| entry.name == job);
        let step = entry.map_or(0, |entry| entry.step);
        let is_recorded = is_own && content.records_restores();
        let restore = entry.filter(|entry| is_recorded && entry.id != 0).map(|entry| entry.restore);
        let stage = entry.and_then(JobEntry::position).map(|position| position.stage);
        let (name, created_ms) = (content.name.to_string(), content.created_ms);
        // An age above the machine's uptime may not fit an `Instant`. The next one is then due.
        Last {
            at: Instant::now().checked_sub(age),
            step,
            number: None,
            name,
            created_ms,
            is_own,
            restore,
            stage,
        }
    }

    /// A restore may have taken the job back.
    pub(super) fn not_after(self, steps: u64) -> Self {
        if self.step > steps { Last { step: steps, name: String::new(), ..self } } else { self }
    }

    pub(super) fn is_rolled_back(&self, job: &MetaJob) -> bool {
        is_restored_since(self.saved_restore(job), job)
    }

    /// Whether the run could lose its local state in a stage that has no checkpoint. It goes back by itself only within its stage.
    pub(super) fn is_of_earlier_stage(&self, job: &MetaJob) -> bool {
        self.stage.is_some_and(|stage| stage < stage_of(job)) && local_state::awaits_upload(job)
    }

    fn saved_restore(&self, job: &MetaJob) -> Option<u64> {
        self.restore.or_else(|| schedule_progress::of(job)?.restore)
    }

    pub(super) fn is_due(&self, schedule: &CheckpointSchedule, steps: u64, now: Instant) -> bool {
        let is_late = self.at.is_none_or(|at| now - at >= Duration::from_millis(schedule.every_ms));
        is_unsaved(schedule, self.step, steps, is_late)
    }

    /// What the meta group should record, if it has something else.
    pub(super) fn to_record(&self, job: &MetaJob, url: &str) -> Option<ScheduleProgress> {
        let known = schedule_progress::of(job);
        let progress = ScheduleProgress {
            url: url.to_owned(),
            step: self.step,
            name: self.name.clone(),
            created_ms: self.created_ms,
            has_written: self.is_own || known.is_some_and(|known| known.has_written),
            is_inherited: false,
            restore: self.saved_restore(job),
        };
        (Some(&progress) != known).then_some(progress)
    }
}

/// A checkpoint is then due at once, because serving copies follow the newest one.
fn is_restored_since(saved: Option<u64>, job: &MetaJob) -> bool {
    job.id != 0 && saved.is_some_and(|saved| saved != evershard_meta::progress::restore(job))
}

/// Whether the meta group records the progress of this job's schedule.
pub(super) fn is_recorded(job: &MetaJob) -> bool {
    job.number != cluster_schedule::NUMBER
}

pub(super) fn stage_of(job: &MetaJob) -> u64 {
    evershard_meta::progress::position(job).map_or(0, |position| position.stage)
}

/// Steps that all of its workers have done. The whole cluster has always advanced.
pub(super) fn steps_of(job: &MetaJob) -> u64 {
    if job.number == cluster_schedule::NUMBER {
        return u64::MAX;
    }
    let sums = job.definition.as_ref().is_some_and(steps::sums_steps);
    if sums { job.step } else { jobs::slowest(job).unwrap_or(0) }
}

/// Whether the steps since the `saved` one call for a checkpoint. The interval is over if it `is_late`.
fn is_unsaved(schedule: &CheckpointSchedule, saved: u64, steps: u64, is_late: bool) -> bool {
    // At multiples, wherever the last one was cut.
    let count = |steps: u64| steps.checked_div(schedule.every_steps).unwrap_or(0);
    steps > saved && ((schedule.every_ms > 0 && is_late) || count(steps) > count(saved))
}

/// A schedule runs while its job has a live worker, or steps that it is going to save. Otherwise it rests.
pub(super) fn need_of(job: &MetaJob, schedule: &CheckpointSchedule) -> Need {
    let progress = schedule_progress::of(job);
    let saved = progress.map_or(0, |progress| progress.step);
    let is_due = is_unsaved(schedule, saved, steps_of(job), true)
        || is_restored_since(progress.and_then(|it| it.restore), job);
    Need {
        runs: !is_recorded(job)
            || job.workers.iter().any(|worker| worker.state() == WorkerState::Live)
            || (is_due && !local_state::is_stranded(job))
            || Mutant::IdleCopyHoldsLease.is_on(),
        owns: progress.is_some_and(|progress| progress.has_written),
    }
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::{Aggregation, JobDefinition, MetaWorker};

    use super::*;

    fn schedule(every_ms: u64, every_steps: u64) -> CheckpointSchedule {
        CheckpointSchedule { url: "file:///a".into(), every_ms, every_steps, keep_last: 0 }
    }

    #[test]
    fn due_by_time_or_by_steps_and_only_when_something_was_done() {
        let start = Instant::now();
        let due = |schedule: &CheckpointSchedule, from: u64, steps: u64, after_s: u64| {
            let last = Last { at: Some(start), step: from, ..Last::default() };
            last.is_due(schedule, steps, start + Duration::from_secs(after_s))
        };
        let by_time = schedule(60_000, 0);
        assert!(!due(&by_time, 5, 9, 59) && due(&by_time, 5, 9, 60) && !due(&by_time, 9, 9, 600));
        let first = |is_new, steps| Last::none(is_new).is_due(&by_time, steps, Instant::now());
        assert!(first(false, 1) && !first(false, 0) && !first(true, 1));
        let by_steps = schedule(0, 100);
        assert!(!due(&by_steps, 0, 99, 600) && due(&by_steps, 0, 100, 0));
        assert!(!due(&by_steps, 103, 199, 600), "the last was cut three steps late");
        assert!(due(&by_steps, 103, 200, 0));
        let by_both = schedule(60_000, 100);
        assert!(due(&by_both, 100, 101, 60) && due(&by_both, 100, 200, 1) && !due(&by_both, 100, 150, 1));
    }

    #[test]
    fn a_stopped_job_rests_once_its_schedule_has_nothing_left_to_save() {
        let runs = |schedule: CheckpointSchedule, worker: WorkerState, url: &str, saved| {
            let job = MetaJob {
                number: 1,
                definition: Some(JobDefinition {
                    checkpoints: Some(schedule.clone()),
                    aggregation: Aggregation::Sum.into(),
                    ..Default::default()
                }),
                step: 150,
                workers: vec![MetaWorker { state: worker.into(), ..Default::default() }],
                schedule_progress: Some(ScheduleProgress {
                    url: url.into(),
                    step: saved,
                    ..Default::default()
                }),
                ..MetaJob::default()
            };
            need_of(&job, &schedule).runs
        };
        let stopped = |schedule, saved| runs(schedule, WorkerState::Done, "file:///a", saved);
        assert!(stopped(schedule(0, 100), 99) && !stopped(schedule(0, 100), 100));
        assert!(stopped(schedule(1000, 0), 149) && !stopped(schedule(1000, 0), 150));
        assert!(runs(schedule(0, 100), WorkerState::Live, "file:///a", 150));
        assert!(runs(schedule(0, 100), WorkerState::Done, "file:///former", 150));
    }
}
