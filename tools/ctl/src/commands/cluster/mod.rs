//! `evershardctl cluster ...`.

mod init;
mod raise_version;
mod rebalance;
mod schedule;
mod set_replicas;
mod unsafe_recover;

use std::process::ExitCode;

use clap::Subcommand;

use crate::cli::Global;
use crate::error::CtlError;

/// Initialise, rebalance, upgrade or recover the cluster.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Create the cluster, exactly once.
    Init(init::InitArgs),
    /// Spread replicas evenly over the nodes.
    Rebalance(rebalance::RebalanceArgs),
    /// Change the number of replicas per shard.
    SetReplicas(set_replicas::SetReplicasArgs),
    /// Show, set or disable the checkpoint schedule of the whole cluster.
    Schedule(schedule::ScheduleArgs),
    /// Enable the new build's features after upgrading every node.
    RaiseVersion(raise_version::RaiseVersionArgs),
    /// Recover from one surviving node after losing a majority of disks.
    UnsafeRecover(unsafe_recover::UnsafeRecoverArgs),
}

pub(crate) async fn run(global: &Global, command: &ClusterCommand) -> Result<ExitCode, CtlError> {
    match command {
        ClusterCommand::Init(args) => init::run(global, args).await,
        ClusterCommand::Rebalance(args) => rebalance::run(global, args).await,
        ClusterCommand::SetReplicas(args) => set_replicas::run(global, args).await,
        ClusterCommand::Schedule(args) => schedule::run(global, args).await,
        ClusterCommand::RaiseVersion(args) => raise_version::run(global, args).await,
        ClusterCommand::UnsafeRecover(args) => unsafe_recover::run(global, args).await,
    }
}
