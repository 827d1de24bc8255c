//! Properties of the planner, with its moves applied to a real meta state.

use std::collections::BTreeMap;

use evershard_meta::state::serving;
use evershard_meta::testing::{change, cluster, finish_all, join};
use evershard_proto::v1::placement_command::Change;
use evershard_proto::v1::{BeginMoves, NodeExit, Pin};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::placement::facts::NodeFacts;

/// Node `n` is in zone `n % zones`.
fn facts(state: &MetaState, zones: u64, lost: &[u64]) -> Facts {
    let node = |id: u64| NodeFacts {
        health: if lost.contains(&id) { Health::Lost } else { Health::Up },
        zone: id.checked_rem(zones).map(|zone| zone.to_string()).unwrap_or_default(),
        room: Some(1 << 40),
    };
    Facts { nodes: state.nodes.iter().map(|known| (known.id, node(known.id))).collect(), ..Facts::default() }
}

fn loads(state: &MetaState) -> BTreeMap<u64, usize> {
    let mut loads: BTreeMap<u64, usize> = state.nodes.iter().map(|node| (node.id, 0)).collect();
    for placed in serving(state).flat_map(|group| &group.replicas) {
        *loads.entry(placed.node).or_default() += 1;
    }
    loads
}

/// Plans and moves until nothing is left. Returns the number of shard copies.
fn converge(state: &mut MetaState, facts: &Facts) -> usize {
    let mut copies = 0;
    for _ in 0..12 {
        let mut moves = Planner::new(state, facts).plan().moves;
        if moves.is_empty() {
            return copies;
        }
        let mut seen = BTreeSet::new();
        moves.retain(|next| seen.insert(next.group));
        copies += moves.iter().filter(|next| next.to_node != 0 && next.group != META_GROUP).count();
        assert_eq!(change(state, Change::BeginMoves(BeginMoves { moves })), "");
        finish_all(state);
    }
    panic!("the plan does not converge");
}

/// Adds, loses and drains nodes and changes the replica count at once, then checks the result.
fn disturb(seed: u64, (nodes, added): (u64, u64), shards: u32, zones: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let mut state = cluster(nodes, shards, 3);
    let before = facts(&state, zones, &[]);
    converge(&mut state, &before);
    let before = loads(&state);
    (1..=added).for_each(|more| join(&mut state, nodes + more));
    let (mut lost, mut emptied) = (Vec::new(), Vec::new());
    if nodes + added >= 12 {
        lost.push(random.random_range(1..=nodes));
        let node = random.random_range(1..=nodes);
        assert_eq!(change(&mut state, Change::Drain(NodeExit { node, remove: false })), "");
        emptied = vec![lost[0], node];
        assert_eq!(change(&mut state, Change::Replicas([2, 3, 3, 5][random.random_range(0..4)])), "");
    }
    let now = facts(&state, zones, &lost);
    let copies = converge(&mut state, &now);

    let context = format!("seed {seed}, {nodes} + {added} nodes, {shards} shards, {zones} zones");
    let zone = |node: u64| node.checked_rem(zones).unwrap_or(node);
    for group in &state.groups {
        let on: BTreeSet<u64> = group.replicas.iter().map(|placed| placed.node).collect();
        assert!(emptied.iter().all(|node| !on.contains(node)), "{context}: {group:?}");
        assert!(group.group == META_GROUP || on.len() == state.replicas as usize, "{context}: {group:?}");
        let in_zone = |of: &u64| on.iter().filter(|node| zone(**node) == zone(*of)).count();
        assert!(on.iter().all(|node| 2 * in_zone(node) <= on.len()), "{context}: {group:?}");
    }
    let mut after = loads(&state);
    after.retain(|node, _| !emptied.contains(node));
    // Zones may have to differ; nodes within one do not.
    let peers = |node: u64| after.iter().filter(move |(other, _)| zones == 0 || zone(**other) == zone(node));
    for (node, load) in &after {
        assert!(peers(*node).all(|(_, other)| other.abs_diff(*load) <= 1), "{context}: {after:?}");
    }
    let gain = |(node, load): (&u64, &usize)| load.saturating_sub(before.get(node).copied().unwrap_or(0));
    let necessary: usize = after.iter().map(gain).sum();
    assert!(copies <= (necessary * 12).div_ceil(10), "{context}: {copies} copies, {necessary} necessary");
}

#[test]
fn random_clusters_converge_with_few_moves() {
    for seed in 0..150 {
        let mut random = StdRng::seed_from_u64(seed);
        let nodes = (random.random_range(3..30), random.random_range(0..12));
        disturb(seed, nodes, random.random_range(1..200), [0, 0, 3][seed as usize % 3]);
    }
}

#[test]
fn two_hundred_nodes_and_4096_shards_converge_with_few_moves() {
    disturb(1, (150, 50), 4096, 0);
    disturb(2, (150, 50), 4096, 3);
    disturb(3, (20, 180), 4096, 0);
}

#[test]
fn nothing_is_rebalanced_while_a_node_is_down() {
    let mut state = cluster(3, 8, 3);
    join(&mut state, 4);
    let mut facts = facts(&state, 0, &[]);
    facts.nodes.insert(2, NodeFacts::default());
    assert!(Planner::new(&state, &facts).plan().moves.iter().all(|next| next.group == META_GROUP));
}

#[test]
fn a_full_disk_and_a_lost_majority_are_obstacles() {
    let mut state = cluster(3, 2, 3);
    join(&mut state, 4);
    let mut one_lost = facts(&state, 0, &[1]);
    one_lost.bytes = HashMap::from([(1, 1 << 39), (2, 1)]);
    let plan = Planner::new(&state, &one_lost).plan();
    assert_eq!(
        plan.obstacles,
        [(1, "shard 1 needs another live node with enough free disk space".to_owned())]
    );
    let plan = Planner::new(&state, &facts(&state, 0, &[1, 2])).plan();
    assert!(plan.moves.is_empty() && plan.obstacles.iter().all(|(_, why)| why.contains("no live majority")));
}

#[test]
fn a_group_is_rebuilt_after_an_unsafe_recovery() {
    let mut state = cluster(3, 1, 3);
    (4..=5).for_each(|node| join(&mut state, node));
    let mut facts = facts(&state, 0, &[1, 2]);
    let placed = state.groups.iter().flat_map(|group| &group.replicas);
    facts.given_up = placed.filter(|placed| placed.node != 3).map(|placed| placed.replica).collect();
    converge(&mut state, &facts);
    assert_eq!(loads(&state), [(1, 0), (2, 0), (3, 1), (4, 1), (5, 1)].into());
}

#[test]
fn a_replica_placed_by_hand_stays_until_its_pin_ends() {
    let mut state = cluster(1, 2, 1);
    join(&mut state, 2);
    for group in [1, 2] {
        change(&mut state, Change::Pin(Pin { group, node: 1, until_unix_ms: 10 }));
    }
    let shards_moved = |now_unix_ms| {
        let plan = Planner::new(&state, &Facts { now_unix_ms, ..facts(&state, 0, &[]) }).plan();
        plan.moves.iter().filter(|next| next.group != META_GROUP).count()
    };
    assert_eq!((shards_moved(9), shards_moved(10)), (0, 1));
}

#[test]
fn a_move_to_a_lost_node_is_cancelled() {
    let mut state = cluster(5, 1, 3);
    let moves = vec![ReplicaMove { group: 1, from_node: 1, to_node: 4, ..Default::default() }];
    assert_eq!(change(&mut state, Change::BeginMoves(BeginMoves { moves })), "");
    assert_eq!(Planner::new(&state, &facts(&state, 0, &[4])).plan().cancels, [1]);
}

#[test]
fn a_drain_waits_for_the_node_that_a_running_move_vacates() {
    let mut state = cluster(3, 1, 3);
    join(&mut state, 4);
    let moves = vec![ReplicaMove { group: 1, from_node: 1, to_node: 4, ..Default::default() }];
    assert_eq!(change(&mut state, Change::BeginMoves(BeginMoves { moves })), "");
    assert_eq!(change(&mut state, Change::Drain(NodeExit { node: 2, remove: false })), "");
    let facts = facts(&state, 0, &[]);
    assert_eq!(Planner::new(&state, &facts).plan().obstacles, []);

    let mut full = facts.clone();
    full.nodes.get_mut(&1).unwrap().room = None;
    assert_eq!(Planner::new(&state, &full).plan().obstacles.len(), 1);

    finish_all(&mut state);
    converge(&mut state, &facts);
    assert_eq!(loads(&state), [(1, 1), (2, 0), (3, 1), (4, 1)].into());
}
