//! Raising the cluster version: when something first needs it or an operator says so, and every node says that its build knows it.
//!
//! Not raised by itself: as long as nobody asks for what it brings, nodes may go back to an older build. A new cluster begins with
//! the highest that its nodes know, unless it is told otherwise: there is no older build that it was of.
//!
//! Invariant: the version is raised only after every registered node has answered that it knows it, except to remove a dead one. A node that registers
//! meanwhile is asked when it is let in (`admission`).
//!
//! Not here: what it gates (`meta/cluster_version.rs`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_model::CLUSTER_VERSION_MAX;
use evershard_proto::shard_command::CLUSTER_VERSION_AFTER_LOSS;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{ErrorKind, NodeAddress, RaiseClusterVersion};
use futures_util::future::try_join_all;

use super::proposer::Proposer;
use crate::error::RequestError;
use crate::peer::{PeerClients, RecoveryEpoch};
use crate::replica::MetaView;

const ASK_WITHIN: Duration = Duration::from_secs(2);
const DEADLINE: Duration = Duration::from_secs(20);

/// Raises the cluster version.
#[derive(new)]
pub struct VersionGate {
    config: Arc<ServerConfig>,
    peers: Arc<PeerClients>,
    recovery: RecoveryEpoch,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
}

impl VersionGate {
    /// Raises the cluster version to `version` at least, or to the highest that this build knows; answers what it is then.
    ///
    /// # Errors
    /// NOT_INITIALIZED without a cluster; INVALID naming a node whose build is too old, UNAVAILABLE naming one that does not answer.
    pub async fn raise_cluster_version(&self, version: Option<u32>) -> Result<u32, RequestError> {
        self.view.require_cluster()?;
        let version = version.unwrap_or(CLUSTER_VERSION_MAX);
        let deadline = Instant::now() + DEADLINE;
        self.require_cluster_version(version, deadline).await?;
        self.view.wait_for_meta(deadline, |state| state.cluster_version >= version).await;
        Ok(self.view.meta_state().cluster_version.max(version))
    }

    /// Makes sure that the cluster is of `version` at least.
    ///
    /// # Errors
    /// INVALID naming a node whose build is too old; UNAVAILABLE naming one that does not answer: it may be.
    pub async fn require_cluster_version(&self, version: u32, deadline: Instant) -> Result<(), RequestError> {
        self.require_of(version, |_| true, deadline).await
    }

    /// The same, asking only some nodes. Another node halts when it returns with an older build.
    pub async fn require_of(
        &self,
        version: u32,
        is_asked: impl Fn(u64) -> bool,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let state = self.view.meta_state();
        if state.cluster_version >= version {
            return Ok(());
        }
        let asked: Vec<_> = state.nodes.iter().filter(|node| is_asked(node.id)).collect();
        try_join_all(asked.into_iter().map(|node| self.expect_to_know(node, version))).await?;
        tracing::info!(version, "raising the cluster version: every node supports it");
        let raise = RaiseClusterVersion { version };
        // There was an unsafe recovery, perhaps of the meta group, and perhaps not every node knew the command.
        let is_after_loss = self.recovery.get() > 0 && version >= CLUSTER_VERSION_AFTER_LOSS;
        let raise = if is_after_loss { Command::RaiseAfterLoss(raise) } else { Command::RaiseVersion(raise) };
        self.proposer.propose_meta(raise, deadline).await?;
        Ok(())
    }

    /// What the meta group goes on with when the end of its log is lost with `lost` nodes, so that no number is given away twice. `None`
    /// when the cluster is of a lower version, and another node's build does not know this one or does not say so. The lost ones are asked
    /// when they are let in again.
    pub async fn raise_after_loss(&self, lost: &[u64]) -> Option<Command> {
        let state = self.view.meta_state();
        let version = state.cluster_version.max(CLUSTER_VERSION_AFTER_LOSS);
        if state.cluster_version < version {
            let others = state.nodes.iter().filter(|node| !lost.contains(&node.id));
            let asked = others.map(|node| self.expect_to_know(node, version));
            if let Err(error) = try_join_all(asked).await {
                tracing::error!(
                    %error,
                    "UNSAFE RECOVERY: session, table and job numbers known only to the lost nodes may be \
                     reused, which can silently lose pushes. Stop all clients, upgrade every node, and run \
                     `evershardctl cluster raise-version` before restarting the clients"
                );
                return None;
            }
        }
        Some(Command::RaiseAfterLoss(RaiseClusterVersion { version }))
    }

    /// Checks that the build of a node supports `version`.
    pub async fn expect_to_know(&self, node: &NodeAddress, version: u32) -> Result<(), RequestError> {
        let known = if node.id == self.config.node_id {
            CLUSTER_VERSION_MAX
        } else {
            let status = self.peers.status_of(&node.address, ASK_WITHIN).await.map_err(|error| {
                let what = format!(
                    "cluster version {version} is needed, and node {} at {} did not report which versions \
                     it supports: {error}",
                    node.id, node.address
                );
                RequestError::new(ErrorKind::Unavailable, what).retry_soon()
            })?;
            status.cluster_version_max
        };
        if known < version {
            let what = format!(
                "cluster version {version} is needed, and the build of node {} at {} knows versions up to {known}: upgrade it",
                node.id, node.address
            );
            return Err(RequestError::new(ErrorKind::Invalid, what));
        }
        Ok(())
    }
}
