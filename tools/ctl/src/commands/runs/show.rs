//! `evershardctl run show NAME`.

use std::process::ExitCode;

use evershard_checkpoint::when::when;
use evershard_health::{HistoryView, LaunchView, Start};
use evershard_proto::v1::JobDescription;
use serde::Serialize;

use super::rewind::place;
use super::view::{RUNNING, RunView, find, gather};
use crate::cli::{Global, Output};
use crate::commands::job::{self};
use crate::connection::Connection;
use crate::duration::{ago, duration};
use crate::error::CtlError;
use crate::output::{self, printable};

#[derive(Serialize)]
struct ShowView<'a> {
    #[serde(flatten)]
    run: &'a RunView,
    /// Null if the run has no job, or the servers keep no history.
    host_loss: Option<HostLoss>,
    /// Null unless torchrun has started the run with the rendezvous backend.
    launch: Option<LaunchView>,
    #[serde(flatten)]
    history: HistoryView,
}

/// What losing all of the run's hosts would cost now.
#[derive(Serialize)]
struct HostLoss {
    protection: Protection,
    steps: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum Protection {
    /// It has resident rows. The cluster does not know how many steps follow the last commit.
    Commit,
    Stored,
    Mirror,
    Checkpoint,
    None,
}

impl HostLoss {
    fn of(run: &RunView, job: &JobDescription) -> Option<Self> {
        let step = run.step.unwrap_or(run.clock);
        let (protection, steps) = match &job.history.as_ref()?.last_checkpoint {
            _ if job.is_state_stored && run.has_spans && run.state == RUNNING => (Protection::Commit, 0),
            _ if job.is_state_stored => (Protection::Stored, 0),
            _ if job.is_state_mirrored => (Protection::Mirror, 0),
            Some(last) => (Protection::Checkpoint, step.saturating_sub(last.step)),
            None => (Protection::None, step),
        };
        Some(HostLoss { protection, steps })
    }

    fn to_text(&self) -> String {
        match self.protection {
            Protection::Commit => "the steps since its last commit, because it has resident rows".to_owned(),
            Protection::Stored => "nothing, because the cluster has stored its state".to_owned(),
            Protection::Mirror => "nothing, because its state is mirrored".to_owned(),
            Protection::Checkpoint => format!("{} steps, back to that checkpoint", self.steps),
            Protection::None => {
                format!("the layers of step {}: it has no mirror and no checkpoint", self.steps)
            }
        }
    }
}

pub(super) async fn run(global: &Global, name: &str) -> Result<ExitCode, CtlError> {
    let connection = Connection::open(global).await?;
    let runs = gather(global, &connection).await?;
    let run = find(&runs, name)?;
    let job = job::with_history(&connection, name).await?.unwrap_or_default();
    let history = HistoryView::of(&job.history.clone().unwrap_or_default());
    let launch = job.launch.as_ref().map(LaunchView::of);
    let view = ShowView { run, host_loss: HostLoss::of(run, &job), launch, history };
    if global.output == Output::Json {
        return output::json(&view).map(|()| ExitCode::SUCCESS);
    }
    summary(&view, &job).iter().try_for_each(|line| output::text_line(&printable(line)))?;
    let rows = view.history.history.iter().enumerate().map(|(at, start)| {
        [
            when(start.time_ms),
            printable(&event(start, &view.history.history[at + 1..], &run.stages)),
            printable(&start.host),
            format!("{} to {}", start.step, start.end_step),
            duration(start.lost_ms),
            start.repeated_ids.unwrap_or("-").to_owned(),
            printable(start.cause.as_deref().unwrap_or("-")),
        ]
    });
    if rows.len() > 0 {
        output::text_line("")?;
        output::print(&output::table(
            ["when (utc)", "event", "host", "steps", "lost", "repeated ids", "ended by"],
            rows,
        ))?;
    }
    view.launch.as_ref().map(super::hosts::print).transpose()?;
    Ok(ExitCode::SUCCESS)
}

/// Such as "start of day-3" or "promotion of trial". A stage that a `later` restore has undone has only its number.
fn event(start: &Start, later: &[Start], stages: &[Option<String>]) -> String {
    let stage = start.stage.filter(|_| !stages.is_empty()).map(|stage| {
        let is_undone = later.iter().any(|other| other.stage.is_some_and(|other| other < stage));
        let label = stages.get(stage as usize).filter(|_| !is_undone).cloned().flatten();
        label.unwrap_or_else(|| format!("stage {}", stage + 1))
    });
    match (&start.copy_of, stage) {
        (Some(source), _) => format!("{} of {source}", start.kind),
        (None, Some(stage)) if start.kind == "start" => format!("start of {stage}"),
        (None, Some(stage)) => format!("{} to {stage}", start.kind),
        (None, None) => start.kind.to_owned(),
    }
}

fn summary(ShowView { run, host_loss, history, .. }: &ShowView<'_>, job: &JobDescription) -> Vec<String> {
    let state = history.problem.unwrap_or(if job.stalled_ms > 0 { "stalled" } else { run.state });
    let mut lines = vec![format!("{}: {state}, at {}", run.name, place(run.position(), run.clock))];
    lines.extend(run.stepwise.iter().map(|reason| format!("commits every step, because it {reason}")));
    let Some((loss, now)) = host_loss.as_ref().zip(job.history.as_ref().map(|it| it.as_of_ms)) else {
        return lines;
    };
    if let Some(last) = history.last_step_ms {
        let rate =
            history.steps_per_second.filter(|_| state == RUNNING).map(|rate| format!("; {rate:.2} steps/s"));
        lines.push(format!("last step: {}{}", ago(now.saturating_sub(last)), rate.unwrap_or_default()));
    }
    for worker in &job.workers {
        lines.extend(
            worker.delay().word().map(|delay| format!("rank {} is {delay}: {}", worker.rank, worker.name)),
        );
    }
    let last = history.last_checkpoint.as_ref().map_or("none".to_owned(), |last| {
        let name = if last.name.is_empty() { "the restored one" } else { &last.name };
        format!("{name}, at step {}, {}", last.step, ago(last.age_ms))
    });
    lines.push(format!("last complete checkpoint: {last}"));
    lines.push(format!("losing its hosts now would cost: {}", loss.to_text()));
    lines.extend(history.goodput.map(|goodput| {
        let lost = &history.lost_ms;
        let [all, restarts, stalls, discarded] = [history.elapsed_ms, lost.restarts, lost.stalls, lost.discarded].map(duration);
        let percent = 100.0 * goodput;
        format!("goodput: {percent:.1}% of {all}; lost {restarts} to restarts, {stalls} to stalls, {discarded} to discarded steps")
    }));
    lines
}
