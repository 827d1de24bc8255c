//! `evershardctl run ...`.

mod list;
mod remove;
mod view;

use std::process::ExitCode;

use clap::Subcommand;

use crate::cli::Global;
use crate::error::CtlError;

/// List and remove the runs of `evershard.torch.Run`.
#[derive(Debug, Subcommand)]
pub(crate) enum RunCommand {
    /// Show every run of the namespace.
    #[command(after_help = "Example:\n  evershardctl run list --output json | jq '.runs[] | {name, state}'")]
    List,
    /// Remove a stopped run: its job, its local state, and its tables unless another run uses them.
    #[command(after_help = "Example:\n  evershardctl run remove ranker --yes")]
    Remove {
        /// The run's name.
        name: String,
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
        RunCommand::Remove { name, yes } => remove::run(global, name, *yes).await,
    }
}
