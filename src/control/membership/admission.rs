//! Admitting a node that asks to join: a new one, one that moved, one whose disk was wiped or is damaged.
//!
//! Invariant: whether a replica is lost is decided by what the node itself says when it is called back at its address, not
//! by what a request says that may be old: a replica is never replaced while its node holds it, and nothing is registered
//! before. Of two servers with one id, the one at the registered address stays.
//!
//! When all nodes have moved at once, nobody leads who could take in where they are. So a node that was called back is spoken to there from then
//! on, registered or not.
//!
//! Not here: making the successors (`placement::local` on the node) and their membership (`placement::voters`).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_node::error::RequestError;
use evershard_node::group::{ADDRESS_BYTES_MAX, Proposer, expect_short};
use evershard_node::peer::PeerClients;
use evershard_node::replica::{MetaView, RaftHost};
use evershard_proto::role::ReplicaRole;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    ErrorKind, GroupPlacement, JoinRequest, NodeAddress, NodeStatus, RegisterNode, ReplaceReplica,
};
use evershard_storage::mutants::Mutant;
use parking_lot::Mutex;

const DEADLINE: Duration = Duration::from_secs(4);
const ASK_WITHIN: Duration = Duration::from_secs(1);
/// A node that is not registered where it is asks again within this.
const ASKS_AGAIN_WITHIN: Duration = Duration::from_secs(30);

/// A node that was called back where it is not registered.
#[derive(Debug)]
pub(super) struct Moved {
    from: String,
    to: String,
    at: Instant,
}

/// Admits other nodes.
#[derive(new)]
pub struct Admission {
    config: Arc<ServerConfig>,
    peers: Arc<PeerClients>,
    raft_host: Arc<RaftHost>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    /// Nodes that are not registered where they are.
    #[new(default)]
    moved: Mutex<HashMap<u64, Moved>>,
}

impl Admission {
    /// Lets the node of `request` into the cluster: registers its address, and gives every replica that it lost a
    /// successor.
    ///
    /// # Errors
    /// UNAVAILABLE when the node cannot be called back or the meta group takes no command; WRONG_CLUSTER; INVALID.
    pub async fn admit_node(&self, request: &JoinRequest) -> Result<(), RequestError> {
        expect_short("an address", request.address.len(), ADDRESS_BYTES_MAX)?;
        let deadline = Instant::now() + DEADLINE;
        let state = self.view.meta_state();
        if state.removed_nodes.contains(&request.node) && !request.cluster_id.is_empty() {
            // It stays outside, and learns from the reply that it was removed.
            return Ok(());
        }
        let address = NodeAddress { id: request.node, address: request.address.clone() };
        let placed: Vec<(u64, u64)> = state
            .groups
            .iter()
            .flat_map(|g| g.replicas.iter().map(move |r| (g.group, r)))
            .filter(|(_, r)| r.node == request.node && r.created)
            .map(|(group, r)| (group, r.replica))
            .collect();
        let held =
            |(_, replica): &(u64, u64)| request.held.iter().any(|h| h.replica == *replica && !h.quarantined);
        let known = state.nodes.iter().find(|n| n.id == request.node);
        if known == Some(&address) && placed.iter().all(held) {
            return Ok(());
        }
        let status = self.peers.status_of(&request.address, ASK_WITHIN).await?;
        if status.node != request.node {
            let what = format!("{} is node {}, not {}", request.address, status.node, request.node);
            return Err(RequestError::new(ErrorKind::Conflict, what));
        }
        if !status.cluster_id.is_empty() && status.cluster_id != state.cluster_id {
            let what = format!("node {} belongs to cluster {}", status.node, status.cluster_id);
            return Err(RequestError::new(ErrorKind::WrongCluster, what));
        }
        if status.cluster_version_max < state.cluster_version {
            let what = format!(
                "the build of node {} knows cluster versions up to {}, the cluster is of version {}",
                status.node, status.cluster_version_max, state.cluster_version
            );
            return Err(RequestError::new(ErrorKind::Conflict, what));
        }
        // What it holds and does not list as quarantined is alive, started or not.
        let holds = |replica: u64| {
            status.replicas.iter().any(|r| r.replica == replica && r.role() != ReplicaRole::Quarantined)
        };
        // Two addresses may lead to one server.
        let is_another = |answer: NodeStatus| {
            let differs = answer.incarnation != status.incarnation && !Mutant::CopyAdmitted.is_on();
            answer.node == request.node && answer.cluster_id == state.cluster_id && differs
        };
        if let Some(before) = known.filter(|n| n.address != request.address)
            && self.peers.status_of(&before.address, ASK_WITHIN).await.is_ok_and(is_another)
        {
            let what = format!(
                "node {} answers at {} and is not lost: give the server at {} an id of its own",
                request.node, before.address, request.address
            );
            return Err(RequestError::new(ErrorKind::Conflict, what));
        }
        if known != Some(&address) {
            if let Some(before) = known {
                let (from, to) = (before.address.clone(), address.address.clone());
                self.moved.lock().insert(request.node, Moved { from, to, at: Instant::now() });
                self.learn_addresses();
            }
            let register = Command::RegisterNode(RegisterNode { node: Some(address) });
            self.proposer.propose_meta(register, deadline).await?;
        }
        for (group, replica) in placed {
            if holds(replica) {
                continue;
            }
            let has_successor =
                |g: &&GroupPlacement| g.group == group && g.replicas.iter().any(|r| r.replaces == replica);
            if state.groups.iter().any(|g| has_successor(&g)) {
                continue;
            }
            tracing::warn!(node = request.node, group, replica, "replacing a lost replica");
            let replace = Command::ReplaceReplica(ReplaceReplica { group, old: replica });
            match self.proposer.propose_meta(replace, deadline).await {
                Ok(_) => {}
                // It was replaced meanwhile.
                Err(error) if error.kind() == ErrorKind::Invalid => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Where a node is, as far as this one knows.
    pub(super) fn address_of(&self, node: &NodeAddress) -> String {
        let moved = self.moved.lock();
        let is_so = |moved: &&Moved| moved.from == node.address && moved.at.elapsed() < ASKS_AGAIN_WITHIN;
        moved.get(&node.id).filter(is_so).map_or(&node.address, |moved| &moved.to).clone()
    }

    /// Tells the lanes where the nodes are: one may have moved since a leader began to replicate to it.
    pub fn learn_addresses(&self) {
        let Ok(registry) = self.raft_host.registry() else { return };
        let state = self.view.meta_state();
        for removed in &state.removed_nodes {
            registry.liveness().forget(*removed);
        }
        for other in state.nodes.iter().filter(|n| n.id != self.config.node_id) {
            registry.learn_address(other.id, &self.address_of(other));
        }
    }
}
