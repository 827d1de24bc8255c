//! A run's position and history, as the JSON of `evershardctl` and the dashboard has them.

#![allow(missing_docs, reason = "the fields are those of history.proto")]

use evershard_proto::v1::run_problem::Kind;
use evershard_proto::v1::{JobHistory, JobMark, JobStart, RepeatedIds, RunPosition};
use serde::Serialize;

#[derive(Debug, Clone, Copy, Serialize)]
pub struct PositionView {
    pub step: u64,
    pub epoch: Option<u64>,
    pub batch: Option<u64>,
}

impl From<RunPosition> for PositionView {
    fn from(RunPosition { step, epoch, batch, .. }: RunPosition) -> Self {
        PositionView { step, epoch, batch }
    }
}

impl std::fmt::Display for PositionView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        RunPosition { stage: 0, step: self.step, epoch: self.epoch, batch: self.batch }.fmt(f)
    }
}

#[derive(Debug, Serialize)]
pub struct HistoryView {
    /// The rate while it was last training.
    pub steps_per_second: Option<f64>,
    pub first_step_ms: Option<u64>,
    pub last_step_ms: Option<u64>,
    pub goodput: Option<f64>,
    pub elapsed_ms: u64,
    pub lost_ms: Lost,
    pub starts: u64,
    pub problem: Option<&'static str>,
    pub last_checkpoint: Option<Checkpoint>,
    pub history: Vec<Start>,
    marks: Vec<Mark>,
}

#[derive(Debug, Serialize)]
pub struct Lost {
    pub restarts: u64,
    pub stalls: u64,
    pub discarded: u64,
}

#[derive(Debug, Serialize)]
pub struct Checkpoint {
    /// Empty if it is known only as the one that was restored.
    pub name: String,
    pub step: u64,
    pub time_ms: u64,
    pub age_ms: u64,
}

#[derive(Debug, Serialize)]
pub struct Start {
    /// "start", "rewind", "fork" or "promotion".
    pub kind: &'static str,
    /// Counted from 0.
    pub stage: Option<u64>,
    pub copy_of: Option<String>,
    pub time_ms: u64,
    pub host: String,
    pub step: u64,
    pub end_ms: Option<u64>,
    pub end_step: u64,
    pub cause: Option<String>,
    /// For a restart, how the ids of the repeated step compare: "equal", "different" or "unknown".
    pub repeated_ids: Option<&'static str>,
    pub lost_ms: u64,
}

#[derive(Debug, Serialize)]
struct Mark {
    kind: String,
    time_ms: u64,
    duration_ms: u64,
    step: u64,
    name: String,
    node: Option<u64>,
    abandoned: bool,
}

fn unless_zero(number: u64) -> Option<u64> {
    Some(number).filter(|number| *number > 0)
}

fn kind_of(start: &JobStart) -> &'static str {
    if !start.is_restore {
        "start"
    } else if start.is_promotion {
        "promotion"
    } else if start.copy_of.is_empty() {
        "rewind"
    } else {
        "fork"
    }
}

impl HistoryView {
    #[must_use]
    pub fn of(history: &JobHistory) -> Self {
        let is_start = |start: &JobStart| !start.is_restore;
        let has_all = history.starts.iter().filter(|it| is_start(it)).count() as u64 >= history.starts_total;
        let first = history.starts.iter().position(is_start).filter(|_| has_all);
        let start = |(at, start): (usize, &JobStart)| Start {
            kind: kind_of(start),
            stage: start.stage,
            copy_of: Some(start.copy_of.clone()).filter(|name| !name.is_empty()),
            time_ms: start.time_ms,
            // The clients' label is "process 7 on host".
            host: start.worker.split_once(" on ").map_or(&*start.worker, |(_, host)| host).to_owned(),
            step: start.step,
            end_ms: unless_zero(start.end_ms),
            end_step: start.end_step,
            cause: Some(start.cause.clone()).filter(|cause| !cause.is_empty()),
            repeated_ids: match start.repeated_ids() {
                RepeatedIds::Equal => Some("equal"),
                RepeatedIds::Different => Some("different"),
                RepeatedIds::Unknown => (is_start(start) && Some(at) != first).then_some("unknown"),
            },
            lost_ms: start.lost_ms,
        };
        let mark = |mark: &JobMark| {
            let JobMark { time_ms, duration_ms, step, name, node, abandoned, .. } = mark.clone();
            let kind = mark.kind().as_str_name().to_lowercase();
            Mark { kind, time_ms, duration_ms, step, name, node: unless_zero(node), abandoned }
        };
        let checkpoint = |JobMark { name, step, time_ms, .. }| Checkpoint {
            name,
            step,
            time_ms,
            age_ms: history.as_of_ms.saturating_sub(time_ms),
        };
        HistoryView {
            steps_per_second: (history.step_ms > 0.0).then(|| 1e3 / history.step_ms),
            first_step_ms: unless_zero(history.first_step_ms),
            last_step_ms: unless_zero(history.last_step_ms),
            goodput: history.goodput(),
            elapsed_ms: history.elapsed_ms(),
            lost_ms: Lost {
                restarts: history.restart_ms,
                stalls: history.stall_ms,
                discarded: history.discarded_ms,
            },
            starts: history.starts_total,
            problem: history
                .problem()
                .map(|kind| if kind == Kind::CrashLoop { "crash loop" } else { "diverged" }),
            last_checkpoint: history.last_checkpoint.clone().map(checkpoint),
            history: history.starts.iter().enumerate().map(start).collect(),
            marks: history.marks.iter().map(mark).collect(),
        }
    }
}
