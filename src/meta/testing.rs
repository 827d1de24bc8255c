//! Builds meta states for the tests of placement, here and in the crates above.

use evershard_proto::cluster_version::CLUSTER_VERSION_PLACEMENT;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::placement_command::Change;
use evershard_proto::v1::{
    FinishReplacement, MetaCommand, MetaState, NodeAddress, PlacementCommand, RegisterNode, ReplicaPlacement,
};

use crate::state::{self, plan_cluster};

fn address(id: u64) -> NodeAddress {
    NodeAddress { id, address: format!("http://n{id}:1") }
}

/// Applies a command, and returns its error, or an empty text.
pub fn run(state: &mut MetaState, command: Command) -> String {
    state::apply(state, MetaCommand { command: Some(command) }).error
}

/// [`run`], for a change of placement.
pub fn change(state: &mut MetaState, change: Change) -> String {
    run(state, Command::Placement(PlacementCommand { change: Some(change) }))
}

/// A new cluster of the nodes from 1 to `nodes`.
pub fn cluster(nodes: u64, shards: u32, replicas: u32) -> MetaState {
    let mut state = MetaState { cluster_version: CLUSTER_VERSION_PLACEMENT, ..MetaState::default() };
    let init = plan_cluster("c".into(), (1..=nodes).map(address).collect(), shards, replicas);
    assert_eq!(run(&mut state, Command::Init(init)), "");
    state
}

/// Adds a node.
pub fn join(state: &mut MetaState, id: u64) {
    assert_eq!(run(state, Command::RegisterNode(RegisterNode { node: Some(address(id)) })), "");
}

/// Does what the groups' leaders would.
pub fn finish_all(state: &mut MetaState) {
    let finish = |group, placed: &ReplicaPlacement| match placed.leaving {
        true => FinishReplacement { group, old: placed.replica, new: 0 },
        false => FinishReplacement { group, old: placed.replaces, new: placed.replica },
    };
    let placed = state.groups.iter().flat_map(|group| group.replicas.iter().map(|r| finish(group.group, r)));
    for finish in placed.filter(|finish| finish.old != 0).collect::<Vec<_>>() {
        assert_eq!(run(state, Command::FinishReplacement(finish)), "");
    }
}
