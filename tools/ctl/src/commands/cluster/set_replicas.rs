//! `evershardctl cluster set-replicas N`.

use std::process::ExitCode;

use clap::{Args, value_parser};
use evershard_proto::limits::REPLICAS_MAX;
use evershard_proto::v1::change_placement_request::Change;

use crate::cli::Global;
use crate::error::CtlError;
use crate::placement::goal::Replicated;
use crate::placement::{ChangeFlags, Operation};

#[derive(Debug, Args)]
#[command(after_help = "\
--cancel returns to the count before the last change.

Examples:
  evershardctl cluster set-replicas 5
  evershardctl cluster set-replicas --cancel")]
pub(crate) struct SetReplicasArgs {
    /// Replicas per shard.
    #[arg(value_name = "N", required_unless_present = "cancel")]
    #[arg(value_parser = value_parser!(u32).range(1..=i64::from(REPLICAS_MAX)))]
    count: Option<u32>,
    #[command(flatten)]
    flags: ChangeFlags,
}

pub(crate) async fn run(global: &Global, args: &SetReplicasArgs) -> Result<ExitCode, CtlError> {
    let operation = Operation::open(global, "cluster set-replicas".to_owned()).await?;
    match args.count.filter(|_| !args.flags.cancel) {
        Some(count) => operation.start(Change::Replicas(count), &Replicated(count), &args.flags).await,
        None => operation.cancel(Change::Replicas(0)).await,
    }
}
