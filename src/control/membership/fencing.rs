//! What a node knows of unsafe recoveries: the replicas that were given up, and the epoch that this makes.
//!
//! The lost nodes' old disks are a majority of the groups as they were. So whoever recovers writes down, before anything
//! else, which replicas are given up for ever; nodes tell each other, and nothing passes between a node that has heard and
//! one that has not. The epoch is the number of replicas given up: the set only grows, so of two epochs the greater is newer.
//!
//! ```text
//! survivor: given up 12, 13 -> its identity -> lanes of epoch 0 end -> the groups are recovered
//! node 2, with its old disk: asks its peers before it starts a replica -> 12 is given up -> quarantined, gets a successor
//! client: sees epoch 2 in a routing table -> takes no table of a lower one, and old nodes refuse what it sends
//! ```
//!
//! Invariants:
//! - a replica that was given up neither votes nor serves from the moment its node hears of it, and never starts again;
//! - a given up replica stays given up: the set is in the identity, and only grows;
//! - what a node knew of the cluster before it heard is never shown as of the new epoch;
//! - lanes connect nodes of one epoch only (`evershard_raft`), a client's stream asks under the node's own epoch.
//!
//! What this cannot do: old nodes that reach nobody who has heard, and clients that reach only them, go on with the old
//! history until they hear. Nobody can tell them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::MetaMachine;
use evershard_meta::state::META_GROUP;
use evershard_node::peer::PeerClients;
use evershard_node::replica::{
    GIVEN_UP, IdentityStore, MetaView, NodeError, RaftHost, ReplicaManager, Storage, blocking,
};
use evershard_proto::v1::{GetNodeStatusRequest, MetaState, NodeStatus};
use evershard_raft::Group;

/// For a peer that is asked before replicas start. One that is up answers in milliseconds.
const ASK_WITHIN: Duration = Duration::from_secs(1);
/// For a replica that was given up to end.
const END_WITHIN: Duration = Duration::from_secs(5);

/// Stops the replicas that an unsafe recovery gave up.
#[derive(new)]
#[allow(clippy::too_many_arguments)] // One per handle.
pub struct Fencing {
    config: Arc<ServerConfig>,
    storage: Arc<Storage>,
    peers: Arc<PeerClients>,
    raft_host: Arc<RaftHost>,
    identity: Arc<IdentityStore>,
    view: Arc<MetaView>,
    manager: Arc<ReplicaManager>,
}

impl Fencing {
    /// Takes in that `replicas` are given up: those that run here end, then all are written down, then the lanes and the
    /// doors are told.
    pub(super) async fn give_up(self: &Arc<Self>, replicas: &[u64]) -> Result<(), NodeError> {
        let known = self.identity.given_up();
        let new: BTreeSet<u64> =
            replicas.iter().copied().filter(|r| known.binary_search(r).is_err()).collect();
        if new.is_empty() {
            return Ok(());
        }
        // The mirror may be of the history that ends here. Where the others are is needed to ask them what holds now.
        let nodes = self.view.meta_state().nodes.clone();
        self.view.mirror(Arc::new(MetaState { nodes, ..MetaState::default() }));
        for listed in self.identity.listed().into_iter().filter(|r| !r.damaged && new.contains(&r.replica)) {
            self.manager.lose_for(listed, GIVEN_UP.to_owned()).await?;
        }
        self.end_given_up(&new).await?;
        let this = self.clone();
        blocking("recording an unsafe recovery", move || {
            tracing::warn!("UNSAFE RECOVERY: replicas of this cluster are fenced: {new:?}");
            this.identity.change_identity(|identity| {
                let mut changed = identity.clone();
                changed.given_up.extend(&new);
                changed
            })
        })
        .await?;
        self.identity.follow_recoveries();
        Ok(())
    }

    /// Ends the groups of replicas that were given up. Until then each votes and may lead, perhaps in a higher term than the survivor: that one
    /// would follow it, and take its history, as soon as both nodes are of one epoch.
    async fn end_given_up(self: &Arc<Self>, replicas: &BTreeSet<u64>) -> Result<(), NodeError> {
        let Ok(registry) = self.raft_host.registry() else { return Ok(()) };
        let is_given_up = |open: &Group| replicas.contains(&open.replica());
        if !registry.groups().iter().any(is_given_up) {
            return Ok(());
        }
        // No successor is opened meanwhile: a group is closed by its number.
        let _one_at_a_time = self.manager.lock_changes().await;
        for open in registry.groups().into_iter().filter(is_given_up) {
            let ended = async {
                self.storage.flusher.remove(open.group(), open.replica()).await;
                // Absent when the agent was quicker, which closes whatever is quarantined.
                let _ = registry.close(open.group()).await;
            };
            let what = "stopping a fenced replica";
            tokio::time::timeout(END_WITHIN, ended).await.map_err(|_| NodeError::Unfinished { what })?;
        }
        Ok(())
    }

    /// Takes in what another node has heard of recoveries.
    pub async fn heed(self: &Arc<Self>, status: &NodeStatus) {
        if status.given_up.is_empty() || status.cluster_id != self.identity.cluster_id() {
            return;
        }
        if let Err(error) = self.give_up(&status.given_up).await {
            tracing::error!(
                %error,
                "cannot apply the unsafe recovery reported by node {}; retrying", status.node
            );
        }
    }

    /// Asks the peers for recoveries, before any replica starts: this node may have been given up while it was away. One
    /// that does not answer cannot be waited for: perhaps the whole cluster is starting.
    pub async fn ask_for_recoveries(self: &Arc<Self>, mut addresses: Vec<String>) {
        self.identity.follow_recoveries();
        addresses.extend(self.config.peers.iter().cloned());
        addresses.retain(|address| *address != self.config.advertise);
        addresses.sort();
        addresses.dedup();
        let asked = addresses.iter().map(|address| self.ask_for_recoveries_at(address));
        futures_util::future::join_all(asked).await;
    }

    /// Asks one node for recoveries, and takes in what it tells.
    pub(super) async fn ask_for_recoveries_at(self: &Arc<Self>, address: &str) {
        let Ok(mut client) = self.peers.admin(address) else { return };
        let request = client.get_node_status(GetNodeStatusRequest::default());
        match tokio::time::timeout(ASK_WITHIN, request).await {
            Ok(Ok(status)) => self.heed(status.get_ref()).await,
            Ok(Err(status)) => tracing::debug!(address, %status, "cannot query a peer for unsafe recoveries"),
            Err(_) => tracing::debug!(address, "timed out querying a peer for unsafe recoveries"),
        }
    }

    /// The nodes as the meta group's replica here last wrote them down.
    pub async fn remembered_addresses(self: &Arc<Self>) -> Vec<String> {
        let Some(listed) =
            self.identity.listed().into_iter().find(|r| r.group == META_GROUP && r.started && !r.damaged)
        else {
            return Vec::new();
        };
        let this = self.clone();
        let read = blocking("reading the node addresses", move || {
            Ok(MetaMachine::open(&this.identity.directory_of(listed))?.state())
        });
        match read.await {
            Ok(state) if self.raft_host.is_other_cluster(&state.cluster_id) => Vec::new(),
            Ok(state) => state.nodes.iter().map(|n| n.address.clone()).collect(),
            // It is found again, and treated, when the replica starts.
            Err(error) => {
                tracing::warn!(%error, "the nodes of the cluster are not known before the meta group starts");
                Vec::new()
            }
        }
    }
}
