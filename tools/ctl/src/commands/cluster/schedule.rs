//! `evershardctl cluster schedule`.

use std::process::ExitCode;

use clap::{Args, ValueEnum};
use evershard_proto::v1::{CheckpointSchedule, ClusterScheduleRequest, JobDefinition};
use serde_json::json;

use crate::cli::{Global, Output};
use crate::commands::job::{JobView, RetentionArgs};
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;

#[derive(Debug, Args)]
#[command(after_help = "\
Without options, shows the schedule. Its checkpoints belong to --namespace '*', and are named cluster-000001,
cluster-000002 and so on. They do not contain the schedule, so set it again in a new cluster.

Examples:
  evershardctl cluster schedule --to s3://bucket/backups --every-minutes 60 --keep-last 24
  evershardctl cluster schedule --archive-for schedules
  evershardctl cluster schedule --off")]
pub(crate) struct ScheduleArgs {
    /// Directory or bucket, accessible from every node: file:///path, s3://bucket/path, gs://, az://.
    #[arg(long, value_name = "URL", requires = "every_minutes")]
    to: Option<String>,
    /// Interval between checkpoints. It may be a fraction.
    #[arg(long, value_name = "MINUTES", requires = "to")]
    every_minutes: Option<f64>,
    #[command(flatten)]
    retention: RetentionArgs,
    /// Disable the schedule. Existing checkpoints are kept.
    #[arg(long, conflicts_with_all = ["to", "every_minutes"])]
    off: bool,
    /// Whose log the archive keeps. It does not change the schedule.
    #[arg(long, value_enum, value_name = "WHOM")]
    archive_for: Option<ArchiveFor>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ArchiveFor {
    /// Every checkpoint that the cluster has written. This is the default.
    All,
    /// Only checkpoints of the cluster's schedule and of the schedules of unfinished jobs. The rest of the log is deleted,
    /// so other checkpoints can be restored but not replayed.
    Schedules,
}

pub(crate) async fn run(global: &Global, args: &ScheduleArgs) -> Result<ExitCode, CtlError> {
    let schedule = (args.off || args.to.is_some()).then(|| CheckpointSchedule {
        url: args.to.clone().unwrap_or_default(),
        // The servers refuse 0.
        every_ms: args
            .every_minutes
            .filter(|it| it.is_finite())
            .map_or(0, |minutes| (minutes * 60_000.0) as u64),
        every_steps: 0,
        keep_last: args.retention.keep_last.unwrap_or(0),
    });
    let mut connection = Connection::open(global).await?;
    let retention = args.retention.rules();
    if schedule.is_some() {
        let shown = connection.call("show the cluster's schedule", |node| async move {
            node.checkpoints().cluster_schedule(ClusterScheduleRequest::default()).await
        });
        let before = shown.await?.0.definition.unwrap_or_default();
        args.retention.confirm(
            &JobDefinition { checkpoints: schedule.clone(), retention, ..Default::default() },
            &before,
        )?;
        connection.begin_anew();
    }
    let archive_for_schedules = args.archive_for.map(|whom| whom == ArchiveFor::Schedules);
    let (described, _) = connection
        .call("schedule checkpoints of the cluster", |node| {
            let request =
                ClusterScheduleRequest { schedule: schedule.clone(), retention, archive_for_schedules };
            async move { node.checkpoints().cluster_schedule(request).await }
        })
        .await?;
    let view = JobView::of(&described).checkpoints;
    let archive_for = if described.is_archive_for_schedules { "schedules" } else { "all" };
    match global.output {
        Output::Json => output::json(&json!({ "checkpoints": view, "archive_for": archive_for }))?,
        Output::Table => {
            output::text_line(&view.map_or("no scheduled checkpoints".to_owned(), |it| it.to_text(false)))?;
            if described.is_archive_for_schedules {
                output::text_line("the archive keeps only the log of running schedules")?;
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}
