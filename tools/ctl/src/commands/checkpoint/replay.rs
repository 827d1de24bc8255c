//! `evershardctl checkpoint replay`, and what `restore` does first when it is to go to a point behind a checkpoint.

use std::process::ExitCode;
use std::time::Duration;

use clap::{ArgGroup, Args};
use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::target::Target;
use evershard_checkpoint::when::when;
use evershard_proto::v1::replay_checkpoint_event::Event;
use evershard_proto::v1::replay_checkpoint_request::To;
use evershard_proto::v1::{ReplayCheckpointRequest, ReplayDone};
use indicatif::ProgressBar;
use serde::Serialize;

use super::events::Work;
use super::point::PointArgs;
use crate::cli::{Global, Output};
use crate::commands::status::bytes;
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;

const WORK: Work = Work {
    action: "replay a checkpoint",
    look: "the outcome is unknown, `evershardctl checkpoint list` shows whether it is there",
};

/// Take a checkpoint to a later point with the archived log. The result is another checkpoint.
#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("needed").args(["to_step", "to_time", "to_index", "to_latest"]).required(true),
    after_help = "\
Creates a new checkpoint without changing the cluster. You can inspect, compare, export and restore it like
any other. The servers must have been archiving their log since before the source checkpoint (`evershard
server --archive URL`). Each shard is replayed on one node, which needs disk space for it.

Replay is idempotent. SSP and ASP jobs, and other jobs caught in a step, return to a step that all shards
have, and some shards may include later pushes. --to-step and --to-time cross splits, and upload each split
shard once more. --to-index leaves the other shards at the checkpoint. Refused are:
- a point after a full restore, an unsafe recovery or a gap (a backlog above the servers'
  --archive-hold-bytes);
- a point at which only some shards have replaced or dropped a table;
- a step that ran both before and after a restore, and an index after a split;
- a time among entries that lost their times, because a shard's servers all restarted before the first upload;
- any time, and --to-latest, if a wrong clock has put a shard's time over a minute ahead. --to-step still
  works.

If an unsafe recovery or a rollback lost archived entries, the archive continues in a new folder, and earlier
checkpoints replay along the lost history. To find that out, a restarted cluster archives nothing until every
shard has had a leader.

Examples:
  evershardctl checkpoint replay day-1 --from s3://bucket/model --to-step ml:120000
  evershardctl checkpoint replay day-1 --from file:///ckpt --to-time 2026-12-20T09:30:00Z --as before-the-nan
  evershardctl checkpoint replay day-1 --from file:///ckpt --to-index 0:8812,1:8790 --output json"
)]
pub(crate) struct ReplayArgs {
    /// Source checkpoint. The latest one before the target point replays fastest.
    name: CheckpointName,
    /// Directory or bucket, accessible from every node: file:///path, s3://bucket/path, gs://, az://.
    #[arg(long, value_name = "URL")]
    from: String,
    #[command(flatten)]
    point: PointArgs,
    #[command(flatten)]
    made: MadeArgs,
}

/// Where the log is, and what the result is called.
#[derive(Debug, Clone, Default, Args)]
pub(super) struct MadeArgs {
    /// Log archive location [default: --from if it has the log, or else the servers' archive].
    #[arg(long, value_name = "URL", requires = "point")]
    archive: Option<String>,
    /// Name of the new checkpoint [default: derived from the source name and the target point].
    #[arg(long = "as", value_name = "NAME", requires = "point")]
    as_name: Option<CheckpointName>,
}

#[derive(Debug, Serialize)]
struct ReplayedView {
    name: String,
    bytes_total: u64,
    bytes_added: u64,
    shards: Vec<ShardView>,
    jobs: Vec<JobView>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    incomplete: Vec<String>,
}

#[derive(Debug, Serialize)]
struct ShardView {
    id: u32,
    index: u64,
}

#[derive(Debug, Serialize)]
struct JobView {
    name: String,
    steps: u64,
    exact: bool,
}

impl From<ReplayDone> for ReplayedView {
    fn from(done: ReplayDone) -> Self {
        let shard =
            |shard: evershard_proto::v1::ShardIndex| ShardView { id: shard.shard, index: shard.index };
        let job = |job: evershard_proto::v1::ReplayedJob| JobView {
            name: job.name,
            steps: job.steps,
            exact: job.exact,
        };
        ReplayedView {
            name: done.name,
            bytes_total: done.bytes_total,
            bytes_added: done.bytes_added,
            shards: done.shards.into_iter().map(shard).collect(),
            jobs: done.jobs.into_iter().map(job).collect(),
            incomplete: done.incomplete,
        }
    }
}

pub(crate) async fn run(global: &Global, args: &ReplayArgs) -> Result<ExitCode, CtlError> {
    let done = make(global, (&args.name, &args.from), &args.point, &args.made).await?;
    let Some(view) = done.map(ReplayedView::from) else { return Ok(ExitCode::from(1)) };
    super::warn_incomplete(&view.name, &view.incomplete);
    match global.output {
        Output::Json => output::json(&view)?,
        Output::Table => {
            output::text_line(&format!(
                "checkpoint {}: {}, {} of them added",
                view.name,
                bytes(view.bytes_total),
                bytes(view.bytes_added)
            ))?;
            let jobs =
                view.jobs.iter().map(|job| [job.name.clone(), job.steps.to_string(), job.exact.to_string()]);
            if !view.jobs.is_empty() {
                output::print(&output::table(["job", "clock", "exact"], jobs))?;
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Has the cluster make the checkpoint of a point, and says on stderr what is not exact about it.
/// `None` if the checkpoint itself is the latest point.
pub(super) async fn make(
    global: &Global,
    (name, url): (&CheckpointName, &str),
    point: &PointArgs,
    made: &MadeArgs,
) -> Result<Option<ReplayDone>, CtlError> {
    for url in [Some(url), made.archive.as_deref()].into_iter().flatten() {
        Target::check_url(url)?;
    }
    let mut connection = Connection::open(global).await?;
    let mut request = ReplayCheckpointRequest {
        url: url.to_owned(),
        name: name.to_string(),
        archive: made.archive.clone().unwrap_or_default(),
        as_name: made.as_name.as_ref().map(ToString::to_string).unwrap_or_default(),
        to: point.to(),
    };
    if point.to_latest {
        let reach = super::reach::ask(&connection, &request).await?;
        if !reach.missing.is_empty() {
            let until = when(reach.last_ms);
            return Err(CtlError::ArchiveGap { name: name.to_string(), missing: reach.missing, until });
        }
        if reach.last_ms == reach.first_ms {
            eprintln!("the archive has nothing after checkpoint {name}");
            return Ok(None);
        }
        request.to = Some(To::TimeMs(reach.last_ms));
        connection.begin_anew();
    }
    // Shown on a terminal only.
    let spinner = ProgressBar::new_spinner().with_message("looking for the point in the archive");
    spinner.enable_steady_tick(Duration::from_millis(100));
    let begun = WORK.begin(&connection, |node| {
        let request = request.clone();
        async move { node.checkpoints().replay_checkpoint(request).await }
    });
    let mut events = begun.await?;
    let done = loop {
        match events.next().await?.and_then(|event| event.event) {
            Some(Event::Progress(progress)) => spinner.set_message(format!(
                "{} log entries replayed; {} of {} shards",
                progress.entries, progress.shards_done, progress.shards
            )),
            Some(Event::Done(done)) => break done,
            None => return Err(events.no_result()),
        }
    };
    spinner.finish_and_clear();
    if done.existed {
        eprintln!("checkpoint {} was there already, of the same point", done.name);
    }
    for job in done.jobs.iter().filter(|job| !job.exact) {
        if done.incomplete.contains(&job.name) {
            eprintln!(
                "job {:?} is not exact at clock {}: its dense layers and other local state are older than its tables, and \
                 independent workers may repeat pushes. `evershardctl run rewind` takes a run back exactly",
                job.name, job.steps
            );
            continue;
        }
        eprintln!(
            "job {:?} was running at this point, so its state is not exact: some shards may have pushes \
             after clock {}, which its workers will repeat",
            job.name, job.steps
        );
    }
    Ok(Some(done))
}

#[cfg(test)]
mod tests {
    use super::*;
    use evershard_proto::v1::{ReplayedJob, ShardIndex};

    #[test]
    fn the_json_has_the_stable_shape() {
        let done = ReplayDone {
            name: "a-at-ml-3".into(),
            existed: false,
            shards: vec![ShardIndex { shard: 3, index: 9 }],
            jobs: vec![ReplayedJob { name: "ml".into(), steps: 3, exact: true }],
            bytes_total: 5,
            bytes_added: 4,
            incomplete: Vec::new(),
        };
        let json = serde_json::to_string(&ReplayedView::from(done)).unwrap();
        let expected = r#"{"name":"a-at-ml-3","bytes_total":5,"bytes_added":4,"shards":[{"id":3,"index":9}],"jobs":[{"name":"ml","steps":3,"exact":true}]}"#;
        assert_eq!(json, expected);
    }
}
