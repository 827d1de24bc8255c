//! Raises the cluster version at an operator's request, once every registered node has said that its build supports it.
//!
//! A node that registers meanwhile is checked when it is admitted (`membership/admission.rs`).
//!
//! Not here: the raise to the lowest version that this build serves (`membership/upgrade.rs`), and what a version gates
//! (`meta/cluster_version.rs`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_proto::cluster_version::CLUSTER_VERSION_MAX;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{ErrorKind, NodeAddress, RaiseClusterVersion};
use futures_util::future::try_join_all;

use super::proposer::Proposer;
use crate::error::RequestError;
use crate::peer::PeerClients;
use crate::replica::MetaView;

const ASK_WITHIN: Duration = Duration::from_secs(2);
const DEADLINE: Duration = Duration::from_secs(20);

/// Raises the cluster version.
#[derive(new)]
pub struct VersionGate {
    config: Arc<ServerConfig>,
    peers: Arc<PeerClients>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
}

impl VersionGate {
    /// Raises the cluster version to at least `version`, or to the highest of this build. Returns the version afterwards.
    ///
    /// # Errors
    /// NOT_INITIALIZED without a cluster, and those of [`Self::expect_support`].
    pub async fn raise_cluster_version(&self, version: Option<u32>) -> Result<u32, RequestError> {
        self.view.require_cluster()?;
        let version = version.unwrap_or(CLUSTER_VERSION_MAX);
        let deadline = Instant::now() + DEADLINE;
        let state = self.view.meta_state();
        if state.cluster_version < version {
            self.expect_support(state.nodes.iter(), version).await?;
            tracing::info!(version, "raising the cluster version: every node supports it");
            self.proposer
                .propose_meta(Command::RaiseVersion(RaiseClusterVersion { version }), deadline)
                .await?;
            self.view.wait_for_meta(deadline, |state| state.cluster_version >= version).await;
        }
        Ok(self.view.meta_state().cluster_version.max(version))
    }

    /// Checks that the builds of `nodes` support `version`.
    ///
    /// # Errors
    /// INVALID names a node whose build is too old, and UNAVAILABLE one that does not answer.
    pub async fn expect_support(
        &self,
        nodes: impl Iterator<Item = &NodeAddress>,
        version: u32,
    ) -> Result<(), RequestError> {
        try_join_all(nodes.map(|node| self.ask(node, version))).await.map(drop)
    }

    async fn ask(&self, node: &NodeAddress, version: u32) -> Result<(), RequestError> {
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
