//! Tests of moves in the meta state.

use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{BeginMoves, MarkReplicaCreated, ReplaceReplica};

use super::*;
use crate::testing::{change, cluster, finish_all, join, run};

fn start(state: &mut MetaState, group: u64, from_node: u64, to_node: u64) -> String {
    let moves = vec![ReplicaMove { group, from_node, to_node, ..Default::default() }];
    change(state, Change::BeginMoves(BeginMoves { moves }))
}

fn nodes_of(state: &MetaState, group: usize) -> Vec<u64> {
    state.groups[group].replicas.iter().map(|placed| placed.node).collect()
}

#[test]
fn a_returned_replica_keeps_its_place_only_if_it_still_votes() {
    for votes in [true, false] {
        let mut state = cluster(3, 1, 3);
        let (old, successor) = (state.groups[1].replicas[2].replica, state.next_replica);
        run(&mut state, Command::ReplaceReplica(ReplaceReplica { group: 1, old }));
        let returned = Change::Returned(ReturnedReplica { group: 1, successor, votes });

        let mut created = state.clone();
        run(
            &mut created,
            Command::MarkReplicaCreated(MarkReplicaCreated { group: 1, replica: successor, making: 1 }),
        );
        assert!(change(&mut created, returned.clone()).contains("created"), "it may vote by now");

        assert_eq!(change(&mut state, returned), "");
        assert_eq!(nodes_of(&state, 1), [1, 2, 3]);
        assert_eq!(state.groups[1].replicas[2].replica, if votes { old } else { successor });
        assert_eq!(is_changing(&state.groups[1]), !votes);
    }
}

#[test]
fn a_move_proposed_twice_happens_once() {
    let mut state = cluster(5, 1, 3);
    assert_eq!(start(&mut state, 1, 1, 4), "");
    assert!(start(&mut state, 1, 1, 4).contains("already moving"));
    finish_all(&mut state);
    assert!(start(&mut state, 1, 1, 4).contains("no replica on node 1"));
    assert_eq!(nodes_of(&state, 1), [2, 3, 4]);
    assert!(start(&mut state, 1, 0, 5).contains("right number"));
    assert!(start(&mut state, 1, 2, 0).contains("right number"));
}

#[test]
fn a_successor_that_may_vote_is_dropped_only_by_a_leader_who_can_know() {
    let mut state = cluster(4, 1, 3);
    assert_eq!(start(&mut state, 1, 1, 4), "");
    let replica = state.groups[1].replicas[3].replica;
    let step = |term| MoveStep { group: 1, replica, term };
    assert_eq!(change(&mut state, Change::Promote(step(7))), "");
    change(&mut state, Change::Abandon(step(7)));
    assert_eq!(change(&mut state, Change::CancelMove(1)), "");
    assert!(change(&mut state, Change::Promote(step(8))).contains("cancelled"));
    change(&mut state, Change::Abandon(step(6)));
    assert_eq!(nodes_of(&state, 1), [1, 2, 3, 4], "a deposed leader does not know of the vote");
    change(&mut state, Change::Abandon(step(7)));
    assert_eq!(nodes_of(&state, 1), [1, 2, 3]);
}

#[test]
fn a_node_is_removed_once_it_is_empty_and_never_below_the_replica_count() {
    let mut state = cluster(3, 1, 3);
    let remove = Change::Drain(NodeExit { node: 1, remove: true });
    assert!(change(&mut state, remove.clone()).contains("2 nodes are left for 3 replicas"));
    join(&mut state, 4);
    assert_eq!(change(&mut state, remove.clone()), "");
    assert_eq!(start(&mut state, 1, 1, 4) + &start(&mut state, 0, 1, 4), "");
    assert_eq!(state.nodes.len(), 4);
    finish_all(&mut state);
    assert_eq!((state.nodes.len(), &state.removed_nodes, state.draining.len()), (3, &vec![1], 0));
    assert_eq!(change(&mut state, remove), "", "a retry");
    join(&mut state, 1);
    assert!(state.removed_nodes.is_empty());
}

#[test]
fn cancelling_a_higher_replica_count_drops_what_was_being_added() {
    let mut state = cluster(4, 1, 3);
    assert!(change(&mut state, Change::Replicas(5)).contains("4 nodes"));
    assert_eq!(change(&mut state, Change::Replicas(4)) + &start(&mut state, 1, 0, 4), "");
    for _retry in 0..2 {
        assert_eq!(change(&mut state, Change::Replicas(0)), "");
        assert_eq!((state.replicas, nodes_of(&state, 1)), (3, vec![1, 2, 3]));
    }
}

#[test]
fn nothing_moves_below_the_cluster_version() {
    let mut state = MetaState { cluster_version: CLUSTER_VERSION_PLACEMENT - 1, ..cluster(4, 1, 3) };
    assert!(start(&mut state, 1, 1, 4).contains("cluster version"));
}
