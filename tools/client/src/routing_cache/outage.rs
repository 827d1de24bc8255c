//! Explains a timeout by the nodes that are down.

use evershard_proto::v1::{NodeDescription, Routing};

/// Adds to `cause` the shard of `group` and its nodes that are down.
pub(super) fn explain(routing: &Routing, group: u64, cause: String) -> String {
    let Some(shard) = routing.shards.iter().find(|shard| shard.group == group) else { return cause };
    let is_involved = |node: &&NodeDescription| shard.replicas.iter().any(|replica| replica.node == node.id);
    let nodes: Vec<_> = routing.nodes.iter().filter(is_involved).collect();
    let down: Vec<_> = nodes
        .iter()
        .filter(|node| node.state == "down")
        .map(|node| format!("node {} ({})", node.id, node.address))
        .collect();
    let shard = shard.shard;
    if down.is_empty() {
        return format!("{cause}; shard {shard} is unavailable: check `evershardctl status`");
    }
    let state = if 2 * down.len() >= nodes.len() { "has no majority" } else { "is unavailable" };
    format!("{cause}; shard {shard} {state}, with {} down: restart or reconnect them", down.join(" and "))
}
