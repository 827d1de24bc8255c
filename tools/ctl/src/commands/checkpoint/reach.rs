//! `evershardctl checkpoint reach`.

use std::process::ExitCode;

use clap::Args;
use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::target::Target;
use evershard_checkpoint::when::when;
use evershard_proto::v1::{JobReach, Reach, ReplayCheckpointRequest};
use serde_json::json;

use super::events::Work;
use crate::cli::{Global, Output};
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;

const WORK: Work = Work { action: "read the archive", look: "nothing has changed" };

#[derive(Debug, Args)]
#[command(after_help = "\
Any cluster that can read the checkpoint and the archive answers this, also a new and empty one.

Example:
  evershardctl checkpoint reach day-1 --from s3://bucket/model")]
pub(crate) struct ReachArgs {
    /// The checkpoint's name.
    name: CheckpointName,
    /// Directory or bucket with the checkpoint.
    #[arg(long, value_name = "URL")]
    from: String,
    /// Where the log was archived [default: --from if it is there, otherwise the nodes' --archive].
    #[arg(long, value_name = "URL")]
    archive: Option<String>,
}

pub(super) async fn ask(
    connection: &Connection,
    request: &ReplayCheckpointRequest,
) -> Result<Reach, CtlError> {
    let begun = WORK.begin(connection, |node| {
        let request = request.clone();
        async move { node.checkpoints().get_reach(request).await }
    });
    let mut events = begun.await?;
    events.next().await?.ok_or_else(|| events.no_result())
}

pub(crate) async fn run(global: &Global, args: &ReachArgs) -> Result<ExitCode, CtlError> {
    args.archive.iter().chain([&args.from]).try_for_each(|url| Target::check_url(url))?;
    let request = ReplayCheckpointRequest {
        url: args.from.clone(),
        name: args.name.to_string(),
        archive: args.archive.clone().unwrap_or_default(),
        ..ReplayCheckpointRequest::default()
    };
    let Reach { first_ms, last_ms, jobs, missing } = ask(&Connection::open(global).await?, &request).await?;
    if !missing.is_empty() {
        eprintln!("warning: {}", output::printable(&missing));
    }
    match global.output {
        Output::Json => {
            let job = |job: &JobReach| json!({ "name": job.name, "first_step": job.first_step, "last_step": job.last_step });
            let jobs = Vec::from_iter(jobs.iter().map(job));
            output::json(&json!({ "first_ms": first_ms, "last_ms": last_ms, "jobs": jobs }))?;
        }
        Output::Table => {
            let steps = |job: &JobReach| {
                [format!("clock of {}", job.name), job.first_step.to_string(), job.last_step.to_string()]
            };
            let time = ["time (utc)".to_owned(), when(first_ms), when(last_ms)];
            output::print(&output::table(
                ["", "first", "last"],
                [time].into_iter().chain(jobs.iter().map(steps)),
            ))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
