//! Keeps the replicas on this node in line with the meta group's placement.
//!
//! Invariants:
//! - every step may be repeated, by this node or another;
//! - a replica takes part only after the meta group knows that it was created: an empty disk is then a lost replica and
//!   never a new one under an old id;
//! - a shard that was split stays until its halves on this node are complete, unless they need its disk space.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::splits::ancestors;
use evershard_meta::state::{META_GROUP, gave_away, is_gone, serving};
use evershard_node::disk::DiskWatch;
use evershard_node::group::Proposer;
use evershard_node::replica::{
    IdentityStore, ListedReplica, MetaView, NodeError, ReplicaManager, Replicas, ShardReplica,
};
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{GroupPlacement, MarkReplicaCreated, MetaState, ReplicaPlacement};
use parking_lot::Mutex;

use crate::backup::ArchiveRetention;
use crate::membership::Joiner;

/// After a replica could not be opened, for a reason that may pass.
const START_AGAIN_PAUSE: Duration = Duration::from_secs(2);

/// Places and removes this node's replicas.
#[derive(new)]
#[allow(clippy::too_many_arguments)] // One per handle.
pub struct LocalAgent {
    config: Arc<ServerConfig>,
    replicas: Arc<Replicas>,
    identity: Arc<IdentityStore>,
    view: Arc<MetaView>,
    manager: Arc<ReplicaManager>,
    proposer: Arc<Proposer>,
    joiner: Arc<Joiner>,
    retention: Arc<ArchiveRetention>,
    disk: Arc<DiskWatch>,
    /// What last kept each replica from its place.
    #[new(default)]
    not_in_place: Mutex<HashMap<u64, String>>,
}

impl LocalAgent {
    /// Makes and starts the replicas that the meta group placed here, and deletes what it gave to others.
    /// Returns whether nothing is left to do.
    pub async fn place_replicas(&self) -> bool {
        let state = self.view.meta_state();
        if state.cluster_id.is_empty() || state.cluster_id != self.identity.cluster_id() {
            self.open_known_meta().await;
            return false;
        }
        let mut listed: HashMap<_, _> =
            self.identity.listed().into_iter().map(|held| (held.replica, held)).collect();
        let mut is_settled = true;
        let is_placed =
            |replica: &u64| state.groups.iter().flat_map(|g| &g.replicas).any(|r| r.replica == *replica);
        self.not_in_place.lock().retain(|replica, _| is_placed(replica));
        for group in &state.groups {
            for placed in group.replicas.iter().filter(|r| r.node == self.config.node_id) {
                let known = listed.get(&placed.replica).copied();
                let runs = self
                    .replicas
                    .raft(group.group)
                    .is_some_and(|raft| raft.replica() == placed.replica && raft.is_initialized());
                is_settled &= runs;
                if runs && known.is_some_and(|held| !self.joiner.is_left_behind(&held)) {
                    listed.remove(&placed.replica);
                }
                let problem =
                    self.place_replica(group, placed, known).await.err().map(|error| error.to_string());
                self.say_once(group.group, placed.replica, problem);
            }
        }
        is_settled &= listed.is_empty();
        for held in listed.into_values() {
            let (group, replica) = (held.group, held.replica);
            if self.is_replaced(&state, &held) {
                fail::fail_point!("placement::before_delete");
                if !self.manager.retries.rests(replica)
                    && let Err(error) = self.manager.destroy_replica(held).await
                {
                    tracing::error!(group, replica, %error, "cannot delete a replaced replica; retrying");
                    self.manager.retries.postpone(replica, START_AGAIN_PAUSE);
                }
            } else if is_gone(&state, group)
                && let Err(error) = self.open_listed(held).await
            {
                // This node was started again before the end of its log was archived, or its halves were complete.
                tracing::warn!(group, replica, %error, "a replaced replica is not open, and its log cannot be archived yet");
            }
        }
        is_settled
    }

    /// Opens the meta group's replica that took part before, and halted or could not be opened at the start. Where no other node has its state
    /// either, nobody tells what is placed here, this replica included.
    async fn open_known_meta(&self) {
        let known =
            self.identity.listed().into_iter().find(|r| r.group == META_GROUP && r.started && !r.damaged);
        if let Some(known) = known {
            let problem = self.open_listed(known).await.err().map(|error| error.to_string());
            self.say_once(known.group, known.replica, problem);
        }
    }

    /// What keeps a replica from its place is looked at many times a second, and said when it changes.
    fn say_once(&self, group: u64, replica: u64, problem: Option<String>) {
        let mut said = self.not_in_place.lock();
        let Some(problem) = problem else {
            said.remove(&replica);
            return;
        };
        if said.get(&replica) != Some(&problem) {
            tracing::warn!(
                group,
                replica,
                error = problem,
                "cannot set up a replica assigned to this node yet"
            );
            said.insert(replica, problem);
        }
    }

    async fn place_replica(
        &self,
        group: &GroupPlacement,
        placed: &ReplicaPlacement,
        known: Option<ListedReplica>,
    ) -> Result<(), NodeError> {
        match known {
            // Made here from an old copy of the placement, after it was made and lost: not the replica that the group knows.
            Some(known) if placed.created && placed.making != known.making && !known.started => {
                self.manager.destroy_replica(known).await?;
            }
            Some(known) if placed.created => {
                self.open_listed(known).await?;
            }
            Some(known) => self.mark_created(known).await,
            // Created, and not here: the disk was wiped. Join gives it a successor.
            None if placed.created => {}
            None => {
                let new = ListedReplica {
                    group: group.group,
                    shard: group.shard,
                    replica: placed.replica,
                    range_start: group.range_start,
                    range_end: group.range_end,
                    started: false,
                    making: uuid::Uuid::new_v4().as_u64_pair().0 | 1,
                    damaged: false,
                };
                self.manager.create_replica(new).await?;
                fail::fail_point!("placement::after_create");
                self.mark_created(new).await;
            }
        }
        Ok(())
    }

    /// Starts a replica, unless it runs, is quarantined, or could not be opened a moment ago.
    async fn open_listed(&self, known: ListedReplica) -> Result<(), NodeError> {
        let quarantined = self.replicas.quarantined().iter().any(|q| q.listed.replica == known.replica);
        if quarantined
            || self.manager.retries.rests(known.replica)
            || self.replicas.raft(known.group).is_some()
        {
            return Ok(());
        }
        let started = self.manager.start_replica(known).await;
        if started.is_err() {
            self.manager.retries.postpone(known.replica, START_AGAIN_PAUSE);
        }
        started
    }

    async fn mark_created(&self, replica: ListedReplica) {
        fail::fail_point!("placement::mark_lost", |_| ());
        let mark = Command::MarkReplicaCreated(MarkReplicaCreated {
            group: replica.group,
            replica: replica.replica,
            making: replica.making,
        });
        let deadline = Instant::now() + Duration::from_secs(2);
        if let Err(error) = self.proposer.propose_meta(mark, deadline).await {
            tracing::debug!(
                group = replica.group, replica = replica.replica, %error,
                "cannot record the replica's creation in the meta group yet"
            );
        }
    }

    /// Whether a shard that was split has rows that this node's replicas of its halves still lack.
    fn is_only_copy(&self, state: &MetaState, parent: &ListedReplica) -> bool {
        let is_here = |placed: &ReplicaPlacement| placed.node == self.config.node_id && placed.replaces == 0;
        let lacks_rows = |half: &GroupPlacement| {
            half.replicas.iter().any(is_here)
                && ancestors(state, half.group).any(|group| group == parent.group)
                && !self
                    .replicas
                    .shard(half.group)
                    .is_ok_and(|half| half.is_complete() && half.machine.ready())
        };
        let has_room = |bytes: u64| {
            let disk = self.disk.view();
            disk.free.bytes >= disk.mark.bytes.saturating_add(bytes)
        };
        let fits = |open: Arc<ShardReplica>| {
            // After an unsafe recovery it is the last copy anywhere.
            open.raft.members().voters.len() == 1 || has_room(open.machine.store().metrics().disk_bytes / 2)
        };
        parent.started
            && !parent.damaged
            && serving(state).any(lacks_rows)
            && self.replicas.shard(parent.group).ok().is_none_or(fits)
    }

    /// A replica here whose place the meta group gave away for good. A stale copy of the meta state must not delete a
    /// living replica: so its own group must have let it go too, or it must be quarantined, or nobody must speak to it any more. A whole group
    /// that is gone, though, is gone in every later state, and in no state from before it was there: it goes once its log is archived.
    fn is_replaced(&self, state: &MetaState, held: &ListedReplica) -> bool {
        if is_gone(state, held.group) {
            if let Ok(replica) = self.replicas.shard(held.group) {
                replica.is_left.store(true, Ordering::Release);
            }
            return !self.retention.is_archived_still(held) && !self.is_only_copy(state, held);
        }
        if self.joiner.is_left_behind(held) {
            return true;
        }
        if !gave_away(state, held.group, held.replica) {
            return false;
        }
        if self.replicas.quarantined().iter().any(|q| q.listed.replica == held.replica) {
            return true;
        }
        let raft = self.replicas.raft(held.group).filter(|raft| raft.replica() == held.replica);
        raft.is_some_and(|raft| {
            let members = raft.members();
            !members.voters.is_empty() && members.peer(held.replica).is_none()
        })
    }
}
