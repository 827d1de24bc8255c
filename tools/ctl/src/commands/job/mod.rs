//! `evershardctl job ...`.

pub(crate) mod list;
pub(crate) mod remove;
mod retention;
mod schedule;
mod seek;
mod show;
mod view;

use std::process::ExitCode;

use clap::Subcommand;
use evershard_proto::v1::{JobDescription, ListJobsRequest};

use crate::cli::Global;
use crate::connection::Connection;
use crate::error::CtlError;

pub(crate) use retention::RetentionArgs;
pub(crate) use view::JobView;

/// Manage training jobs and inspect their workers, clocks and waits.
#[derive(Debug, Subcommand)]
pub(crate) enum JobCommand {
    /// Show every job.
    #[command(after_help = "\
A job's state is one of:
- running: a worker is live.
- stalled: a worker is live, but no step has ended for 30 s, or for five times the last step's duration if
  that is longer. Restarts do not reset that timer. A stream with nothing to train is not stalled.
- dead: no worker is live, and one has lost its lease.
- finished: every worker has left.
- waiting: a worker has yet to join, and none is live or dead.
- aborted: a worker died under on_dead_worker=abort.

Example:
  evershardctl job list --output json | jq '.jobs[] | {name, slowest, fastest}'")]
    List,
    /// Show a job: each worker's clock and the workers it is waiting for.
    #[command(after_help = "Example:\n  evershardctl job show ml")]
    Show {
        /// The job's name.
        job: String,
    },
    /// Set or disable a job's checkpoint schedule.
    Schedule(schedule::ScheduleArgs),
    /// Set the offset of a partition of the job's stream, to skip events or to train them again.
    Seek(seek::SeekArgs),
    /// Remove a job and fence its workers, rejecting their later pushes. Tables are not affected.
    #[command(after_help = "Example:\n  evershardctl job remove ml --yes")]
    Remove {
        /// The job's name.
        job: String,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
    },
}

pub(crate) async fn run(global: &Global, command: &JobCommand) -> Result<ExitCode, CtlError> {
    match command {
        JobCommand::List => list::run(global).await,
        JobCommand::Show { job } => show::run(global, job).await,
        JobCommand::Schedule(args) => schedule::run(global, args).await,
        JobCommand::Seek(args) => seek::run(global, args).await,
        JobCommand::Remove { job, yes } => remove::run(global, job, *yes).await,
    }
}

/// All jobs, as the node says that answers for them.
pub(crate) async fn gather(connection: &Connection) -> Result<Vec<JobDescription>, CtlError> {
    let (reply, _) = connection
        .call("list the jobs", |node| async move { node.jobs().list_jobs(ListJobsRequest::default()).await })
        .await?;
    Ok(reply.jobs)
}

/// One job, with its history.
pub(crate) async fn with_history(
    connection: &Connection,
    name: &str,
) -> Result<Option<JobDescription>, CtlError> {
    let request = &ListJobsRequest { name: name.to_owned(), with_cursors: false, with_history: true };
    let listed =
        connection.call("describe a job", |node| async move { node.jobs().list_jobs(request.clone()).await });
    Ok(listed.await?.0.jobs.pop())
}

/// The job of this name.
async fn find(connection: &Connection, name: &str) -> Result<JobView, CtlError> {
    let jobs: Vec<JobView> = gather(connection).await?.iter().map(JobView::of).collect();
    let names: Vec<&str> = jobs.iter().map(|job| job.name.as_str()).collect();
    let existing = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    let found = jobs.into_iter().find(|job| job.name == name);
    found.ok_or_else(|| CtlError::Unknown { what: "job", name: name.to_owned(), existing })
}
