//! Elections, in simulated time: who does not start one, and who may vote.
//!
//! Not here: what a leader may answer (`leases.rs`), everything at random (`main.rs`).

use std::time::Duration;

use crate::support::adder_world::World;
use crate::support::watched_runtime::Watched;
use crate::support::world::{NODES, replica};
use evershard_raft::{Group, Runtime};
use evershard_test_runtime::SimRuntime;

fn term(world: &World, number: usize) -> u64 {
    world.nodes[number].live.as_ref().expect("it runs").group.leadership().term
}

fn group(world: &World, number: usize) -> Group<Watched> {
    world.nodes[number].live.as_ref().expect("it runs").group.clone()
}

/// Pre-vote: a follower that heard nothing for long asks whether it would be elected before it raises its term, so its
/// return ends nobody's leadership.
#[test]
fn a_follower_that_was_cut_off_returns_without_a_new_term() {
    for seed in 1..7 {
        SimRuntime::with_seed(seed).block_on(async {
            let mut world = World::new(seed);
            world.start_all().await;
            let leader = world.settled_leader(1).await;
            let lonely = (leader + 1) % world.nodes.len();
            let id = world.nodes[lonely].id;
            let before = term(&world, leader);
            for other in (1..=NODES).filter(|other| *other != id) {
                world.net.cut(id, other, true);
                world.net.cut(other, id, true);
            }
            // Many election timeouts.
            SimRuntime::sleep(Duration::from_secs(5)).await;
            world.net.mend();
            SimRuntime::sleep(Duration::from_secs(2)).await;
            assert_eq!(term(&world, leader), before, "seed {seed}: the leader lost its term");
            assert_eq!(term(&world, lonely), before, "seed {seed}: the lonely one raised its term");
            world.settle().await;
        });
    }
}

/// The followers hear their leader, which hears none of them. They have no reason to want another, and what it sends them counts only
/// once it hears that they have it.
#[test]
fn a_leader_that_hears_nobody_acknowledges_nothing_until_it_does() {
    const FIRST: u64 = 1_000_000;
    for seed in 1..7 {
        SimRuntime::with_seed(seed).block_on(async {
            let mut world = World::new(seed);
            world.start_all().await;
            let leader = world.settled_leader(1).await;
            let (id, before) = (world.nodes[leader].id, term(&world, leader));
            let end = world.report()[leader].last_index;
            for other in (1..=NODES).filter(|other| *other != id) {
                world.net.cut(other, id, true);
            }
            // Many election timeouts.
            for number in 0..200 {
                world.propose(FIRST + number);
                SimRuntime::sleep(Duration::from_millis(25)).await;
            }
            let acknowledged = |world: &World| world.oracle.lock().acknowledged.range(FIRST..).count();
            assert_eq!(acknowledged(&world), 0, "seed {seed}: nobody said that they have it");
            for status in world.report() {
                assert!(status.last_index > end, "seed {seed}: it was not heard: {status:?}");
            }
            world.net.mend();
            SimRuntime::sleep(Duration::from_secs(2)).await;
            // It took what was proposed until its lease was over, half a second.
            assert!(acknowledged(&world) > 10, "seed {seed}: {}", acknowledged(&world));
            assert_eq!(term(&world, leader), before, "seed {seed}: the leader lost its term");
            world.settle().await;
        });
    }
}

/// Two of three nodes do not reach each other, and both reach the third. The one that hears nothing of its leader asks the third for
/// its vote, which hears the leader: it is refused, and the leader goes on with the third.
#[test]
fn a_follower_that_only_its_leader_does_not_reach_changes_nothing() {
    for seed in 1..7 {
        SimRuntime::with_seed(seed).block_on(async {
            let mut world = World::new(seed);
            world.start_all().await;
            let leader = world.settled_leader(1).await;
            let other = (leader + 1) % world.nodes.len();
            let (leads, follows) = (world.nodes[leader].id, world.nodes[other].id);
            let before = term(&world, leader);
            world.net.cut(leads, follows, true);
            world.net.cut(follows, leads, true);
            let acknowledged = world.oracle.lock().acknowledged.len();
            // Many election timeouts.
            for number in 0..200 {
                world.propose(1_000_000 + number);
                SimRuntime::sleep(Duration::from_millis(25)).await;
            }
            let more = world.oracle.lock().acknowledged.len() - acknowledged;
            assert!(more > 100, "seed {seed}: {more} of 200 were acknowledged meanwhile");
            assert_eq!(term(&world, leader), before, "seed {seed}: the leader lost its term");
            assert_eq!(
                term(&world, other),
                before,
                "seed {seed}: the one that it does not reach raised its term"
            );
            world.settle().await;
        });
    }
}

/// A full disk keeps a node from standing where another could lead. When only that node has everything, the other is not elected, and no term
/// begins: openraft goes on naming the leader that is dead, so nobody can tell by that for how long there has been none.
#[test]
fn a_replica_knows_for_how_long_nobody_has_led_it() {
    for seed in 1..7 {
        SimRuntime::with_seed(seed).block_on(async {
            let mut world = World::new(seed);
            world.start_all().await;
            let leader = world.settled_leader(1).await;
            let (full, behind) = ((leader + 1) % world.nodes.len(), (leader + 2) % world.nodes.len());
            for other in [leader, full] {
                world.net.part(world.nodes[behind].id, world.nodes[other].id);
            }
            let acknowledged = world.oracle.lock().acknowledged.len();
            for number in 0..40 {
                world.propose(1_000_000 + number);
                SimRuntime::sleep(Duration::from_millis(25)).await;
            }
            assert!(world.oracle.lock().acknowledged.len() > acknowledged, "seed {seed}: it lacks nothing");
            let has_all = group(&world, full);
            assert!(has_all.unled_for() < Duration::from_secs(1), "seed {seed}: {:?}", has_all.unled_for());
            has_all.set_may_stand(false);
            world.crash(leader).await;
            world.net.mend();
            // Many election timeouts.
            SimRuntime::sleep(Duration::from_secs(5)).await;
            assert!(world.leaders().is_empty(), "seed {seed}: one that lacks something was elected");
            assert!(has_all.unled_for() > Duration::from_secs(4), "seed {seed}: {:?}", has_all.unled_for());
            has_all.set_may_stand(true);
            SimRuntime::sleep(Duration::from_secs(5)).await;
            assert!(has_all.leadership().is_self, "seed {seed}: nobody leads");
            world.settle().await;
        });
    }
}

/// While many clients push, something is always on its way, to every member: a learner that would have to have it never got its vote.
#[test]
fn what_is_not_committed_keeps_nobody_from_having_caught_up() {
    for seed in 1..7 {
        SimRuntime::with_seed(seed).block_on(async {
            let mut world = World::new(seed);
            world.start_all().await;
            let leader = world.settled_leader(1).await;
            SimRuntime::sleep(Duration::from_secs(1)).await;
            let id = world.nodes[leader].id;
            for other in (1..=NODES).filter(|other| *other != id) {
                world.net.cut(other, id, true);
            }
            for number in 0..100 {
                world.propose(1_000_000 + number);
            }
            SimRuntime::sleep(Duration::from_millis(100)).await;
            let leads = group(&world, leader);
            for other in (1..=NODES).filter(|other| *other != id) {
                let lag = leads.lag(replica(other));
                assert!(lag.is_some_and(|lag| lag > 64), "seed {seed}: {lag:?}");
                assert!(leads.has_caught_up(replica(other)), "seed {seed}: node {other} has all that counts");
            }
            world.settle().await;
        });
    }
}
