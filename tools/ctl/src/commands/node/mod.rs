//! `evershardctl node ...`.

mod list;

use std::process::ExitCode;

use clap::Subcommand;

use crate::cli::Global;
use crate::error::CtlError;

/// Inspect nodes (server processes).
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List all nodes, their reachability and what they host.
    #[command(
        after_help = "Example:\n  evershardctl node list --output json | jq '.nodes[] | select(.state != \"up\")'"
    )]
    List,
}

pub(crate) async fn run(global: &Global, command: &NodeCommand) -> Result<ExitCode, CtlError> {
    match command {
        NodeCommand::List => list::run(global).await,
    }
}
