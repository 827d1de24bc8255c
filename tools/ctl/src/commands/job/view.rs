//! A job as it is shown: the JSON of `job list`, `job show` and `status`, and its words for people.

use evershard_health::PositionView;
use evershard_proto::job_state::JobState;
use evershard_proto::v1::{
    Aggregation, CheckpointSchedule, DeadWorkerPolicy, JobDescription, Retention, ScheduledCheckpoints,
    StreamPartition, WorkerDescription, WorkerState,
};
use serde::Serialize;

use crate::duration::ago;

/// One training run.
#[derive(Debug, Serialize)]
pub(crate) struct JobView {
    pub(crate) name: String,
    pub(crate) number: u64,
    /// See [`JobState`].
    pub(crate) state: &'static str,
    /// How far the fastest may be ahead of the slowest; null: nobody waits.
    pub(crate) staleness: Option<u32>,
    /// "sum" or "mean" of the workers' gradients is applied at the end of a step; null: each when it comes.
    pub(crate) aggregation: Option<&'static str>,
    /// "bf16" if each step's sum is rounded, and absent otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sums: Option<&'static str>,
    /// "continue", "wait" or "abort".
    pub(crate) dead_worker: &'static str,
    pub(crate) lease_ms: u32,
    /// Null when it goes on.
    pub(crate) aborted: Option<String>,
    /// Null when none are made by themselves.
    pub(crate) checkpoints: Option<ScheduleView>,
    /// Null unless it is a run.
    pub(crate) position: Option<PositionView>,
    /// Clocks of the workers that are live.
    pub(crate) slowest: Option<u64>,
    pub(crate) fastest: Option<u64>,
    pub(crate) workers: Vec<WorkerView>,
    /// Absent unless it trains on a stream.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) stream: Vec<PartitionView>,
}

/// A partition of its stream.
#[derive(Debug, Serialize)]
pub(crate) struct PartitionView {
    pub(crate) name: String,
    pub(crate) offset: u64,
    pub(crate) end: u64,
    pub(crate) lag: u64,
    /// Null while no live worker holds it.
    pub(crate) rank: Option<u32>,
}

/// Checkpoints that the servers make while it gets on.
#[derive(Debug, Serialize)]
pub(crate) struct ScheduleView {
    pub(crate) to: String,
    /// 0: not by time.
    pub(crate) every_ms: u64,
    /// 0: not by steps.
    pub(crate) every_steps: u64,
    /// If all three are 0, all stay.
    pub(crate) keep_last: u32,
    pub(crate) keep_hourly: u32,
    pub(crate) keep_daily: u32,
    pub(crate) prune_archive: bool,
    /// Null when none is known there.
    pub(crate) last: Option<MadeView>,
    /// Null when none failed since the node leads that makes them.
    pub(crate) last_failure: Option<FailureView>,
    /// Why it does not run in this cluster.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) paused: String,
}

/// One that is there.
#[derive(Debug, Serialize)]
pub(crate) struct MadeView {
    pub(crate) name: String,
    pub(crate) step: u64,
    pub(crate) age_ms: u64,
}

/// One that is not.
#[derive(Debug, Serialize)]
pub(crate) struct FailureView {
    pub(crate) error: String,
    pub(crate) age_ms: u64,
}

/// One worker of it.
#[derive(Debug, Serialize)]
pub(crate) struct WorkerView {
    pub(crate) rank: u32,
    /// "absent", "live", "dead" or "done".
    pub(crate) state: &'static str,
    pub(crate) epoch: u64,
    pub(crate) clock: u64,
    /// Steps behind the fastest.
    pub(crate) lag: u64,
    pub(crate) barriers: u64,
    pub(crate) waits_for: Vec<u32>,
    /// "slow" or "hung" if it holds up the other ranks.
    pub(crate) delay: Option<&'static str>,
    pub(crate) busy_ms: Option<f64>,
    pub(crate) name: String,
}

impl JobView {
    pub(crate) fn of(job: &JobDescription) -> Self {
        let definition = job.definition.clone().unwrap_or_default();
        let live = job.workers.iter().filter(|worker| worker.state() == WorkerState::Live);
        let clocks: Vec<u64> = live.map(|worker| worker.clock).collect();
        let fastest = job.workers.iter().map(|worker| worker.clock).max().unwrap_or(0);
        JobView {
            number: job.number,
            state: JobState::of(job).word(),
            staleness: (!definition.asynchronous).then_some(definition.staleness),
            aggregation: {
                match definition.aggregation() {
                    Aggregation::Apart => None,
                    Aggregation::Sum => Some("sum"),
                    Aggregation::Mean => Some("mean"),
                }
            },
            sums: definition.bf16_sums.then_some("bf16"),
            dead_worker: match definition.dead_worker() {
                DeadWorkerPolicy::Continue => "continue",
                DeadWorkerPolicy::Wait => "wait",
                DeadWorkerPolicy::Abort => "abort",
            },
            lease_ms: definition.lease_ms,
            aborted: Some(job.aborted.clone()).filter(|why| !why.is_empty()),
            checkpoints: definition.checkpoints.filter(|schedule| !schedule.url.is_empty()).map(|schedule| {
                ScheduleView::of(schedule, definition.retention, job.scheduled.clone().unwrap_or_default())
            }),
            position: job.position.map(PositionView::from),
            slowest: clocks.iter().min().copied(),
            fastest: clocks.iter().max().copied(),
            workers: job.workers.iter().map(|worker| WorkerView::of(worker, fastest)).collect(),
            stream: job.stream.iter().map(PartitionView::of).collect(),
            name: definition.name,
        }
    }

    /// "staleness 2" and the like.
    pub(crate) fn mode(&self) -> String {
        match self.staleness {
            None => "asynchronous".to_owned(),
            Some(0) => {
                let sums = self.sums.map(|sums| format!(" in {sums}")).unwrap_or_default();
                format!("synchronous, {}{sums}", self.aggregation.unwrap_or("apart"))
            }
            Some(staleness) => format!("staleness {staleness}"),
        }
    }

    /// "3 live, 1 dead" and the like.
    pub(crate) fn head_count(&self) -> String {
        let count = |state| self.workers.iter().filter(|worker| worker.state == state).count();
        let parts = ["live", "dead", "absent", "done"].map(|state| (count(state), state));
        let parts =
            parts.iter().filter(|(count, _)| *count > 0).map(|(count, state)| format!("{count} {state}"));
        parts.collect::<Vec<_>>().join(", ")
    }
}

impl ScheduleView {
    fn of(schedule: CheckpointSchedule, rules: Option<Retention>, lately: ScheduledCheckpoints) -> Self {
        let Retention { keep_hourly, keep_daily, prune_archive } = rules.unwrap_or_default();
        let ScheduledCheckpoints { name, step, age_ms, failure, failure_age_ms, paused } = lately;
        ScheduleView {
            to: schedule.url,
            every_ms: schedule.every_ms,
            every_steps: schedule.every_steps,
            keep_last: schedule.keep_last,
            keep_hourly,
            keep_daily,
            prune_archive,
            last: (!name.is_empty()).then_some(MadeView { name, step, age_ms }),
            last_failure: (!failure.is_empty())
                .then_some(FailureView { error: failure, age_ms: failure_age_ms }),
            paused,
        }
    }

    /// A line each: what is to be made, what was, what was not. Only a job's schedule has steps.
    pub(crate) fn to_text(&self, has_steps: bool) -> String {
        let by_time = (self.every_ms > 0).then(|| format!("{} s", self.every_ms as f64 / 1000.0));
        let by_steps = (self.every_steps > 0).then(|| format!("{} steps", self.every_steps));
        let every: Vec<String> = by_time.into_iter().chain(by_steps).collect();
        let rules = [
            ("the last ", self.keep_last, ""),
            ("", self.keep_hourly, " hourly"),
            ("", self.keep_daily, " daily"),
        ];
        let rules = rules
            .iter()
            .filter(|rule| rule.1 > 0)
            .map(|(before, count, after)| format!("{before}{count}{after}"));
        let kept = rules.reduce(|all, rule| format!("{all} and {rule}")).unwrap_or_else(|| "all".to_owned())
            + if self.prune_archive { " stay; the archive is pruned" } else { " stay" };
        let mut text = format!("checkpoints every {} to {}; {kept}", every.join(" or "), self.to);
        text += &match &self.last {
            Some(last) => {
                let step = if has_steps { format!(", at clock {}", last.step) } else { String::new() };
                format!("\n  last made: {}{step}, {}", last.name, ago(last.age_ms))
            }
            None => "\n  last made: none that is known".to_owned(),
        };
        if !self.paused.is_empty() {
            text += &format!("\n  paused: {}", self.paused);
        }
        text += &match &self.last_failure {
            Some(failure) => format!("\n  last failure: {}: {}", ago(failure.age_ms), failure.error),
            None => "\n  last failure: none since the present leader leads".to_owned(),
        };
        text
    }
}

impl WorkerView {
    fn of(worker: &WorkerDescription, fastest: u64) -> Self {
        WorkerView {
            rank: worker.rank,
            state: match worker.state() {
                WorkerState::Absent => "absent",
                WorkerState::Live => "live",
                WorkerState::Dead => "dead",
                WorkerState::Done => "done",
            },
            epoch: worker.epoch,
            clock: worker.clock,
            lag: fastest - worker.clock,
            barriers: worker.barriers,
            waits_for: worker.waits_for.clone(),
            delay: worker.delay().word(),
            busy_ms: (worker.busy_us > 0).then_some(worker.busy_us as f64 / 1e3),
            name: worker.name.clone(),
        }
    }
}

impl PartitionView {
    fn of(partition: &StreamPartition) -> Self {
        let StreamPartition { offset, end, rank, .. } = *partition;
        PartitionView { name: partition.name.clone(), offset, end, lag: partition.lag(), rank }
    }
}
