//! `evershardctl cluster raise-version`: from now on the cluster may use what every node's build knows.

use std::process::ExitCode;

use clap::Args;
use evershard_proto::v1::RaiseVersionRequest;
use serde_json::json;

use crate::cli::{Global, Output};
use crate::confirm::{announce, confirm};
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;

/// Enable the features and formats of a newer release. Every node must run a build that supports them.
#[derive(Debug, Args)]
#[command(after_help = "\
Run this once every node is upgraded and no rollback is planned: older builds cannot join afterwards.
`evershardctl status --output json` shows `cluster.cluster_version`.

Example:
  evershardctl cluster raise-version --yes")]
pub(crate) struct RaiseVersionArgs {
    /// Target cluster version [default: the highest that the nodes' build supports].
    #[arg(long, value_name = "N")]
    to: Option<u32>,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
}

pub(crate) async fn run(global: &Global, args: &RaiseVersionArgs) -> Result<ExitCode, CtlError> {
    let mut connection = Connection::open_at_any_version(global).await?;
    announce(&connection.routing, None);
    if !args.yes {
        eprintln!("no node can go back to an older build once the cluster version is raised");
        confirm("raise the cluster version?")?;
    }
    connection.begin_anew();
    let request = RaiseVersionRequest { version: args.to };
    let (reply, _) = connection
        .call("raise the cluster version", |node| async move { node.admin().raise_version(request).await })
        .await?;
    let version = reply.version;
    match global.output {
        Output::Json => output::json(&json!({ "cluster_version": version }))?,
        Output::Table => output::text_line(&format!("cluster version {version}"))?,
    }
    Ok(ExitCode::SUCCESS)
}
