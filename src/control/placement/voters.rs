//! Making a group's membership what the meta group decided: done by each group's leader, one step at a time.
//!
//! A successor is added as a learner, catches up, takes the vote of the old replica in one change, and only
//! then is the old one forgotten. Each step may be repeated; a new leader goes on where the old one stopped.
//!
//! A node that starts once without its volume reports its replicas as lost. If the volume returns before they are rebuilt,
//! the old replicas stay and their successors are dropped.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_meta::moves::is_changing;
use evershard_meta::state::META_GROUP;
use evershard_node::group::Proposer;
use evershard_node::incarnation::Incarnations;
use evershard_node::peer::Liveness;
use evershard_node::replica::{IdentityStore, MetaView, Replicas};
use evershard_process::ticker::sleep_unless;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::placement_command::Change;
use evershard_proto::v1::{
    FinishReplacement, GroupPlacement, MetaState, MoveReason, MoveStep, ReplicaPlacement, ReturnedReplica,
};
use evershard_raft::{Group, GroupError, Members, Peer};
use evershard_storage::mutants::Mutant;
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::backup::ArchiveRetention;
use crate::job::MirrorFinder;

const CLUSTER_PAUSE: Duration = Duration::from_millis(200);
/// Between checks once the placement has been unchanged for as long.
const SETTLED_PAUSE: Duration = Duration::from_secs(3);

/// How long a node leaves making a group to the replica whose turn it is.
const OTHERS_INITIALIZE_AFTER: Duration = Duration::from_secs(5);
/// For a change of one group's membership.
const CHANGE_WITHIN: Duration = Duration::from_secs(10);
const RECORD_WITHIN: Duration = Duration::from_secs(5);
const TRANSFER_WITHIN: Duration = Duration::from_secs(2);
/// For a node to store its mirrors before it loses its meta replica.
const MIRRORS_STORED_WITHIN: Duration = Duration::from_secs(30);

/// Keeps the members of led groups in line with the placement.
#[derive(new)]
#[allow(clippy::too_many_arguments)] // One per handle.
pub struct VoterReconciler {
    replicas: Arc<Replicas>,
    started: Instant,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    liveness: Arc<Liveness>,
    retention: Arc<ArchiveRetention>,
    identity: Arc<IdentityStore>,
    incarnations: Arc<Incarnations>,
    mirrors: Arc<MirrorFinder>,
    /// By successor that is not created yet, from when on a greeting of its node counts. An earlier one may be from
    /// before the loss.
    #[new(default)]
    uncreated: Mutex<HashMap<u64, Instant>>,
    /// By replica, since when its deletion has waited.
    #[new(default)]
    finishing: Mutex<HashMap<u64, Instant>>,
    /// The meta replica whose node last had mirrors to store, and since when.
    #[new(default)]
    storing: Mutex<Option<(u64, Instant)>>,
}

impl VoterReconciler {
    /// Runs until `stop`: who is in the groups that this node leads.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let (mut version, mut changed_at, mut checked_at) = (0, Instant::now(), Instant::now());
        // Without a quorum a change waits, and the other groups must not wait with it.
        let (mut steps, mut busy) = (FuturesUnordered::new(), HashSet::new());
        loop {
            let ended = async {
                while let Some(group) = steps.next().await {
                    busy.remove(&group);
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                goes_on = sleep_unless(&stop, CLUSTER_PAUSE) => if !goes_on { return },
                () = ended => {}
            }
            let state = self.view.meta_state();
            let is_replacing = state.groups.iter().any(is_changing);
            if std::mem::replace(&mut version, state.version) != state.version || is_replacing {
                changed_at = Instant::now();
            }
            if changed_at.elapsed() >= SETTLED_PAUSE && checked_at.elapsed() < SETTLED_PAUSE {
                continue;
            }
            checked_at = Instant::now();
            if !is_replacing {
                self.uncreated.lock().clear();
            }
            for (at, placement) in state.groups.iter().enumerate() {
                let Some(raft) = self.replicas.raft(placement.group) else { continue };
                let (leadership, state, this) = (raft.leadership(), state.clone(), &self);
                if leadership.is_self && leadership.is_ready && busy.insert(placement.group) {
                    steps.push(async move {
                        this.reconcile_in_time(&state, &state.groups[at], raft).await;
                        state.groups[at].group
                    });
                }
            }
        }
    }

    async fn reconcile_in_time(&self, state: &MetaState, placement: &GroupPlacement, raft: Group) {
        let reconciled = self.reconcile_group(state, placement, &raft);
        match tokio::time::timeout(CHANGE_WITHIN, reconciled).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(
                    group = placement.group, %error,
                    "cannot apply the planned membership change yet"
                );
            }
            Err(_) => tracing::warn!(
                group = placement.group,
                "the membership did not change within {CHANGE_WITHIN:?}"
            ),
        }
    }

    async fn reconcile_group(
        &self,
        state: &MetaState,
        placement: &GroupPlacement,
        raft: &Group,
    ) -> Result<(), GroupError> {
        if is_behind(state, &raft.members()) {
            return Ok(());
        }
        // Before the members, which must be those of this term or a later one.
        let Ok(term) = raft.leading_term() else { return Ok(()) };
        let members = raft.members();
        for learner in members.learners.keys() {
            if placement.replicas.iter().all(|r| r.replica != *learner) {
                return raft.remove_learner(*learner).await;
            }
        }
        for placed in &placement.replicas {
            let (Some(known), Some(peer)) = (members.peer(placed.replica), peer_of(state, placed)) else {
                continue;
            };
            if *known != peer {
                tracing::info!(group = placement.group, replica = placed.replica, %peer, "a member moved");
                return raft.set_address(placed.replica, peer).await;
            }
        }
        if let Some(old) = placement.replicas.iter().find(|r| r.leaving).map(|r| r.replica) {
            let has_left = |members: &Members| !members.joint && !members.voters.contains_key(&old);
            if !has_left(&members) {
                let stay = placement.replicas.iter().map(|r| r.replica).filter(|r| *r != old);
                let stay = BTreeSet::from_iter(stay.filter(|r| members.voters.contains_key(r)));
                // A voter may be gone without anyone knowing yet. If the group would depend on it, its repair comes first.
                if members.joint || raft.has_live_majority(&stay).await {
                    return self.set_voters(raft, stay).await;
                }
            } else if has_left(&raft.committed_members())
                && !self.is_storing_mirrors(state, placement, old).await
                && self.may_delete(placement, old, None, raft)
            {
                self.finish_replacement(placement.group, old, 0).await;
            }
        }
        if let Some(successor) = placement.replicas.iter().find(|it| self.is_blocked(placement, it, raft)) {
            if members.joint {
                // A leader died while an earlier successor was getting its vote.
                let placed = placement.replicas.iter().map(|r| r.replica);
                return self
                    .set_voters(raft, placed.filter(|r| members.voters.contains_key(r)).collect())
                    .await;
            }
            if raft.committed_members() == members {
                self.take_back(placement.group, successor, members.voters.contains_key(&successor.replaces))
                    .await;
                return Ok(());
            }
        }
        for replacement in placement.replicas.iter().filter(|r| r.replaces != 0 && r.created) {
            let new = replacement.replica;
            let (step, votes) =
                (MoveStep { group: placement.group, replica: new, term }, members.voters.contains_key(&new));
            if is_done(replacement, &members) {
                // The old one's files go then. While another leader may still undo the change, they may be all that is left.
                if is_done(replacement, &raft.committed_members())
                    && (replacement.moving.is_none()
                        || !self.is_storing_mirrors(state, placement, replacement.replaces).await)
                    && self.may_delete(placement, replacement.replaces, Some(replacement), raft)
                {
                    fail::fail_point!("move::before_finish");
                    self.finish_replacement(placement.group, replacement.replaces, new).await;
                    fail::fail_point!("move::after_finish");
                }
            } else if !votes && replacement.moving.is_some_and(|moving| moving.cancelled) {
                self.record(Change::Abandon(step)).await;
            } else if members.peer(new).is_none() {
                let Some(peer) = peer_of(state, replacement) else { continue };
                tracing::info!(group = placement.group, replica = new, "adding a learner");
                fail::fail_point!("move::before_learner");
                raft.add_learner(new, peer).await?;
                fail::fail_point!("move::after_learner");
                return Ok(());
            } else if votes
                || (raft.has_caught_up(new)
                    // An unsafe recovery gave it up. It stops once its node hears of that, and would take the quorum along.
                    && !self.identity.given_up().contains(&new)
                    && (replacement.moving.is_none() || self.record(Change::Promote(step)).await))
            {
                fail::fail_point!("move::after_promote");
                if raft.leading_term().ok() != Some(term) {
                    return Ok(());
                }
                // The successor lacks the log before its snapshot, so unarchived entries have one copy fewer.
                self.retention.archive_now();
                // One change a time: the next one has to see what this one made of the members, or takes a vote away again.
                return self.set_voters(raft, voters_with(placement, replacement, &members)).await;
            }
        }
        Ok(())
    }

    /// Whether a successor cannot be created, because its node has the replaced replica again.
    fn is_blocked(&self, placement: &GroupPlacement, successor: &ReplicaPlacement, raft: &Group) -> bool {
        let is_old = |old: &ReplicaPlacement| (old.replica, old.node) == (successor.replaces, successor.node);
        if successor.created
            || !placement.replicas.iter().any(is_old)
            || Mutant::ReturnedReplicaBlocks.is_on()
        {
            return false;
        }
        let since = *self.uncreated.lock().entry(successor.replica).or_insert_with(Instant::now);
        (raft.replica() == successor.replaces && since < Instant::now())
            || self.incarnations.peers.read().has_listed(successor.node, successor.replaces, since)
    }

    async fn take_back(&self, group: u64, successor: &ReplicaPlacement, votes: bool) {
        let (replica, deadline) = (successor.replaces, Instant::now() + RECORD_WITHIN);
        self.uncreated.lock().insert(successor.replica, deadline);
        let returned = ReturnedReplica { group, successor: successor.replica, votes };
        match self.proposer.change_placement(Change::Returned(returned), deadline).await {
            Ok(()) => tracing::info!(group, replica, votes, "a replica that was reported lost has returned"),
            Err(error) => tracing::warn!(group, replica, %error, "cannot record a replica's return yet"),
        }
    }

    /// Whether a replica that has left is needed to store its node's mirrors. The wait is bounded.
    async fn is_storing_mirrors(&self, state: &MetaState, placement: &GroupPlacement, old: u64) -> bool {
        let placed = placement.replicas.iter().find(|it| it.replica == old && placement.group == META_GROUP);
        let Some(placed) = placed else { return false };
        if !self.mirrors.has_any(state, placed.node).await {
            return false;
        }
        let mut storing = self.storing.lock();
        storing.take_if(|(replica, _)| *replica != old);
        storing.get_or_insert((old, Instant::now())).1.elapsed() < MIRRORS_STORED_WITHIN
    }

    /// Whether a replica that has left has nothing that the archive or its successor lacks. The wait is bounded, because the
    /// group's next repair waits with it.
    fn may_delete(
        &self,
        placement: &GroupPlacement,
        old: u64,
        successor: Option<&ReplicaPlacement>,
        raft: &Group,
    ) -> bool {
        let (index, patience) = (raft.membership_index(), self.retention.patience());
        // The node of a replica that moves by plan may be out of reach for only a moment.
        let is_planned = successor
            .is_none_or(|new| new.moving.is_some_and(|moving| moving.reason() != MoveReason::Repair));
        let is_useful = placement.replicas.iter().any(|placed| {
            placed.replica == old
                && successor.is_none_or(|new| new.node != placed.node)
                && (is_planned || self.view.reaches(placed.node))
        });
        let is_complete =
            successor.is_none_or(|new| raft.has_entry(new.replica, index) || !self.view.reaches(new.node));
        let mut finishing = self.finishing.lock();
        let since = finishing.remove(&old).unwrap_or_else(Instant::now);
        // Those that another leader has finished.
        finishing.retain(|_, since| since.elapsed() < 2 * patience);
        let waits = is_useful
            && since.elapsed() < patience
            && !(is_complete && self.retention.has_archived(placement.group, index));
        if waits {
            finishing.insert(old, since);
        }
        !waits
    }

    /// Takes one step toward these voters. A leader that is not among them hands over first, which spares an election.
    async fn set_voters(&self, raft: &Group, mut voters: BTreeSet<u64>) -> Result<(), GroupError> {
        if !voters.contains(&raft.replica()) {
            if raft.members().voters.len() > 1 {
                let to = raft.successor_among(|peer| self.liveness.has_room(peer.node));
                let to = to.or_else(|| raft.successor_among(|peer| self.view.reaches(peer.node)));
                let Some(to) = to.filter(|to| raft.has_caught_up(*to)) else { return Ok(()) };
                return raft.transfer_leader(to, TRANSFER_WITHIN).await;
            }
            voters.insert(raft.replica());
        }
        tracing::info!(group = raft.group(), ?voters, "changing the voters");
        raft.change_membership(voters).await?;
        fail::fail_point!("move::after_voters");
        Ok(())
    }

    /// Returns whether the meta group accepted the step.
    async fn record(&self, step: Change) -> bool {
        let recorded = self.proposer.change_placement(step, Instant::now() + RECORD_WITHIN).await;
        recorded.inspect_err(|error| tracing::info!(%error, "a step of a move was not recorded")).is_ok()
    }

    async fn finish_replacement(&self, group: u64, old: u64, new: u64) {
        let finish = Command::FinishReplacement(FinishReplacement { group, old, new });
        let deadline = Instant::now() + RECORD_WITHIN;
        match self.proposer.propose_meta(finish, deadline).await {
            Ok(_) => tracing::info!(group, replica = old, "a replica left its group"),
            Err(error) => {
                tracing::warn!(group, replica = old, %error, "a replacement is still to be recorded")
            }
        }
    }

    /// Makes the groups of a new cluster: each is initialised with its first replicas, by any of them. All propose the same
    /// first membership, so it does not matter who, or how many; nor that one of them was lost meanwhile.
    pub async fn initialize_groups(&self) {
        let state = self.view.meta_state();
        for placement in &state.groups {
            let Some(raft) = self.replicas.raft(placement.group) else { continue };
            // A lost replica stays in the placement until its successor votes, and that is after this.
            let firsts: Vec<&ReplicaPlacement> =
                placement.replicas.iter().filter(|r| r.replaces == 0).collect();
            let own = firsts.iter().position(|r| r.replica == raft.replica() && r.created);
            let Some(own) = own.filter(|_| !raft.is_initialized()) else { continue };
            // One begins; the others follow when it does not.
            let preferred = placement.shard as usize % firsts.len();
            if own != preferred && self.started.elapsed() < OTHERS_INITIALIZE_AFTER {
                continue;
            }
            let members: BTreeMap<u64, Peer> =
                firsts.iter().filter_map(|r| Some((r.replica, peer_of(&state, r)?))).collect();
            if let Err(error) = raft.initialize(members).await {
                tracing::warn!(group = placement.group, %error, "cannot initialise a Raft group");
            }
        }
    }
}

/// Whether the group has a member that is newer than this node's copy of the placement.
fn is_behind(state: &MetaState, members: &Members) -> bool {
    members.voters.keys().chain(members.learners.keys()).any(|replica| *replica >= state.next_replica)
}

fn peer_of(state: &MetaState, replica: &ReplicaPlacement) -> Option<Peer> {
    let node = state.nodes.iter().find(|n| n.id == replica.node)?;
    Some(Peer { node: node.id, address: node.address.clone() })
}

/// Whether `replacement` votes, and the replica in whose place it came does not. Not while a change is under way: its leader may have died
/// half-way, and nobody else would finish it. Until then the former voters are needed for every decision.
fn is_done(replacement: &ReplicaPlacement, members: &Members) -> bool {
    let votes = |replica: u64| members.voters.contains_key(&replica);
    !members.joint && votes(replacement.replica) && !votes(replacement.replaces)
}

/// The voters once `replacement` has taken its place: everybody placed, without the replaced one and without those that
/// are still catching up.
fn voters_with(
    placement: &GroupPlacement,
    replacement: &ReplicaPlacement,
    members: &Members,
) -> BTreeSet<u64> {
    let votes = |r: &&ReplicaPlacement| {
        let pending =
            r.replaces != 0 && r.replica != replacement.replica && !members.voters.contains_key(&r.replica);
        // After an unsafe recovery lost replicas are placed still, and members no more.
        r.replica != replacement.replaces && !pending && members.peer(r.replica).is_some()
    };
    placement.replicas.iter().filter(votes).map(|r| r.replica).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn placed(replica: u64, replaces: u64) -> ReplicaPlacement {
        ReplicaPlacement { replica, node: replica, created: true, replaces, ..Default::default() }
    }

    #[test]
    fn a_replacement_takes_the_vote_of_the_lost_one_and_of_nobody_else() {
        let replicas = vec![placed(1, 0), placed(2, 0), placed(3, 0), placed(7, 3), placed(8, 2)];
        let placement = GroupPlacement { group: 1, replicas: replicas.clone(), ..Default::default() };
        let peer = Peer { node: 1, address: "http://a:1".into() };
        let members = Members {
            voters: [1, 2, 3].into_iter().map(|r| (r, peer.clone())).collect(),
            learners: [7, 8].into_iter().map(|r| (r, peer.clone())).collect(),
            ..Members::default()
        };
        assert_eq!(voters_with(&placement, &replicas[3], &members), BTreeSet::from([1, 2, 7]));
        assert_eq!(voters_with(&placement, &replicas[4], &members), BTreeSet::from([1, 3, 8]));

        // 2 and 3 were given up.
        let mut recovered = members.clone();
        recovered.voters.retain(|replica, _| *replica == 1);
        assert_eq!(voters_with(&placement, &replicas[3], &recovered), BTreeSet::from([1, 7]));

        // Whoever led died when 1 and 7 had decided that 8 votes, too, and not that this is all.
        let mut between = Members { joint: true, ..recovered };
        between.voters.extend([7, 8].map(|replica| (replica, peer.clone())));
        between.learners.clear();
        assert!(!is_done(&replicas[4], &between));
        assert_eq!(voters_with(&placement, &replicas[4], &between), BTreeSet::from([1, 7, 8]));
        assert!(is_done(&replicas[4], &Members { joint: false, ..between }));
    }
}
