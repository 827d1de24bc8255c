//! `evershardctl run ...`.

mod discarded;
mod fork;
mod hosts;
mod list;
mod remove;
mod rewind;
mod show;
mod view;

use std::process::ExitCode;

use clap::Subcommand;

use crate::cli::Global;
use crate::error::CtlError;

pub(crate) use view::warn_of_users;

/// Inspect, rewind, fork and remove the runs of `evershard.torch.Run`.
#[derive(Debug, Subcommand)]
pub(crate) enum RunCommand {
    /// Show every run of the namespace, its recovery points, and the discarded runs that can be brought back.
    #[command(after_help = "Example:\n  evershardctl run list --output json | jq '.runs[] | {name, state}'")]
    List,
    /// Show a run's progress, its goodput, and its last 50 starts and rewinds.
    #[command(after_help = "\
Goodput is the share of the time since the first step that was not lost to restarts, stalls and discarded
steps. A stall is a gap of more than 2 s and five usual steps, whatever its cause, so a long validation counts.
Discarded steps count at the run's mean step time. The time after an orderly end does not count, and neither
does waiting for a stream.

A restart repeats the steps since the last commit. The column `repeated ids` says whether they looked up the
same ids again. If they are different, the data did not continue where it was.

For a run that `torchrun --rdzv-backend evershard` has started, it also lists the hosts, spares and takeovers.

Example:
  evershardctl run show ranker")]
    Show {
        /// The run's name.
        name: String,
    },
    Rewind(rewind::RewindArgs),
    Fork(fork::ForkArgs),
    /// Bring back the last run of this name that fresh=True or a fork has set aside.
    #[command(after_help = "\
The run returns with its tables, layers and position. If the run that has taken its name has trained, that one is
set aside in turn, so repeating the command undoes it.

Example:
  evershardctl run bring-back ranker --yes")]
    BringBack {
        /// The run's name.
        name: String,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
    },
    /// Remove a stopped run: its job, local state and recovery points, its tables unless another run uses them, and the
    /// discarded run of its name.
    #[command(after_help = "Example:\n  evershardctl run remove ranker --yes")]
    Remove {
        /// The run's name.
        name: String,
        /// Remove only the discarded run of this name.
        #[arg(long)]
        discarded: bool,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
    },
}

pub(crate) async fn run(global: &Global, command: &RunCommand) -> Result<ExitCode, CtlError> {
    if global.namespace.is_all() {
        return Err(CtlError::Usage { what: "runs are managed one namespace at a time, not in '*'".into() });
    }
    match command {
        RunCommand::List => list::run(global).await,
        RunCommand::Show { name } => show::run(global, name).await,
        RunCommand::Rewind(args) => rewind::run(global, args).await,
        RunCommand::Fork(args) => fork::run(global, args).await,
        RunCommand::BringBack { name, yes } => discarded::bring_back(global, name, *yes).await,
        RunCommand::Remove { name, discarded, yes } => remove::run(global, name, *discarded, *yes).await,
    }
}
