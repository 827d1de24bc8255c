//! `evershardctl status`: asks one node for the routing table, every node for its replicas, and merges the answers.

mod gather;
mod print;
mod view;

use std::process::ExitCode;

use clap::Args;

use crate::cli::{Global, Output};
use crate::error::CtlError;
use crate::output;

pub(crate) use evershard_health::META_GROUP;
pub(crate) use print::bytes;
pub(crate) use view::{ClusterView, NodeView, ReplicaView, ShardView, TableView, TensorView};

/// Nodes, shards, replicas and tables in one look.
#[derive(Debug, Args)]
#[command(after_help = "\
Unreachable nodes are shown as down; the exit code is 0 if at least one node responds. Each replica computes
its digest at its own applied index, so use `scrub` to compare replicas under load.

Examples:
  evershardctl status
  evershardctl status --output json | jq '.nodes[] | select(.state == \"down\") | .id'
  watch -n1 evershardctl status")]
pub(crate) struct StatusArgs {
    /// Compute every replica's digest (reads all rows). JSON output includes digests unless --no-digest is
    /// set.
    #[arg(long, conflicts_with = "no_digest")]
    digest: bool,
    /// Omit digests from JSON output.
    #[arg(long)]
    no_digest: bool,
}

pub(crate) async fn run(global: &Global, args: &StatusArgs) -> Result<ExitCode, CtlError> {
    let digest = args.digest || (global.output == Output::Json && !args.no_digest);
    let mut view = ClusterView::gather(global, digest).await?;
    view.tables.retain(|table| global.lists(&table.name));
    match global.output {
        Output::Json => output::json(&view)?,
        Output::Table => output::text_line(&view.to_text(digest))?,
    }
    Ok(ExitCode::SUCCESS)
}
