//! `evershardctl node ...`.

mod drain;
mod list;

use std::process::ExitCode;

use clap::Subcommand;

use crate::cli::Global;
use crate::error::CtlError;

/// Inspect, drain and remove nodes (server processes).
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List all nodes, their reachability and what they host.
    #[command(
        after_help = "Example:\n  evershardctl node list --output json | jq '.nodes[] | select(.state != \"up\")'"
    )]
    List,
    /// Move every replica off a node.
    Drain(drain::DrainArgs),
    /// Drain a node, then remove it from the cluster.
    Remove(drain::RemoveArgs),
}

pub(crate) async fn run(global: &Global, command: &NodeCommand) -> Result<ExitCode, CtlError> {
    match command {
        NodeCommand::List => list::run(global).await,
        NodeCommand::Drain(args) => drain::drain(global, args).await,
        NodeCommand::Remove(args) => drain::remove(global, args).await,
    }
}
