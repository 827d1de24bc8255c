//! Decides whether the node is ready.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::state::META_GROUP;
use evershard_node::replica::{MetaView, Replicas};
use evershard_proto::v1::{GroupPlacement, GroupStanding, MetaState, ReplicaPlacement};
use evershard_raft::Group;
use parking_lot::Mutex;

/// Entries that a replica may lack when its node is ready.
const CAUGHT_UP_LAG: u64 = 256;
/// An ordinary failover is shorter, and leaves the node ready.
const UNLED_GRACE: Duration = Duration::from_secs(1);

/// Finds what keeps the node from being ready.
#[derive(new)]
pub(super) struct ReadinessProbe {
    config: Arc<ServerConfig>,
    replicas: Arc<Replicas>,
    view: Arc<MetaView>,
    /// Replicas that had all that was committed, once since the node was started.
    #[new(default)]
    caught_up: Mutex<HashSet<u64>>,
    #[new(default)]
    unled_since: Mutex<Option<Instant>>,
    #[new(default)]
    was_removed: AtomicBool,
}

impl ReadinessProbe {
    pub(super) fn not_ready(&self) -> Option<String> {
        let state = self.view.meta_state();
        if state.cluster_id.is_empty() {
            return Some("no cluster yet".into());
        }
        if let Err(error) = self.view.expect_served_version() {
            return Some(error.to_string());
        }
        let is_removed = state.removed_nodes.contains(&self.config.node_id);
        if !self.was_removed.swap(is_removed, Ordering::Relaxed) && is_removed {
            tracing::warn!(
                "this node was removed from the cluster, and stays idle: stop it, and delete its data"
            );
        }
        if is_removed {
            return Some("this node was removed from the cluster".into());
        }
        if let Some(found) = self.replicas.quarantined().first() {
            return Some(format!(
                "the replica of group {} is quarantined: {}",
                found.listed.group, found.reason
            ));
        }
        for group in &state.groups {
            if !self.is_needed_in(group) {
                continue;
            }
            let Some(raft) = self.replicas.raft(group.group) else {
                return Some(format!("the replica of group {} is not started", group.group));
            };
            if raft.leadership().leader.is_none() {
                return Some(format!("group {} has no leader", group.group));
            }
            if group.group != META_GROUP && self.replicas.shard(group.group).is_ok_and(|r| !r.machine.ready())
            {
                return Some(format!("the replica of group {} is replaying its log", group.group));
            }
            // Whoever restarts nodes one by one goes on with the next when this one is ready. Until then a group may need all others.
            let votes = |r: &ReplicaPlacement| r.replica == raft.replica() && r.replaces == 0;
            if !group.replicas.iter().any(votes) {
                return Some(format!("a lost replica of group {} is not replaced yet", group.group));
            }
            if !self.has_caught_up(&raft) {
                return Some(format!(
                    "the replica of group {} lacks what was committed while it was away",
                    group.group
                ));
            }
        }
        let unled = self.find_unled(&state);
        let mut since = self.unled_since.lock();
        *since = unled.map(|_| since.unwrap_or_else(Instant::now));
        let unled = unled.filter(|_| since.is_some_and(|since| since.elapsed() >= UNLED_GRACE));
        unled.map(|group| format!("group {group} has no live leader with a majority"))
    }

    /// A replica that is still moving here, or is being dropped, does not keep the node from serving.
    fn is_needed_in(&self, group: &GroupPlacement) -> bool {
        let counts = |r: &ReplicaPlacement| r.node == self.config.node_id && r.moving.is_none() && !r.leaving;
        group.standing() == GroupStanding::Serving && group.replicas.iter().any(counts)
    }

    /// The meta group, or a group of this node, if it cannot serve. Followers keep naming a leader that is dead.
    fn find_unled(&self, state: &MetaState) -> Option<u64> {
        let leaders = self.view.leaders();
        let down: Vec<u64> = state.nodes.iter().map(|n| n.id).filter(|id| !self.view.reaches(*id)).collect();
        let has_majority = |raft: Group| {
            let voters = raft.members().voters;
            2 * voters.values().filter(|peer| down.contains(&peer.node)).count() < voters.len()
        };
        let is_led = |group: &u64| {
            leaders.contains_key(group)
                && (down.is_empty() || self.replicas.raft(*group).is_none_or(has_majority))
        };
        let needed =
            state.groups.iter().filter(|group| group.group == META_GROUP || self.is_needed_in(group));
        needed.map(|group| group.group).find(|group| !is_led(group))
    }

    /// Whether a replica had nearly everything that is committed, once since this node was started. Later it may lag for a while.
    fn has_caught_up(&self, raft: &Group) -> bool {
        let replica = raft.replica();
        if self.caught_up.lock().contains(&replica) {
            return true;
        }
        let status = raft.status();
        let applied = status.applied.map_or(0, |at| at.index);
        // Its leader tells it how far the group is, before it has the entries.
        let has_all = raft.leadership().is_ready
            || status.committed.is_some_and(|committed| committed <= applied + CAUGHT_UP_LAG);
        if has_all {
            self.caught_up.lock().insert(replica);
        }
        has_all
    }
}
