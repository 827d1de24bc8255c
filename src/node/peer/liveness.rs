//! What the other nodes last reported about themselves.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_proto::v1::{DiskStatus, MetaState, NodeStatus, ReplicaStatus};
use parking_lot::Mutex;

/// A node not heard of for this long is shown as down.
const HEARD_WITHIN: Duration = Duration::from_millis(3500);

/// What a node said of itself, and when.
#[derive(Debug)]
pub(super) struct Heard {
    at: Instant,
    disk: DiskStatus,
    zone: String,
    /// Of which it has replicas, whether they run or not.
    groups: HashSet<u64>,
    /// By replica, the highest index that it has reported as applied.
    applied: HashMap<u64, u64>,
    recovery_epoch: u64,
    meta_version: u64,
    has_expired: bool,
}

/// Tracks which nodes are up, and the state of their disks.
#[derive(new)]
pub struct Liveness {
    config: Arc<ServerConfig>,
    #[new(default)]
    heard: Mutex<HashMap<u64, Heard>>,
}

impl Liveness {
    /// Whether this node hears of `node`: it is this one, or leads or was lately heard of in a group here.
    #[must_use]
    pub fn hears_of(&self, node: u64) -> bool {
        node == self.config.node_id
            || self.heard.lock().get(&node).is_some_and(|heard| heard.at.elapsed() < HEARD_WITHIN)
    }

    pub fn hear(&self, status: NodeStatus) {
        let groups = status.replicas.iter().map(|replica| replica.group).collect();
        let highest = |it: &ReplicaStatus| it.applied.max(self.applied(status.node, it.replica).unwrap_or(0));
        let applied = status.replicas.iter().map(|it| (it.replica, highest(it))).collect();
        let (recovery_epoch, meta_version) = (status.given_up.len() as u64, status.meta_version);
        // Looks ahead, because certificates that were issued together expire together.
        let has_expired = evershard_health::has_expired(
            status.certificate_expires_s,
            std::time::SystemTime::now() + HEARD_WITHIN,
        );
        let disk = status.disk.unwrap_or_default();
        let heard = Heard {
            at: Instant::now(),
            disk,
            zone: status.zone,
            groups,
            applied,
            recovery_epoch,
            meta_version,
            has_expired,
        };
        self.heard.lock().insert(status.node, heard);
    }

    /// An index that a replica of another node has reached. `None` if it has reported none, as releases before 0.7.0 do not.
    pub fn applied(&self, node: u64, replica: u64) -> Option<u64> {
        self.heard.lock().get(&node)?.applied.get(&replica).copied().filter(|index| *index > 0)
    }

    /// The live node with the newest meta state, if that is newer than `version`. Versions of different recovery epochs
    /// cannot be compared.
    pub fn knows_more(&self, recovery_epoch: u64, version: u64) -> Option<u64> {
        let heard = self.heard.lock();
        let is_newer = |heard: &Heard| {
            heard.at.elapsed() < HEARD_WITHIN
                && heard.recovery_epoch == recovery_epoch
                && heard.meta_version > version
        };
        let newer = heard.iter().filter(|(_, heard)| is_newer(heard));
        newer.max_by_key(|(_, heard)| heard.meta_version).map(|(node, _)| *node)
    }

    /// The zone that another node last reported; empty if it never answered.
    pub fn zone_of(&self, node: u64) -> String {
        self.heard.lock().get(&node).map(|heard| heard.zone.clone()).unwrap_or_default()
    }

    /// Whether another node of the cluster may have a replica of a group: it has one, or did not say lately what it has.
    pub fn may_be_elsewhere(&self, state: &MetaState, group: u64) -> bool {
        let heard = self.heard.lock();
        let has_none = |heard: &Heard| heard.at.elapsed() < HEARD_WITHIN && !heard.groups.contains(&group);
        let mut others = state.nodes.iter().filter(|node| node.id != self.config.node_id);
        others.any(|node| !heard.get(&node.id).is_some_and(has_none))
    }

    /// Whether another node is up, with a healthy disk and a valid certificate.
    pub fn has_room(&self, node: u64) -> bool {
        let is_well = |heard: &Heard| {
            heard.at.elapsed() < HEARD_WITHIN && !heard.disk.low && !heard.disk.stalled && !heard.has_expired
        };
        node != self.config.node_id && self.heard.lock().get(&node).is_some_and(is_well)
    }

    /// Whether another node's disk is full, as far as this one has heard.
    pub fn hears_of_full(&self) -> bool {
        let heard = self.heard.lock();
        heard.values().any(|heard| heard.at.elapsed() < HEARD_WITHIN && heard.disk.low)
    }

    /// What another node said when its disk is full.
    pub fn full_note_of(&self, node: u64) -> Option<String> {
        let heard = self.heard.lock();
        let heard = heard.get(&node).filter(|heard| heard.at.elapsed() < HEARD_WITHIN && heard.disk.low);
        heard.map(|heard| heard.disk.note.clone())
    }
}
