//! `evershardctl shard move SHARD --to NODE`.

use std::process::ExitCode;

use clap::Args;
use evershard_proto::v1::ReplicaMove;
use evershard_proto::v1::change_placement_request::Change;

use crate::cli::Global;
use crate::error::CtlError;
use crate::placement::goal::Moved;
use crate::placement::{ChangeFlags, Operation};

#[derive(Debug, Args)]
#[command(after_help = "\
Automatic balancing leaves the moved replica alone for 10 minutes.

Examples:
  evershardctl shard move 3 --from 1 --to 4
  evershardctl shard move 3 --cancel")]
pub(crate) struct MoveArgs {
    /// Shard ID.
    shard: u32,
    /// ID of the node that receives the replica.
    #[arg(long, value_name = "NODE", required_unless_present = "cancel")]
    to: Option<u64>,
    /// ID of the node that loses its replica [default: the fullest node that hosts one].
    #[arg(long, value_name = "NODE")]
    from: Option<u64>,
    #[command(flatten)]
    flags: ChangeFlags,
}

pub(crate) async fn run(global: &Global, args: &MoveArgs) -> Result<ExitCode, CtlError> {
    let MoveArgs { shard, from, .. } = *args;
    let operation = Operation::open(global, format!("shard move {shard}")).await?;
    super::find(operation.routing(), shard)?;
    let Some(to) = args.to.filter(|_| !args.flags.cancel) else {
        return operation.cancel(Change::CancelMove(shard)).await;
    };
    from.into_iter().chain([to]).try_for_each(|node| operation.expect_node(node))?;
    let step = ReplicaMove { shard, from_node: from.unwrap_or(0), to_node: to, ..Default::default() };
    operation.start(Change::Move(step), &Moved { shard, from, to }, &args.flags).await
}
