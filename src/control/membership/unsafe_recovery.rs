//! Unsafe recovery: the majority of the replicas is lost for good, and the one that is left goes on alone, by an operator's
//! decision. What only the lost ones had acknowledged is lost with them.
//!
//! The walk, on the surviving node: check that it is meant and true; then for each group that lost its majority, the meta
//! group first: the group ends, an entry in its log makes this replica the only voter, the group opens again and elects
//! itself. From there all goes its usual way: wiped nodes join, get successors for what they lost, catch up and vote.
//!
//! Invariants:
//! - nothing happens unless the request names this cluster and all the nodes whose replicas are given up;
//! - a group whose living voters are a majority is left alone, and so is one in which another voter lives;
//! - a voter that a node which is named as lost answers with, and which is not quarantined, lives. Such a node may have lost its replica of
//!   one group and no other; when no group has lost its majority with the named nodes, nothing happens at all;
//! - the replicas that are given up are written down before the first group is touched (`fencing.rs`);
//! - the meta group gives no number away that its lost entries may have given away (`meta/after_loss.rs`);
//! - a learner, or a replica that lacks rows which its group began with, never goes on alone. The exception is a half whose
//!   parent is still on this node: it is filled from there (`placement::splitter`);
//! - a replica that is out of service because its disk was rolled back, or a witness, is used if no other is left;
//! - what was begun is finished, whether anybody waits for it or not, and before the next one begins;
//! - what was done is in the log, as a warning, a line for each group.
//!
//! Not here: the entry itself (`evershard_raft::make_sole_voter`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::splits::ancestors;
use evershard_meta::state::{META_GROUP, find_group, is_gone, serving};
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::peer::PeerClients;
use evershard_node::replica::{
    IdentityStore, ListedReplica, MetaView, RaftHost, ReplicaManager, Replicas, Storage, blocking,
};
use evershard_proto::cluster_version::CLUSTER_VERSION_MIN;
use evershard_proto::role::ReplicaRole;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::placement_command::Change;
use evershard_proto::v1::split_entry::Step;
use evershard_proto::v1::{
    ErrorKind, GroupPlacement, GroupStanding, MetaCommand, MetaState, RaiseClusterVersion, RecoveredGroup,
    ReplicaStatus, SplitState, UnsafeRecoverReply, UnsafeRecoverRequest,
};
use evershard_raft::{Members, Peer, make_sole_voter};
use futures_util::future::try_join_all;
use prost::Message;
use tokio::task::JoinError;

use super::fencing::Fencing;

/// For a node that is said to be lost.
const ASK_WITHIN: Duration = Duration::from_secs(3);
/// For opening a recovered replica again.
const OPEN_WITHIN: Duration = Duration::from_secs(10);
const OPEN_PAUSE: Duration = Duration::from_millis(200);

/// What is to become of a group.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// Most of its voters live.
    HasQuorum,
    /// This replica is the last one.
    Recover,
    /// Others live too: one of them may hold more than this one.
    OthersLive(Vec<u64>),
    /// This replica does not vote: it may lack anything.
    NotAVoter,
}

/// `held` are the replicas that `lost_nodes` have all the same.
fn verdict(members: &Members, own: u64, lost_nodes: &[u64], held: &BTreeSet<u64>) -> Verdict {
    // Of this node it is the only one: another is one that was lost, and in whose place it is to vote.
    let own_node = members.voters.get(&own).map(|peer| peer.node);
    let lives = |id: u64, peer: &Peer| {
        id == own || (Some(peer.node) != own_node && (held.contains(&id) || !lost_nodes.contains(&peer.node)))
    };
    let living: Vec<(&u64, &Peer)> = members.voters.iter().filter(|(id, peer)| lives(**id, peer)).collect();
    if living.len() * 2 > members.voters.len() {
        return Verdict::HasQuorum;
    }
    if !members.voters.contains_key(&own) {
        return Verdict::NotAVoter;
    }
    let others: Vec<u64> = living.iter().filter(|(id, _)| **id != own).map(|(_, peer)| peer.node).collect();
    if others.is_empty() { Verdict::Recover } else { Verdict::OthersLive(others) }
}

/// The members of a group as its placement has them, for a replica that has no log yet.
fn placed_members(group: &GroupPlacement) -> Members {
    let voters = group.replicas.iter().filter(|placed| placed.replaces == 0);
    let voters = voters.map(|placed| (placed.replica, Peer { node: placed.node, address: String::new() }));
    Members { voters: voters.collect(), ..Members::default() }
}

/// What a recovery does on this node.
#[derive(Default)]
struct Plan {
    /// By group.
    recovered: Vec<(ListedReplica, Members)>,
    /// Shards without a majority that this node cannot bring back.
    incomplete: Vec<u32>,
}

/// Who is given up when a group goes on with `own` alone: all of its members, and whoever was to become one. It may be one by entries that did
/// not reach the survivor, and then it holds what the group goes on without.
fn others_of(state: &MetaState, group: u64, own: u64, members: &Members) -> BTreeSet<u64> {
    let placed = find_group(state, group).into_iter().flat_map(|group| &group.replicas).map(|r| r.replica);
    let members = members.voters.keys().chain(members.learners.keys()).copied();
    members.chain(placed).filter(|replica| *replica != own).collect()
}

/// Recovers groups that lost their majority.
#[derive(new)]
#[allow(clippy::too_many_arguments)] // One per handle.
pub struct UnsafeRecovery {
    config: Arc<ServerConfig>,
    storage: Arc<Storage>,
    replicas: Arc<Replicas>,
    peers: Arc<PeerClients>,
    raft_host: Arc<RaftHost>,
    identity: Arc<IdentityStore>,
    view: Arc<MetaView>,
    manager: Arc<ReplicaManager>,
    proposer: Arc<Proposer>,
    fencing: Arc<Fencing>,
    /// Held by an unsafe recovery.
    #[new(default)]
    recovering: tokio::sync::Mutex<()>,
}

impl UnsafeRecovery {
    /// Makes this node's replicas the only voters of the groups that lost their majority with `lost_nodes`.
    ///
    /// # Errors
    /// WRONG_CLUSTER or INVALID when the request is not meant for this node or not true, UNAVAILABLE while replicas are still being opened;
    /// nothing was changed then. INVALID also names the shards that are left over when the others were recovered.
    pub async fn unsafe_recover(
        self: &Arc<Self>,
        request: UnsafeRecoverRequest,
    ) -> Result<UnsafeRecoverReply, RequestError> {
        let this = self.clone();
        // Whoever asked may give up waiting, and what was closed must be opened again all the same. Who asks again waits for it.
        let recovering = tokio::spawn(async move {
            let _one_at_a_time = this.recovering.lock().await;
            this.recover_groups(&request).await
        });
        let broke_off = |error: JoinError| {
            RequestError::new(ErrorKind::Internal, format!("the unsafe recovery was interrupted: {error}"))
        };
        recovering.await.map_err(broke_off)?
    }

    /// Whether it is still to be seen if a replica that took part can be opened: its log is being replayed, or it has not had its turn.
    fn is_being_opened(&self, listed: &ListedReplica) -> bool {
        listed.started
            && !listed.damaged
            && self.replicas.raft(listed.group).is_none()
            && !self.manager.retries.has_failed(listed.replica)
            && self.replicas.quarantined().iter().all(|found| found.listed.replica != listed.replica)
    }

    async fn recover_groups(
        self: &Arc<Self>,
        request: &UnsafeRecoverRequest,
    ) -> Result<UnsafeRecoverReply, RequestError> {
        let own_cluster = self.identity.cluster_id();
        if own_cluster.is_empty() || request.cluster_id != own_cluster {
            let what = format!("this node is of cluster {own_cluster:?}, not {:?}", request.cluster_id);
            return Err(RequestError::new(ErrorKind::WrongCluster, what));
        }
        let invalid = |what: String| Err(RequestError::new(ErrorKind::Invalid, what));
        if request.lost_nodes.is_empty() || request.lost_nodes.contains(&self.config.node_id) {
            return invalid(
                "--lost-nodes must name at least one node, and must not include the survivor".to_owned(),
            );
        }
        if let Some(listed) = self.identity.listed().iter().find(|listed| self.is_being_opened(listed)) {
            // It would be left out, and nobody told.
            let group = listed.group;
            let what = format!("the replica of group {group} here is still being opened: try again shortly");
            return Err(RequestError::new(ErrorKind::Unavailable, what).in_group(group).retry_soon());
        }
        let held = try_join_all(request.lost_nodes.iter().map(|lost| self.held_by(*lost))).await?;
        let held: BTreeSet<u64> = held.into_iter().flatten().collect();
        let lost = (&request.lost_nodes[..], &held);
        let plan = self.plan(lost)?;
        let last_copies = self.last_copies(&plan, lost).await;
        if plan.recovered.is_empty() && plan.incomplete.is_empty() && last_copies.is_empty() {
            let groups =
                self.identity.listed().into_iter().filter_map(|listed| self.replicas.raft(listed.group));
            let mut voters = groups.flat_map(|raft| raft.members().voters);
            if let Some((replica, peer)) = voters.find(|(id, _)| held.contains(id)) {
                return invalid(format!(
                    "node {} is not lost: it answers, and holds replica {replica}",
                    peer.node
                ));
            }
        }
        self.give_up_others(&plan).await?;
        for (listed, others) in last_copies {
            self.fencing.give_up(&Vec::from_iter(others)).await?;
            self.manager.revive(listed).await?;
            self.open_again(listed).await?;
        }
        // The meta group first. The end of its log may finish a split, which changes what the other replicas are.
        let mut groups = Vec::new();
        if let Some((listed, members)) =
            plan.recovered.first().filter(|(listed, _)| listed.group == META_GROUP)
        {
            // The lost end of its log may have given numbers away, which this entry skips.
            let version = self.view.meta_state().cluster_version.max(CLUSTER_VERSION_MIN);
            let command =
                MetaCommand { command: Some(Command::RaiseAfterLoss(RaiseClusterVersion { version })) };
            groups.push(self.recover_group(*listed, members, Some(command.encode_to_vec().into())).await?);
        }
        self.settle_splits(!groups.is_empty(), &request.lost_nodes).await;
        let plan = self.plan(lost)?;
        self.give_up_others(&plan).await?;
        let state = self.view.meta_state();
        for (listed, members) in plan.recovered {
            // A parent takes no more pushes, and a half takes none until it is filled.
            let step = if is_gone(&state, listed.group) {
                Some(Step::Freeze(u64::MAX))
            } else {
                let is_half = ancestors(&state, listed.group).next().is_some();
                is_half.then(|| Step::State(SplitState { round: 1, ..SplitState::default() }))
            };
            let command = step.map(|step| ShardCommand::Split(step).encode());
            groups.push(self.recover_group(listed, &members, command).await?);
        }
        if plan.incomplete.is_empty() {
            return Ok(UnsafeRecoverReply { groups });
        }
        invalid(format!(
            "{} groups were recovered, but not shards {:?}: this node's replicas of them were still being copied. Recover \
             them on another survivor, or restore a checkpoint with --force",
            groups.len(),
            plan.incomplete
        ))
    }

    fn plan(&self, (lost_nodes, held): (&[u64], &BTreeSet<u64>)) -> Result<Plan, RequestError> {
        let (state, mut plan) = (self.view.meta_state(), Plan::default());
        let mut parents = BTreeSet::new();
        let mut listed = self.identity.listed();
        // Halves before their parents.
        listed.sort_by_key(|listed| std::cmp::Reverse(listed.group));
        for listed in listed {
            let group = listed.group;
            let witness = self.replicas.witness(listed.replica);
            let running = self.replicas.raft(group).filter(|raft| raft.replica() == listed.replica);
            let Some(raft) = running.or_else(|| Some(witness.clone()?.raft)) else {
                continue;
            };
            let placement = find_group(&state, group);
            let is_building = placement.is_some_and(|placed| placed.standing() == GroupStanding::Building);
            let is_discarded =
                is_building && !state.restore.as_ref().is_some_and(|restore| restore.committed);
            let is_parent = parents.contains(&group);
            if is_discarded || (is_gone(&state, group) && !is_parent) {
                continue;
            }
            let members = Some(raft.members()).filter(|members| !members.voters.is_empty());
            let members = members.or_else(|| placement.map(placed_members)).unwrap_or_default();
            let lacks_rows = !is_building
                && (self.replicas.shard(group).is_ok_and(|shard| !shard.is_complete())
                    || witness.is_some_and(|it| !it.is_complete()));
            let parent = self.replicas.complete_ancestor(&state, group).filter(|_| lacks_rows);
            let parent = parent.map(|parent| parent.listed.group);
            match verdict(&members, listed.replica, lost_nodes, held) {
                // An earlier recovery may have ended between a half and its parent.
                Verdict::HasQuorum => parents.extend(parent),
                Verdict::Recover if parent.is_some() || !(lacks_rows || raft.members().voters.is_empty()) => {
                    parents.extend(parent);
                    plan.recovered.insert(0, (listed, members));
                }
                _ if is_parent => {}
                Verdict::OthersLive(nodes) => {
                    let what = format!(
                        "group {group} has voters on nodes {nodes:?} too, which are not named as lost: start them"
                    );
                    return Err(RequestError::new(ErrorKind::Invalid, what));
                }
                _ if group == META_GROUP => {
                    let what = "this node's replica of the meta group does not vote: recover on a node whose replica does";
                    return Err(RequestError::new(ErrorKind::Invalid, what));
                }
                Verdict::Recover | Verdict::NotAVoter => plan.incomplete.insert(0, listed.shard),
            }
        }
        Ok(plan)
    }

    /// The rolled-back replicas that are all that is left of their shards, each with the replicas to give up for it.
    async fn last_copies(
        &self,
        plan: &Plan,
        (lost_nodes, held): (&[u64], &BTreeSet<u64>),
    ) -> Vec<(ListedReplica, BTreeSet<u64>)> {
        let (state, mut found) = (self.view.meta_state(), Vec::new());
        for listed in self.identity.listed() {
            let ListedReplica { group, replica, .. } = listed;
            let is_rolled_back = self.manager.is_rolled_back(listed).await;
            let members = find_group(&state, group).filter(|_| is_rolled_back).map(placed_members);
            let is_replaced = plan.recovered.iter().any(|(other, _)| other.group == group)
                || self.replicas.raft(group).is_some_and(|successor| successor.votes());
            if let Some(members) = members.filter(|_| !is_replaced && !is_gone(&state, group))
                && verdict(&members, replica, lost_nodes, held) == Verdict::Recover
            {
                found.push((listed, others_of(&state, group, replica, &members)));
            }
        }
        found
    }

    /// Before a group is touched, and durably: from here on the old nodes find nobody who talks to them.
    async fn give_up_others(&self, plan: &Plan) -> Result<(), RequestError> {
        let state = self.view.meta_state();
        let others = |(listed, members): &(ListedReplica, Members)| {
            others_of(&state, listed.group, listed.replica, members)
        };
        let given_up: Vec<u64> = plan.recovered.iter().flat_map(others).collect();
        Ok(self.fencing.give_up(&given_up).await?)
    }

    /// Cancels the splits that would put halves on lost nodes, and waits until this node has started its halves of the
    /// finished ones. Without a meta leader, this only takes time.
    async fn settle_splits(&self, is_meta_recovered: bool, lost_nodes: &[u64]) {
        let deadline = Instant::now() + OPEN_WITHIN;
        self.view.wait_for_meta(deadline, |_| !is_meta_recovered || self.view.leads_meta()).await;
        let state = self.view.meta_state();
        for parent in state.pending_splits.iter().filter_map(|split| find_group(&state, split.group)) {
            if parent.replicas.iter().any(|placed| lost_nodes.contains(&placed.node))
                && let Err(error) =
                    self.proposer.change_placement(Change::CancelSplit(parent.group), deadline).await
            {
                tracing::warn!(shard = parent.shard, %error, "a split was not cancelled");
            }
        }
        let is_awaited = |state: &MetaState, half: &GroupPlacement| {
            half.replicas.iter().any(|placed| placed.node == self.config.node_id)
                && self.replicas.raft(half.group).is_none()
                && self.replicas.complete_ancestor(state, half.group).is_some()
        };
        self.view.wait_for_meta(deadline, |state| !serving(state).any(|half| is_awaited(state, half))).await;
    }

    /// The replicas that a node has which is said to be lost: it may answer, wiped, or with some that are damaged.
    async fn held_by(self: &Arc<Self>, lost: u64) -> Result<Vec<u64>, RequestError> {
        let state = self.view.meta_state();
        let Some(address) = state.nodes.iter().find(|n| n.id == lost).map(|n| n.address.clone()) else {
            return Err(RequestError::new(ErrorKind::Invalid, format!("there is no node {lost}")));
        };
        let Ok(status) = self.peers.status_of(&address, ASK_WITHIN).await else { return Ok(Vec::new()) };
        let is_held = |r: &ReplicaStatus| status.node == lost && r.role() != ReplicaRole::Quarantined;
        Ok(status.replicas.iter().filter(|r| is_held(r)).map(|r| r.replica).collect())
    }

    /// Whoever still reads the closed replica lets it go in a moment; until then its store cannot be opened.
    async fn open_again(self: &Arc<Self>, listed: ListedReplica) -> Result<(), RequestError> {
        let deadline = Instant::now() + OPEN_WITHIN;
        loop {
            match self.manager.start_replica(listed).await {
                Ok(()) => return Ok(()),
                Err(error) if Instant::now() >= deadline => return Err(error.into()),
                Err(error) => {
                    tracing::info!(group = listed.group, %error, "the recovered replica is not open yet")
                }
            }
            tokio::time::sleep(OPEN_PAUSE).await;
        }
    }

    async fn recover_group(
        self: &Arc<Self>,
        listed: ListedReplica,
        members: &Members,
        command: Option<Bytes>,
    ) -> Result<RecoveredGroup, RequestError> {
        let (group, replica) = (listed.group, listed.replica);
        let internal = |what: String| RequestError::new(ErrorKind::Internal, what).in_group(group);
        let registry = self.raft_host.registry()?;
        let lost: Vec<String> = members
            .voters
            .iter()
            .filter(|(id, _)| **id != replica)
            .map(|(id, peer)| format!("{id} on {peer}"))
            .collect();
        let before =
            self.storage.log.group(group, replica).map_err(|e| internal(e.to_string()))?.state().last;
        let last_index = before.map_or(0, |last| last.index);
        tracing::warn!(
            group,
            replica,
            last_index,
            ?lost,
            "UNSAFE RECOVERY: the replicas of this group on lost nodes are fenced; what only they had \
             acknowledged is lost"
        );
        {
            // Nobody opens it meanwhile.
            let _one_at_a_time = self.manager.lock_changes().await;
            if group == META_GROUP {
                // What this node knows of the cluster until the group is open again.
                self.view.mirror(self.view.meta_state());
            }
            self.storage.flusher.remove(group, replica).await;
            self.replicas.remove(listed);
            let machine = registry.group(group).map(|raft| raft.state_machine().clone());
            registry.close(group).await.map_err(|e| RequestError::from_group(group, &e))?;
            // Only now: a snapshot may have been installed until the group was closed. Lets go of the store, too.
            let held = blocking("reading the replica's last position", move || {
                Ok(machine.and_then(|machine| machine.snapshot_mark().position))
            });
            let held = held.await?;
            let peer = Peer { node: self.config.node_id, address: self.config.advertise.clone() };
            let log = self.storage.log.group(group, replica).map_err(|e| internal(e.to_string()))?;
            // The command is in the log before anybody can propose anything.
            let index = make_sole_voter(&log, held, replica, peer, command)
                .await
                .map_err(|e| internal(e.to_string()))?;
            tracing::warn!(
                group,
                replica,
                index,
                "UNSAFE RECOVERY: this replica is the only voter of its group"
            );
        }
        self.open_again(listed).await?;
        Ok(RecoveredGroup { group, shard: listed.shard, replica, last_index })
    }
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::{GroupPlacement, ReplicaPlacement};

    use super::*;

    fn members(voters: &[(u64, u64)]) -> Members {
        let peer = |node| Peer { node, address: format!("http://node{node}:1") };
        Members { voters: voters.iter().map(|(id, node)| (*id, peer(*node))).collect(), ..Members::default() }
    }

    #[test]
    fn only_the_last_voter_of_a_lost_majority_goes_on() {
        let verdict =
            |members: &Members, own, lost: &[u64]| super::verdict(members, own, lost, &BTreeSet::new());
        let three = members(&[(11, 1), (12, 2), (13, 3)]);
        assert_eq!(verdict(&three, 11, &[2, 3]), Verdict::Recover);
        assert_eq!(
            super::verdict(&three, 11, &[2, 3], &[13].into()),
            Verdict::HasQuorum,
            "3 has its replica"
        );
        assert_eq!(verdict(&three, 11, &[3]), Verdict::HasQuorum);
        assert_eq!(verdict(&three, 14, &[2, 3]), Verdict::NotAVoter);
        let five = members(&[(11, 1), (12, 2), (13, 3), (14, 4), (15, 5)]);
        assert_eq!(verdict(&five, 11, &[3, 4, 5]), Verdict::OthersLive(vec![2]));
        let alone = members(&[(11, 1)]);
        assert_eq!(verdict(&alone, 11, &[2, 3]), Verdict::HasQuorum, "done before");
        // The others died when 17 was about to take the place of 11.
        let between = members(&[(11, 1), (12, 2), (13, 3), (17, 1)]);
        assert_eq!(verdict(&between, 17, &[2, 3]), Verdict::Recover);
    }

    /// 15 was lost, and 17 came in its place. The survivor has heard that it is to come, and not that it votes.
    #[test]
    fn who_may_have_become_a_member_is_given_up_too() {
        let placed = |replica, replaces| ReplicaPlacement { replica, replaces, ..Default::default() };
        let replicas = vec![placed(11, 0), placed(12, 0), placed(15, 0), placed(17, 15)];
        let groups = vec![GroupPlacement { group: 3, replicas, ..Default::default() }];
        let state = MetaState { groups: groups.into(), ..Default::default() };
        let known = members(&[(11, 1), (12, 2), (13, 3)]);
        assert_eq!(others_of(&state, 3, 11, &known), BTreeSet::from([12, 13, 15, 17]));
        assert_eq!(others_of(&state, 4, 11, &known), BTreeSet::from([12, 13]));
    }
}
