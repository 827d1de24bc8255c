//! Decides whether the node is ready.

use std::collections::HashSet;
use std::sync::Arc;

use derive_new::new;
use evershard_proto::v1::{GroupStanding, ReplicaPlacement};
use evershard_raft::Group;
use parking_lot::Mutex;

use crate::config::ServerConfig;
use crate::meta::state::META_GROUP;
use crate::replica::{MetaView, Replicas};

/// Entries that a replica may lack when its node is ready.
const CAUGHT_UP_LAG: u64 = 256;

/// Finds what keeps the node from being ready.
#[derive(new)]
pub(super) struct ReadinessProbe {
    config: Arc<ServerConfig>,
    replicas: Arc<Replicas>,
    view: Arc<MetaView>,
    /// Replicas that had all that was committed, once since the node was started.
    #[new(default)]
    caught_up: Mutex<HashSet<u64>>,
}

impl ReadinessProbe {
    pub(super) fn not_ready(&self) -> Option<String> {
        let state = self.view.meta_state();
        if state.cluster_id.is_empty() {
            return Some("no cluster yet".into());
        }
        if let Some(found) = self.replicas.quarantined().first() {
            return Some(format!(
                "the replica of group {} is quarantined: {}",
                found.listed.group, found.reason
            ));
        }
        for group in &state.groups {
            let is_built = group.standing() == GroupStanding::Building;
            if is_built || group.replicas.iter().all(|r| r.node != self.config.node_id) {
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
        None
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
