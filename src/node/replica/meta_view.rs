//! This node's view of the meta state and of who leads.

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::handover;
use evershard_meta::state::{META_GROUP, find_group, gave_away};
use evershard_proto::cluster_version::CLUSTER_VERSION_MIN;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::{ErrorKind, MetaState};
use evershard_raft::{NotServing, Reachability};
use parking_lot::RwLock;

use super::error::NodeError;
use super::registry::Replicas;
use crate::error::RequestError;
use crate::routing::Leaders;

const CONFIRM_WITHIN: Duration = Duration::from_secs(5);
/// Shorter than a client waits for one node.
const HANDOVER_WITHIN: Duration = Duration::from_secs(1);

/// Reads the meta state, from the local replica or from a mirror.
#[derive(new)]
pub struct MetaView {
    config: Arc<ServerConfig>,
    replicas: Arc<Replicas>,
    raft_host: Arc<super::RaftHost>,
    /// The cluster as another node told it, for nodes outside the meta group.
    #[new(default)]
    mirrored: RwLock<Arc<MetaState>>,
    /// Which peer of this empty node already belongs to a cluster.
    #[new(default)]
    pub member_peer: RwLock<Option<String>>,
}

impl MetaView {
    /// Each call gives the address of the next of the group's current replicas.
    pub fn replicas_in_turn(&self, group: u64) -> impl FnMut() -> Option<String> {
        let mut turns = 0..;
        move || {
            let addresses = self.addresses_of_group(group);
            addresses.get(turns.next()? % addresses.len().max(1)).cloned()
        }
    }

    /// The cluster as this node knows it.
    #[must_use]
    pub fn meta_state(&self) -> Arc<MetaState> {
        let mirrored = self.mirrored_state();
        // A local replica that is new, or was moved away, knows less than the mirror.
        let local = self.replicas.meta().map(|meta| meta.machine.state());
        // A clone has its original's state until it has logged its new id.
        let local = local.filter(|local| !self.raft_host.is_other_cluster(&local.cluster_id));
        local.filter(|local| local.version >= mirrored.version).unwrap_or(mirrored)
    }

    /// The last entry that the local meta replica has applied, or 0.
    pub fn applied_index(&self) -> u64 {
        self.replicas.meta().map_or(0, |meta| meta.machine.applied_index())
    }

    /// Whether the meta state comes from the mirror.
    pub fn is_mirrored(&self) -> bool {
        Arc::ptr_eq(&self.meta_state(), &self.mirrored_state())
    }

    /// Whether `host:port` is registered for another node, and is not this node's address too.
    pub fn is_another_node(&self, authority: &str) -> bool {
        let is_named = |url: &str| {
            url.split_once("://").is_some_and(|(_, rest)| rest.trim_end_matches('/') == authority)
        };
        !is_named(&self.config.advertise)
            && self
                .meta_state()
                .nodes
                .iter()
                .any(|node| node.id != self.config.node_id && is_named(&node.address))
    }

    /// Whether a node answers pings.
    pub fn reaches(&self, node: u64) -> bool {
        self.raft_host
            .registry()
            .is_ok_and(|registry| registry.liveness().reachability(node) != Reachability::Down)
    }

    /// Whether the node that is registered at this address answers no pings.
    pub fn is_down(&self, address: &str) -> bool {
        self.meta_state().nodes.iter().any(|node| node.address == address && !self.reaches(node.id))
    }

    /// The address of a group's leader, by the local replica or by pings.
    pub fn leader_address(&self, group: u64) -> Option<String> {
        let state = self.meta_state();
        let local = self.replicas.raft(group).filter(|raft| !gave_away(&state, group, raft.replica()));
        if let Some((_, peer)) = local.and_then(|raft| raft.leadership().leader) {
            return Some(peer.address);
        }
        let leader = *self.leaders().get(&group)?;
        state.nodes.iter().find(|node| node.id == leader).map(|node| node.address.clone())
    }

    /// Refuses what needs a cluster when there is none.
    ///
    /// # Errors
    /// NOT_INITIALIZED, saying what to do.
    pub fn require_cluster(&self) -> Result<(), RequestError> {
        if self.meta_state().cluster_id.is_empty() {
            let node = self.config.node_id;
            let error = match &*self.member_peer.read() {
                Some(peer) => format!(
                    "node {node} has not joined its cluster yet: {peer}, which admits this node once it has a quorum. \
                     Start its other nodes, or see \"Lost quorum\" in the disaster recovery guide"
                ),
                None => NodeError::NoCluster { node }.to_string(),
            };
            return Err(RequestError::new(ErrorKind::NotInitialized, error).retry_soon());
        }
        Ok(())
    }

    /// Refuses a call while the cluster's version is below the lowest that this build serves.
    ///
    /// # Errors
    /// UNAVAILABLE, since the nodes raise the version by themselves.
    pub fn expect_served_version(&self) -> Result<(), RequestError> {
        let state = self.meta_state();
        if state.cluster_id.is_empty() || state.cluster_version >= CLUSTER_VERSION_MIN {
            return Ok(());
        }
        let what = format!(
            "the cluster's version is being raised from {} to {CLUSTER_VERSION_MIN}, which needs a majority of the \
             meta group",
            state.cluster_version
        );
        Err(RequestError::new(ErrorKind::Unavailable, what).retry_soon())
    }

    /// Waits until this node's copy of the meta state fits, or the deadline.
    pub async fn wait_for_meta(&self, deadline: Instant, fits: impl Fn(&MetaState) -> bool) {
        while !fits(&self.meta_state()) && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Returns when no name in the scope is passing to another table. Precedes every reply that would show the new one.
    pub async fn await_handover(&self, scope: &Scope) -> Result<(), RequestError> {
        let is_over = |state: &MetaState| !handover::is_pending(state, scope);
        self.wait_for_meta(Instant::now() + HANDOVER_WITHIN, is_over).await;
        if is_over(&self.meta_state()) {
            return Ok(());
        }
        let what = "a table is being replaced, and some shard has not dropped the former one yet: try again";
        Err(RequestError::new(ErrorKind::Unavailable, what).retry_soon())
    }

    /// The leader of each group, from local replicas and pings. Leaders that are down or cut off are left out.
    #[must_use]
    pub fn leaders(&self) -> Leaders {
        let Ok(registry) = self.raft_host.registry() else { return Leaders::new() };
        let mut claims = registry.liveness().leaders();
        claims.extend(registry.groups().iter().filter_map(|raft| {
            let leadership = raft.leadership();
            let is_cut_off = leadership.is_self
                && matches!(
                    raft.leading_term(),
                    Err(NotServing::LeaseExpired { .. } | NotServing::Transferring)
                );
            leadership
                .leader
                .filter(|_| !is_cut_off)
                .map(|(_, peer)| (raft.group(), leadership.term, peer.node))
        }));
        // The highest term is inserted last.
        claims.sort_unstable();
        let mut leaders: Leaders = claims.into_iter().map(|(group, _, node)| (group, node)).collect();
        leaders.retain(|_, node| registry.liveness().reachability(*node) != Reachability::Down);
        leaders
    }

    /// The term in which this node leads the meta group and takes commands. While timers are stretched, another leader may
    /// exist already; reads that must be current use [`Self::expect_current`].
    pub fn leading_meta(&self) -> Result<u64, RequestError> {
        self.require_cluster()?;
        let meta = self.replicas.meta();
        let leadership = meta.as_ref().map(|m| m.raft.leadership()).unwrap_or_default();
        let serves = meta.as_ref().is_some_and(|m| m.raft.leading_term().is_ok());
        if leadership.is_self && serves {
            return Ok(leadership.term);
        }
        Err(RequestError::not_leader(0, leadership.leader.filter(|_| !leadership.is_self).as_ref()))
    }

    /// Returns once this node is known to lead the meta group, by its lease or by a quorum.
    pub async fn expect_current(&self) -> Result<(), RequestError> {
        self.leading_meta()?;
        let meta = self.replicas.meta().ok_or_else(|| RequestError::not_leader(0, None))?;
        meta.raft.lease().await.map_err(|_| RequestError::not_leader(0, None))
    }

    /// The address of the node that leads the meta group, when that is another.
    #[must_use]
    pub fn meta_leader_elsewhere(&self) -> Option<String> {
        let leads = self.replicas.meta().is_some_and(|meta| meta.raft.leadership().is_self);
        self.leader_address(META_GROUP).filter(|_| !leads)
    }

    /// Returns when this node's meta state has everything that was acknowledged before the call.
    ///
    /// # Errors
    /// NOT_LEADER elsewhere, also when no quorum confirms that this node leads.
    pub async fn confirm_meta_state(&self) -> Result<(), RequestError> {
        self.leading_meta()?;
        let meta = self.replicas.meta().ok_or_else(|| RequestError::not_leader(0, None))?;
        let confirmed = tokio::time::timeout(CONFIRM_WITHIN, meta.raft.read_index()).await;
        match confirmed {
            Ok(read) => read.map(|_| ()).map_err(|e| RequestError::from_not_serving(0, &e)),
            Err(_) => Err(RequestError::not_leader(0, None)),
        }
    }

    /// Whether this node leads the meta group, and has all of its state.
    pub fn leads_meta(&self) -> bool {
        let leadership = self.replicas.meta().map(|m| m.raft.leadership()).unwrap_or_default();
        leadership.is_self && leadership.is_ready
    }

    /// Where to look for a group's leader. A call to a frozen node waits for seconds, so nodes that are down are left out,
    /// unless all are.
    pub fn addresses_of_group(&self, group: u64) -> Vec<String> {
        let state = self.meta_state();
        let Some(placement) = find_group(&state, group) else { return self.config.peers.clone() };
        let mut nodes = Vec::from_iter(placement.replicas.iter().map(|replica| replica.node));
        if nodes.iter().any(|node| self.reaches(*node)) {
            nodes.retain(|node| self.reaches(*node));
        }
        let known = nodes.into_iter().filter_map(|id| state.nodes.iter().find(|node| node.id == id));
        known.map(|node| node.address.clone()).collect()
    }

    /// The term in which this node leads the meta group, for all that it knows. Its lease does not count: that may come back.
    pub fn led_meta_term(&self) -> Option<u64> {
        let leadership = self.replicas.meta()?.raft.leadership();
        leadership.is_self.then_some(leadership.term)
    }

    /// The term in which this node leads the meta group and has applied its log.
    pub fn ready_term(&self) -> Option<u64> {
        let leadership = self.replicas.meta()?.raft.leadership();
        (leadership.is_self && leadership.is_ready).then_some(leadership.term)
    }

    pub fn mirrored_state(&self) -> Arc<MetaState> {
        self.mirrored.read().clone()
    }

    pub fn mirror(&self, state: Arc<MetaState>) {
        *self.mirrored.write() = state;
    }
}
