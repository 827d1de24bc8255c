//! `evershardctl node drain ID` and `node remove ID`.

use std::process::ExitCode;

use clap::Args;
use evershard_proto::v1::NodeExit;
use evershard_proto::v1::change_placement_request::Change;

use crate::cli::Global;
use crate::confirm::{announce, confirm};
use crate::error::CtlError;
use crate::placement::goal::Drained;
use crate::placement::{ChangeFlags, Operation};

#[derive(Debug, Args)]
#[command(after_help = "\
The node stays in the cluster and takes no replicas until the drain is cancelled.

Examples:
  evershardctl node drain 3
  evershardctl node drain 3 --cancel")]
pub(crate) struct DrainArgs {
    /// Node ID.
    id: u64,
    #[command(flatten)]
    flags: ChangeFlags,
}

#[derive(Debug, Args)]
#[command(after_help = "\
The node may be dead. Its ID can join again only with an empty data directory.

Example:
  evershardctl node remove 3 --yes")]
pub(crate) struct RemoveArgs {
    /// Node ID.
    id: u64,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    flags: ChangeFlags,
}

pub(crate) async fn drain(global: &Global, args: &DrainArgs) -> Result<ExitCode, CtlError> {
    let operation = Operation::open(global, format!("node drain {}", args.id)).await?;
    operation.expect_node(args.id)?;
    run(operation, NodeExit { node: args.id, remove: false }, &args.flags).await
}

pub(crate) async fn remove(global: &Global, args: &RemoveArgs) -> Result<ExitCode, CtlError> {
    let operation = Operation::open(global, format!("node remove {}", args.id)).await?;
    operation.expect_node(args.id)?;
    announce(operation.routing(), None);
    if !args.yes && !args.flags.cancel {
        eprintln!("once removed, node {} can join again only with an empty data directory", args.id);
        confirm("move its replicas away and remove it?")?;
    }
    run(operation, NodeExit { node: args.id, remove: true }, &args.flags).await
}

async fn run(operation: Operation, exit: NodeExit, flags: &ChangeFlags) -> Result<ExitCode, CtlError> {
    let NodeExit { node, remove } = exit;
    if flags.cancel {
        return operation.cancel(Change::CancelDrain(node)).await;
    }
    operation.start(Change::Drain(exit), &Drained { node, remove }, flags).await
}
