//! What the nodes of a cluster said of themselves when all were asked at once.
//!
//! Not here: asking them, and waiting for what is not so yet (`cluster`).

use std::collections::BTreeMap;

use evershard_proto::v1::{NodeStatus, ReplicaStatus};

/// By node. Who is down or frozen, or took too long to answer, is not in it.
#[derive(Debug)]
pub(crate) struct Look(pub(super) BTreeMap<u64, NodeStatus>);

impl Look {
    /// What a node says of its replica of a shard.
    pub(crate) fn replica(&self, node: u64, shard: u32) -> Option<&ReplicaStatus> {
        // The meta group has no shard number of its own: shards' groups start at 1.
        self.0.get(&node)?.replicas.iter().find(|replica| replica.shard == shard && replica.group != 0)
    }

    /// The node that leads a shard: of those that say that they do, the one of the highest term.
    pub(crate) fn leader(&self, shard: u32) -> Option<u64> {
        let replicas = self.0.keys().filter_map(|node| Some((*node, self.replica(*node, shard)?)));
        evershard_health::claimed_leader(replicas).map(|(node, _)| node)
    }

    pub(crate) fn is_ready(&self, node: u64) -> bool {
        self.0.get(&node).is_some_and(|status| status.ready)
    }
}
