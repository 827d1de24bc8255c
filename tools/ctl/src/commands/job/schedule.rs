//! `evershardctl job schedule JOB`.

use std::process::ExitCode;

use clap::Args;
use evershard_proto::v1::{CheckpointSchedule, CreateJobRequest, JobDefinition};
use serde_json::json;

use super::RetentionArgs;
use crate::cli::{Global, Output};
use crate::confirm::announce;
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;

/// Have checkpoints of the namespace made while a job gets on, by the servers; or no more.
#[derive(Debug, Args)]
#[command(after_help = "\
Checkpoints are named JOB-000001, JOB-000002 and so on. None is created while the job is idle. If the server
cannot write to the target, the command fails and the schedule is unchanged. `job show` reports its status.

A failed checkpoint is retried after 15 s or, while workers train, after ten times the pause that it caused.

The rules count neither checkpoints that a restore has abandoned nor those with the same run.step as a newer
one. Those are deleted first.

Rules that keep less than the present ones need a confirmation and, with TLS, the role admin.

A job that is restored into another cluster keeps its schedule, but paused until it is set again. It then
continues within about 5 s if the original cluster was shut down, and 30 s after it is lost.
--keep-last then covers the job's earlier checkpoints up to the restored one. If ml-000002
is restored, for example, ml-000001 and ml-000002 are deleted in time, but the old cluster's ml-000003 stays,
because that cluster may still be training. A new job of the same name inherits nothing.

Examples:
  evershardctl job schedule ml --to file:///ckpt --every-minutes 10 --keep-last 6 --keep-hourly 24
  evershardctl job schedule ml --to s3://bucket/ml --every-steps 5000
  evershardctl job schedule ml --off")]
pub(crate) struct ScheduleArgs {
    /// The job's name.
    job: String,
    /// Directory or bucket, accessible from every node: file:///path, s3://bucket/path, gs://, az://.
    #[arg(long, value_name = "URL", required_unless_present = "off")]
    to: Option<String>,
    /// Interval between checkpoints.
    #[arg(long, value_name = "MINUTES", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    every_minutes: Option<u64>,
    /// Create a checkpoint each time the job's clock reaches a multiple of this.
    #[arg(long, value_name = "STEPS", value_parser = clap::value_parser!(u64).range(1..))]
    every_steps: Option<u64>,
    #[command(flatten)]
    retention: RetentionArgs,
    /// Disable the schedule. Existing checkpoints are kept.
    #[arg(long, conflicts_with_all = ["to", "every_minutes", "every_steps"])]
    off: bool,
}

pub(crate) async fn run(global: &Global, args: &ScheduleArgs) -> Result<ExitCode, CtlError> {
    let mut connection = Connection::open(global).await?;
    // Says which jobs there are, when there is none of this name.
    super::find(&connection, &args.job).await?;
    announce(&connection.routing, Some(&global.namespace));
    let jobs = super::gather(&connection).await?;
    let of_name = |definition: &JobDefinition| definition.name == args.job;
    let before = jobs.into_iter().filter_map(|job| job.definition).find(of_name).unwrap_or_default();
    let schedule = CheckpointSchedule {
        url: args.to.clone().unwrap_or_default(),
        every_ms: args.every_minutes.unwrap_or(0) * 60_000,
        every_steps: args.every_steps.unwrap_or(0),
        keep_last: args.retention.keep_last.unwrap_or(0),
    };
    let retention = args.retention.rules();
    let definition = JobDefinition { checkpoints: Some(schedule.clone()), retention, ..before.clone() };
    args.retention.confirm(&definition, &before)?;
    connection.begin_anew();
    connection
        .call("schedule checkpoints", |node| {
            let request = CreateJobRequest { definition: Some(definition.clone()), ..Default::default() };
            async move { node.jobs().create_job(request).await }
        })
        .await?;
    match global.output {
        Output::Json => output::json(&json!({
            "job": args.job,
            "to": (!args.off).then_some(schedule.url),
            "every_ms": schedule.every_ms,
            "every_steps": schedule.every_steps,
            "keep_last": schedule.keep_last,
        }))?,
        Output::Table if args.off => eprintln!("scheduled checkpoints are off for job {}", args.job),
        Output::Table => {
            eprintln!("checkpoints are made in {} while job {} makes progress", schedule.url, args.job)
        }
    }
    Ok(ExitCode::SUCCESS)
}
