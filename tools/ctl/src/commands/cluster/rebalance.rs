//! `evershardctl cluster rebalance`.

use std::process::ExitCode;

use clap::Args;
use evershard_proto::v1::change_placement_request::Change;

use crate::cli::Global;
use crate::error::CtlError;
use crate::placement::goal::Balanced;
use crate::placement::{ChangeFlags, Operation};

#[derive(Debug, Args)]
#[command(after_help = "\
--cancel cancels the moves that only balance, and pauses balancing until the next `cluster rebalance`.

That also pauses automatic splits. The command is refused if the servers have --auto-balance=false.

Like every command that moves or splits replicas, it prints the remaining moves and bytes, the phase, an
estimate and any obstacles. --timeout limits each poll, not the total. It exits with 1 if the goal is not
reached and no move runs or is planned for five seconds. JSON output has operation, state (done, started,
cancelled or dry-run), replicas, balance_paused, draining, running, planned, splits, obstacles and, while rows
are copied, copies.

Examples:
  evershardctl cluster rebalance --dry-run
  evershardctl cluster rebalance")]
pub(crate) struct RebalanceArgs {
    /// Show the running and planned moves, and change nothing.
    #[arg(long, conflicts_with_all = ["cancel", "no_wait"])]
    dry_run: bool,
    #[command(flatten)]
    flags: ChangeFlags,
}

pub(crate) async fn run(global: &Global, args: &RebalanceArgs) -> Result<ExitCode, CtlError> {
    let operation = Operation::open(global, "cluster rebalance".to_owned()).await?;
    if args.dry_run {
        operation.show()
    } else if args.flags.cancel {
        operation.cancel(Change::Balance(false)).await
    } else {
        operation.start(Change::Balance(true), &Balanced, &args.flags).await
    }
}
