//! `evershardctl cluster set-replicas N`.

use std::process::ExitCode;

use clap::{Args, value_parser};
use evershard_proto::limits::REPLICAS_MAX;
use evershard_proto::v1::change_placement_request::Change;

use crate::cli::Global;
use crate::confirm::{announce, confirm};
use crate::error::CtlError;
use crate::placement::goal::Replicated;
use crate::placement::{ChangeFlags, Operation};

#[derive(Debug, Args)]
#[command(after_help = "\
--cancel returns to the count before the last change. Lowering the count deletes replicas, so the command
asks on a terminal and warns otherwise.

Examples:
  evershardctl cluster set-replicas 5
  evershardctl cluster set-replicas --cancel")]
pub(crate) struct SetReplicasArgs {
    /// Replicas per shard.
    #[arg(value_name = "N", required_unless_present = "cancel")]
    #[arg(value_parser = value_parser!(u32).range(1..=i64::from(REPLICAS_MAX)))]
    count: Option<u32>,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    flags: ChangeFlags,
}

pub(crate) async fn run(global: &Global, args: &SetReplicasArgs) -> Result<ExitCode, CtlError> {
    let operation = Operation::open(global, "cluster set-replicas".to_owned()).await?;
    let count = args.count.filter(|_| !args.flags.cancel);
    let placement = operation.placement();
    // 0 means that there is nothing to cancel.
    let previous = Some(placement.previous_replicas).filter(|count| *count > 0).unwrap_or(placement.replicas);
    if let Some(warning) = warning(placement.replicas, count.unwrap_or(previous)) {
        announce(operation.routing(), None);
        eprintln!("warning: {warning}");
        if !args.yes {
            confirm("change the replica count?")?;
        }
    }
    match count {
        Some(count) => operation.start(Change::Replicas(count), &Replicated(count), &args.flags).await,
        None => operation.cancel(Change::Replicas(0)).await,
    }
}

fn warning(now: u32, next: u32) -> Option<String> {
    let risk = match next {
        ..=1 => "one lost disk then loses data".to_owned(),
        2 => "one failed node then stops its shards".to_owned(),
        _ => format!("a shard then stops when {} of its nodes fail", next.div_ceil(2)),
    };
    (next < now).then(|| format!("this lowers the replicas per shard from {now} to {next}: {risk}"))
}
