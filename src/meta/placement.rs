//! Where replicas are placed: of a new cluster, and of the groups that a restore makes.
//!
//! Not here: replacing replicas that are lost (`state`).

pub(super) use evershard_proto::ancestry::GROUP_BLOCK;
use evershard_proto::v1::{self, GroupPlacement, ReplicaPlacement};

use super::moves::META_REPLICAS_MAX;
use super::state::{META_GROUP, META_SHARD};

/// How many multiples of [`GROUP_BLOCK`] there are to choose from. All numbers stay exact in JSON.
const BLOCKS: u64 = 9_000_000;

/// Moves the shards' groups to a random block. Clients that do not name their cluster still name a group in each pull and
/// push, so another cluster refuses those.
pub fn renumber_groups(init: &mut v1::InitMeta, random: u64) {
    for group in init.groups.iter_mut().filter(|group| group.group != META_GROUP) {
        group.group += (1 + random % BLOCKS) * GROUP_BLOCK;
    }
}

/// The first entry of a cluster: the meta group on the first five nodes, the shards' key ranges equal, each shard's
/// replicas on consecutive nodes.
#[must_use]
pub fn plan_cluster(
    cluster_id: String,
    nodes: Vec<v1::NodeAddress>,
    shards: u32,
    replicas: u32,
) -> v1::InitMeta {
    let mut next_replica = 1;
    let mut place = |node: u64| {
        let replica = ReplicaPlacement { replica: next_replica, node, created: true, ..Default::default() };
        next_replica += 1;
        replica
    };
    let meta_nodes = nodes.iter().take(META_REPLICAS_MAX).map(|n| place(n.id)).collect();
    let mut groups = vec![GroupPlacement {
        group: META_GROUP,
        shard: META_SHARD,
        range_start: 0,
        range_end: 0,
        replicas: meta_nodes,
        standing: 0,
    }];
    let on: Vec<u64> = nodes.iter().map(|node| node.id).collect();
    groups.extend(plan_shards((shards, replicas), &on, (1, next_replica)));
    v1::InitMeta { cluster_id, nodes, groups, replicas }
}

/// Whether a group is one of the cluster's first. Every later one has a higher number, and is filled by a split or a
/// restore.
#[must_use]
pub fn begins_empty(group: u64, shard: u32) -> bool {
    group % GROUP_BLOCK == u64::from(shard) + 1
}

/// Groups for shards whose key ranges are equal, each one's replicas on consecutive nodes; from these numbers on.
pub(super) fn plan_shards(
    (shards, replicas): (u32, u32),
    nodes: &[u64],
    (first_group, first_replica): (u64, u64),
) -> Vec<GroupPlacement> {
    let held = u64::from(replicas).min(nodes.len() as u64);
    let range_start = |shard: u32| ((u128::from(shard) << 64) / u128::from(shards)) as u64;
    let group = |shard: u32| {
        let place = |at: u64| ReplicaPlacement {
            replica: first_replica + u64::from(shard) * held + at,
            node: nodes[(u64::from(shard) + at) as usize % nodes.len()],
            ..ReplicaPlacement::default()
        };
        GroupPlacement {
            group: first_group + u64::from(shard),
            shard,
            range_start: range_start(shard),
            range_end: if shard + 1 == shards { u64::MAX } else { range_start(shard + 1) - 1 },
            replicas: (0..held).map(place).collect(),
            standing: 0,
        }
    };
    (0..shards).map(group).collect()
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::{MetaCommand, MetaState, NodeAddress, meta_command::Command};

    use super::*;
    use crate::state::apply;

    fn cluster(node_count: u64, shards: u32, replicas: u32) -> MetaState {
        let nodes = (1..=node_count).map(|id| NodeAddress { id, address: format!("http://node{id}:1") });
        let mut state = MetaState::default();
        let init = Command::Init(plan_cluster("c".into(), nodes.collect(), shards, replicas));
        assert_eq!(apply(&mut state, MetaCommand { command: Some(init) }).error, "");
        state
    }

    #[test]
    fn ranges_cover_every_key_once() {
        for shards in [1, 2, 3, 7, 8, 64] {
            let state = cluster(3, shards, 3);
            let mut next = Some(0u64);
            for group in state.groups.iter().filter(|g| g.shard != META_SHARD) {
                assert_eq!(Some(group.range_start), next);
                next = group.range_end.checked_add(1);
            }
            assert_eq!(next, None, "the last range ends at u64::MAX");
        }
    }

    #[test]
    fn replicas_of_a_shard_are_on_different_nodes_and_never_share_an_id() {
        let state = cluster(5, 7, 3);
        let mut ids: Vec<u64> =
            state.groups.iter().flat_map(|g| g.replicas.iter().map(|r| r.replica)).collect();
        let count = ids.len();
        ids.sort_unstable();
        ids.dedup();
        assert_eq!(ids.len(), count);
        for group in &state.groups {
            let mut on: Vec<u64> = group.replicas.iter().map(|r| r.node).collect();
            on.sort_unstable();
            on.dedup();
            assert_eq!(on.len(), group.replicas.len());
        }
        assert!(state.next_replica > *ids.last().expect("some"));
    }
}
