//! Raises a cluster from an older release's version to the lowest that this build serves.
//!
//! The raise is a log entry, because replicas stop at different log positions. It needs only a majority, or one dead node
//! would lock the data away. A node with an older build that returns later halts at the entry.
//!
//! Until the raise is applied, the node is not ready, runs no coordinator, and refuses clients (`api/access/upgrading.rs`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::cluster_version::upgrade_command;
use evershard_node::group::Proposer;
use evershard_node::peer::{PeerClients, RecoveryEpoch};
use evershard_node::replica::{MetaView, NodeError};
use evershard_proto::cluster_version::CLUSTER_VERSION_MIN;
use evershard_proto::v1::{MetaState, NodeAddress, NodeStatus};
use futures_util::future::join_all;
use tokio::sync::SetOnce;

const CHECK_EVERY: Duration = Duration::from_millis(20);
const ASK_WITHIN: Duration = Duration::from_secs(2);
const PROPOSE_WITHIN: Duration = Duration::from_secs(2);

#[derive(new)]
pub struct Upgrade {
    config: Arc<ServerConfig>,
    peers: Arc<PeerClients>,
    recovery: RecoveryEpoch,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    #[new(default)]
    served: SetOnce<()>,
}

impl Upgrade {
    /// Returns once this node knows its cluster at a version that it serves.
    ///
    /// # Errors
    /// [`NodeError::PeerTooOld`]. The node must exit then, so that the older ones can continue.
    pub async fn run(&self) -> Result<(), NodeError> {
        loop {
            let state = self.view.meta_state();
            if state.cluster_version >= CLUSTER_VERSION_MIN {
                let _ = self.served.set(());
                return Ok(());
            }
            if !state.cluster_id.is_empty() {
                self.try_raise(&state).await?;
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    /// Waits until [`Self::run`] has succeeded.
    pub(crate) async fn await_served(&self) {
        self.served.wait().await;
    }

    async fn try_raise(&self, state: &MetaState) -> Result<(), NodeError> {
        let others = state.nodes.iter().filter(|node| node.id != self.config.node_id);
        let answers = join_all(others.map(|node| async move {
            let status = self.peers.status_of(&node.address, ASK_WITHIN).await.ok()?;
            (status.cluster_id == state.cluster_id).then_some((node, status))
        }));
        let answers = Vec::from_iter(answers.await.into_iter().flatten());
        if !may_raise(state, &answers)? {
            return Ok(());
        }
        let command = upgrade_command(state, self.recovery.get() > 0);
        let deadline = Instant::now() + PROPOSE_WITHIN;
        match self.proposer.propose_meta(command, deadline).await {
            Ok(_) => {
                tracing::info!(
                    from = state.cluster_version,
                    to = CLUSTER_VERSION_MIN,
                    "raised the cluster version"
                );
                self.view.wait_for_meta(deadline, |state| state.cluster_version >= CLUSTER_VERSION_MIN).await;
            }
            Err(error) => tracing::warn!(%error, "cannot raise the cluster version yet; retrying"),
        }
        Ok(())
    }
}

/// Decides by the `answers` of the peers that run. Returns false while this node should first catch up with one of them.
fn may_raise(state: &MetaState, answers: &[(&NodeAddress, NodeStatus)]) -> Result<bool, NodeError> {
    let is_old = |status: &NodeStatus| status.cluster_version_max < CLUSTER_VERSION_MIN;
    let Some((node, status)) = answers.iter().find(|(_, status)| is_old(status)) else { return Ok(true) };
    // The raise may be logged already. The old peer has then halted, and this node only lags.
    if answers.iter().any(|(_, status)| !is_old(status) && status.meta_version > state.version) {
        return Ok(false);
    }
    Err(NodeError::PeerTooOld {
        node: node.id,
        address: node.address.clone(),
        supported: status.cluster_version_max,
        needed: CLUSTER_VERSION_MIN,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each peer is the highest cluster version of its build, and the version of its meta state. This node's is 5.
    fn decide(peers: &[(u32, u64)]) -> Result<bool, NodeError> {
        let node = NodeAddress { id: 2, address: "http://peer:7400".into() };
        let answers = Vec::from_iter(peers.iter().map(|&(cluster_version_max, meta_version)| {
            (&node, NodeStatus { cluster_version_max, meta_version, ..Default::default() })
        }));
        may_raise(&MetaState { version: 5, ..Default::default() }, &answers)
    }

    #[test]
    fn a_running_old_peer_stops_the_upgrade_unless_it_is_logged_already() {
        let old = CLUSTER_VERSION_MIN - 1;
        assert!(decide(&[]).unwrap(), "peers that are down do not count");
        assert!(decide(&[(CLUSTER_VERSION_MIN, 9)]).unwrap());
        assert!(!decide(&[(old, 5), (CLUSTER_VERSION_MIN, 6)]).unwrap());
        let refused = decide(&[(old, 9), (CLUSTER_VERSION_MIN, 5)]).unwrap_err().to_string();
        assert!(
            refused.contains("node 2 at http://peer:7400") && refused.contains("Stop all nodes"),
            "{refused}"
        );
    }
}
