//! Joining: a node that has no cluster yet, or lost something, asks its peers to be let in.
//!
//! Invariants:
//! - a peer that accepts connections and says nothing keeps no other from being asked;
//! - an answer is taken once its cluster is this node's own, and what it says of unsafe recoveries is known;
//! - a replica whose place was given away while its node was down, or had another disk, is told so by no leader: its node asks;
//! - a node asks the peer that reported the newest meta state first, and then the nodes of the meta group: two that only asked
//!   each other would never hear of anything new;
//! - the meta group's nodes are asked in a random order: after an unsafe recovery only one of them may know that a replica is
//!   marked as created, and that mark does not raise the state's version.
//!
//! Not here: what a node that is asked decides (`admission.rs`), when to ask (`server::upkeep`).

use std::collections::HashSet;
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::state::{META_GROUP, find_group, gave_away};
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::peer::{Liveness, PeerClients, RecoveryEpoch};
use evershard_node::replica::{IdentityStore, ListedReplica, MetaView, Replicas};
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{ErrorKind, HeldReplica, JoinRequest, MetaState, NodeAddress, RegisterNode};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use prost::Message;

use super::fencing::Fencing;

/// Those that were asked to let this node in have said nothing for so long: another is asked as well.
const ASK_ANOTHER_AFTER: Duration = Duration::from_millis(500);
/// A replica that no leader has sent anything for so long may be one that its group does not know any more.
const LEFT_ALONE_AFTER: Duration = Duration::from_secs(5);
/// For the meta group to take in where its leader is.
const REGISTER_WITHIN: Duration = Duration::from_secs(2);

/// Joins this node to its cluster.
#[derive(new)]
#[allow(clippy::too_many_arguments)] // One per handle.
pub struct Joiner {
    config: Arc<ServerConfig>,
    replicas: Arc<Replicas>,
    peers: Arc<PeerClients>,
    recovery: RecoveryEpoch,
    liveness: Arc<Liveness>,
    identity: Arc<IdentityStore>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    fencing: Arc<Fencing>,
}

impl Joiner {
    /// A node asks to join while it has no cluster, has no copy of the meta state of its own, holds lost replicas, misses one
    /// that it once made, or moved to another address.
    pub fn needs_join(&self) -> bool {
        if self.identity.cluster_id().is_empty() || self.view.is_mirrored() {
            return true;
        }
        if self.replicas.quarantined().iter().any(|q| q.is_lost) {
            return true;
        }
        let state = self.view.meta_state();
        let own = self.config.node_id;
        let listed: HashSet<u64> = self.identity.listed().iter().map(|held| held.replica).collect();
        let mut placed = state.groups.iter().flat_map(|g| &g.replicas).filter(|r| r.node == own);
        self.has_moved() || placed.any(|r| r.created && !listed.contains(&r.replica))
    }

    /// Whether the others look for this node where it is not any more.
    fn has_moved(&self) -> bool {
        let is_elsewhere =
            |n: &NodeAddress| n.id == self.config.node_id && n.address != self.config.advertise;
        self.view.meta_state().nodes.iter().any(is_elsewhere)
    }

    /// Whether some replica here is led by nobody: its group may have no quorum, or may have gone on without it. Then the copy of the meta state
    /// here is as old, perhaps, and only another node knows what holds. The same if a peer reports a newer one.
    pub fn is_left_alone(&self) -> bool {
        self.best_informed().is_some() || self.identity.listed().iter().any(|held| self.is_unled(held))
    }

    /// The address of a peer whose meta state is newer than this node's.
    fn best_informed(&self) -> Option<String> {
        let state = self.view.meta_state();
        let best = self.liveness.knows_more(self.recovery.get(), state.version)?;
        state.nodes.iter().find(|node| node.id == best).map(|node| node.address.clone())
    }

    fn is_unled(&self, held: &ListedReplica) -> bool {
        let raft = self.replicas.raft(held.group).filter(|raft| raft.replica() == held.replica);
        raft.is_none_or(|raft| raft.unled_for() >= LEFT_ALONE_AFTER)
    }

    /// Whether a replica's group went on without it: another node has told that its place was given away, and no leader speaks to it although
    /// others of the group are there.
    pub(crate) fn is_left_behind(&self, held: &ListedReplica) -> bool {
        if !self.is_unled(held) {
            return false;
        }
        let told = self.view.mirrored_state();
        let is_elsewhere = |node: u64| node != self.config.node_id && self.liveness.hears_of(node);
        gave_away(&told, held.group, held.replica)
            && find_group(&told, held.group)
                .is_some_and(|group| group.replicas.iter().any(|placed| is_elsewhere(placed.node)))
    }

    /// Asks one peer after the other, until one has let this node in.
    pub async fn join(self: &Arc<Self>) {
        if self.has_moved() && self.view.leads_meta() {
            // It may be the only node that there is.
            let node = NodeAddress { id: self.config.node_id, address: self.config.advertise.clone() };
            let register = Command::RegisterNode(RegisterNode { node: Some(node) });
            if let Err(error) = self.proposer.propose_meta(register, Instant::now() + REGISTER_WITHIN).await {
                tracing::debug!(%error, "cannot register this node's new address yet");
            }
        }
        let quarantined = self.replicas.quarantined();
        let held = self.identity.listed().into_iter().map(|r| HeldReplica {
            group: r.group,
            replica: r.replica,
            quarantined: quarantined.iter().any(|q| q.is_lost && q.listed.replica == r.replica),
        });
        let request = JoinRequest {
            cluster_id: self.identity.cluster_id(),
            node: self.config.node_id,
            address: self.config.advertise.clone(),
            held: held.collect(),
        };
        let (state, mut peers) = (self.view.meta_state(), self.config.peers.clone());
        if state.nodes.is_empty() {
            // The configured peers may all have been replaced since this node first joined.
            let members = self.replicas.shards().into_iter().flat_map(|shard| shard.raft.members().voters);
            peers.extend(members.map(|(_, peer)| peer.address));
        }
        let mut through = whom_to_ask(&state, &peers);
        through.retain(|address| *address != self.config.advertise);
        let in_meta = find_group(&state, META_GROUP).map_or(0, |meta| meta.replicas.len()).min(through.len());
        through[..in_meta].sort_by_cached_key(|_| uuid::Uuid::new_v4());
        let best = self.best_informed();
        through.sort_by_key(|address| Some(address) != best.as_ref());
        let calls = through.into_iter().filter_map(|address| {
            let (mut client, request) = (self.peers.node(&address).ok()?, request.clone());
            let recovery = self.recovery.clone();
            Some(async move {
                let epoch = recovery.get();
                (client.join(request).await, address, epoch)
            })
        });
        let mut calls = calls.collect::<Vec<_>>().into_iter();
        let mut asked = FuturesUnordered::new();
        while let Some((reply, address, epoch)) = next_answer(&mut asked, &mut calls).await {
            let reply = match reply {
                Ok(reply) => reply.into_inner(),
                Err(status) => {
                    let error = RequestError::from_status(&status);
                    if error.kind() == ErrorKind::Conflict {
                        // Nothing that passes by itself: an operator has to know.
                        tracing::error!(address, %error, "the cluster refused this server's request to join");
                    } else {
                        tracing::debug!(address, %error, "cannot join through this peer");
                    }
                    continue;
                }
            };
            if reply.cluster_id.is_empty() {
                continue;
            }
            let this = self.clone();
            let cluster_id = reply.cluster_id.clone();
            match tokio::task::spawn_blocking(move || this.identity.adopt(&cluster_id)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    tracing::error!(address, %error, "cannot join the cluster of this node");
                    continue;
                }
                Err(_) => continue,
            }
            // First: what is told below holds after the recoveries that the teller knows of, and its peers refuse who does not.
            self.fencing.ask_for_recoveries_at(&address).await;
            if self.recovery.get() != epoch {
                // It was told before the teller had heard, perhaps: of a history that was given up. It is asked again.
                continue;
            }
            match MetaState::decode(reply.meta_state) {
                Ok(state) if state.version < self.view.mirrored_state().version => continue,
                Ok(state) => self.view.mirror(Arc::new(state)),
                Err(error) => tracing::error!(address, %error, "the meta state of this node does not decode"),
            }
            return;
        }
    }
}

/// The addresses of a node's `peers` and of all nodes that it knows of, each once, in the order in which they are asked.
fn whom_to_ask(state: &MetaState, peers: &[String]) -> Vec<String> {
    let meta = find_group(state, META_GROUP);
    let is_in_meta =
        |node: &&NodeAddress| meta.is_some_and(|group| group.replicas.iter().any(|r| r.node == node.id));
    let first = state.nodes.iter().filter(is_in_meta).map(|node| &node.address);
    let mut all: Vec<String> =
        first.chain(peers).chain(state.nodes.iter().map(|node| &node.address)).cloned().collect();
    let mut known = HashSet::new();
    all.retain(|address| known.insert(address.clone()));
    all
}

/// The next answer to the calls that were `asked`, or to one of `more`. The first of these is made at once, since no answer before was of use;
/// and another whenever nobody has said anything for a while: a server that is just opening its log accepts, and is silent. Not all at
/// once: nodes outside of the meta group join again and again, and each answer is the whole meta state.
async fn next_answer<F: Future>(
    asked: &mut FuturesUnordered<F>,
    more: &mut std::vec::IntoIter<F>,
) -> Option<F::Output> {
    loop {
        asked.extend(more.next());
        if let Ok(answer) = tokio::time::timeout(ASK_ANOTHER_AFTER, asked.next()).await {
            return answer;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{Ready, pending, ready};

    use evershard_meta::state::plan_cluster;
    use futures_util::FutureExt;

    use super::*;

    const PATIENCE: Duration = Duration::from_mins(1);

    #[test]
    fn nodes_of_the_meta_group_are_asked_before_others() {
        let peers = ["http://n7:1", "http://n8:1", "http://n2:1"].map(str::to_owned);
        assert_eq!(whom_to_ask(&MetaState::default(), &peers), peers, "nobody else is known yet");
        let nodes: Vec<NodeAddress> =
            (1..=7).map(|id| NodeAddress { id, address: format!("http://n{id}:1") }).collect();
        let groups = plan_cluster("c".into(), nodes.clone(), 1, 3).groups.into();
        let asked = whom_to_ask(&MetaState { nodes, groups, ..MetaState::default() }, &peers);
        assert_eq!(asked, [1, 2, 3, 4, 5, 7, 8, 6].map(|id| format!("http://n{id}:1")));
    }

    #[tokio::test]
    async fn a_node_that_accepts_and_is_silent_keeps_no_other_from_being_asked() {
        let calls = vec![pending::<u8>().boxed(), ready(1).boxed(), ready(2).boxed(), ready(3).boxed()];
        let (mut asked, mut calls) = (FuturesUnordered::new(), calls.into_iter());
        for (number, left) in [(1, 2), (2, 1)] {
            let answer = tokio::time::timeout(PATIENCE, next_answer(&mut asked, &mut calls)).await;
            assert_eq!(answer.expect("the others are asked"), Some(number));
            assert_eq!(calls.len(), left, "nobody is asked in vain");
        }
        let mut nobody = Vec::<Ready<u8>>::new().into_iter();
        assert_eq!(next_answer(&mut FuturesUnordered::new(), &mut nobody).await, None);
    }
}
