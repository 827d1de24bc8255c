//! Questions about the meta leader's placement, and requests to change it.

use evershard_proto::v1::change_placement_request::Change;
use evershard_proto::v1::{MoveReason, NodeExit, Placement, ReplicaMove, ShardDescription};

pub(super) fn drain(node: u64, remove: bool) -> Change {
    Change::Drain(NodeExit { node, remove })
}

pub(super) fn move_replica(shard: u32, from_node: u64, to_node: u64) -> Change {
    Change::Move(ReplicaMove { shard, from_node, to_node, ..Default::default() })
}

pub(super) fn describe(placement: &Placement) -> String {
    let Placement { running, planned, splits, obstacles, .. } = placement;
    let on = |shard: &ShardDescription| shard.replicas.iter().map(|replica| replica.node).collect();
    let replicas: Vec<Vec<u64>> = shards(placement).iter().map(on).collect();
    format!(
        "servers {:?}, replicas on {replicas:?}, running {running:?}, planned {planned:?}, splits {splits:?}, obstacles {obstacles:?}",
        nodes(placement)
    )
}

pub(super) fn shards(placement: &Placement) -> &[ShardDescription] {
    placement.routing.as_ref().map_or(&[], |routing| &routing.shards)
}

pub(super) fn nodes(placement: &Placement) -> Vec<u64> {
    placement.routing.iter().flat_map(|routing| &routing.nodes).map(|node| node.id).collect()
}

pub(super) fn hosts(shard: &ShardDescription, node: u64) -> bool {
    shard.replicas.iter().any(|replica| replica.node == node)
}

/// Nothing runs or is due, and every shard has its replicas.
pub(super) fn is_settled(placement: &Placement) -> bool {
    let is_paused =
        |planned: &ReplicaMove| placement.balance_paused && planned.reason() == MoveReason::Balance;
    placement.running.is_empty()
        && placement.splits.is_empty()
        && placement.planned.iter().all(is_paused)
        && shards(placement).iter().all(|shard| shard.replicas.len() == placement.replicas as usize)
}

/// With fewer than two replicas per server, a balanced cluster may leave a server without a shard.
pub(super) fn has_share(placement: &Placement, node: u64) -> bool {
    let (nodes, shards) = (nodes(placement), shards(placement));
    let is_due = !placement.balance_paused && shards.len() * placement.replicas as usize >= 2 * nodes.len();
    nodes.contains(&node)
        && is_settled(placement)
        && (!is_due || shards.iter().any(|shard| hosts(shard, node)))
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::{NodeDescription, ReplicaDescription, Routing};

    use super::*;

    /// Four nodes, and four shards with replicas on `on`.
    fn placement(on: &[u64]) -> Placement {
        let replicas = on.iter().map(|node| ReplicaDescription { replica: *node, node: *node }).collect();
        let shards = vec![ShardDescription { replicas, ..Default::default() }; 4];
        let nodes = (1..=4).map(|id| NodeDescription { id, ..Default::default() }).collect();
        Placement {
            replicas: 3,
            routing: Some(Routing { nodes, shards, ..Default::default() }),
            ..Default::default()
        }
    }

    #[test]
    fn a_new_node_needs_a_replica_unless_balancing_is_paused() {
        assert!(has_share(&placement(&[1, 2, 4]), 4));
        assert!(!has_share(&placement(&[1, 2, 3]), 4));
        let planned = vec![ReplicaMove { reason: MoveReason::Balance.into(), ..Default::default() }];
        let paused = Placement { balance_paused: true, planned, ..placement(&[1, 2, 3]) };
        assert!(has_share(&paused, 4));
        assert!(!has_share(&paused, 5), "not joined");
    }
}
