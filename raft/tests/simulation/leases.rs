//! Leader-consistent reads, in simulated time: whoever says it may serve knows all that was acknowledged.
//!
//! Each test steers three nodes into the moment where one of the lease's conditions is all that stands between a reader
//! and stale rows, and shows that the moment was reached.
//!
//! Not here: everything at random (`main.rs`).

use std::assert_matches;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::support::adder_world::World;
use crate::support::oracle::check_leases;
use crate::support::world::NODES;
use evershard_raft::{GroupError, NotServing, Runtime};
use evershard_test_runtime::SimRuntime;

const SEEDS: std::ops::Range<u64> = 1..13;

/// Runs a scenario once per seed and counts in how many of them the moment came.
fn reached(scenario: impl AsyncFn(&mut World) -> bool) -> usize {
    SEEDS
        .filter(|seed| {
            SimRuntime::with_seed(*seed).block_on(async {
                let mut world = World::new(*seed);
                world.start_all().await;
                let reached = scenario(&mut world).await;
                world.settle().await;
                reached
            })
        })
        .count()
}

fn acknowledged(world: &World) -> u64 {
    world.oracle.lock().acknowledged_index
}

#[test]
fn a_leader_that_is_cut_off_does_not_serve_past_its_lease() {
    let moments = reached(async |world| {
        let old = world.settled_leader(1).await;
        let id = world.nodes[old].id;
        let before = acknowledged(world);
        for other in (1..=NODES).filter(|other| *other != id) {
            world.net.cut(id, other, true);
            world.net.cut(other, id, true);
        }
        let mut is_reached = false;
        for step in 0..1_500 {
            if step % 5 == 0 {
                world.propose(1_000_000 + step);
            }
            SimRuntime::sleep(Duration::from_millis(1)).await;
            check_leases(&world.readers, &world.oracle);
            let group = &world.nodes[old].live.as_ref().expect("it runs").group;
            // Others lead and acknowledge, and this one still takes itself for the leader.
            is_reached |= acknowledged(world) > before
                && group.leadership().is_self
                && matches!(group.serving_lease(), Err(NotServing::LeaseExpired { .. }));
        }
        is_reached
    });
    assert!(moments > SEEDS.count() / 2, "an old leader met a new one in {moments} runs");
}

#[test]
fn a_new_leader_does_not_serve_before_it_has_applied_what_was_acknowledged() {
    let moments = reached(async |world| {
        let mut is_reached = false;
        for round in 0..6 {
            let old = world.settled_leader(1 + round * 100_000).await;
            // From here on a follower takes long to make an entry durable, so to commit in a new term.
            let others: Vec<usize> = (0..world.nodes.len()).filter(|number| *number != old).collect();
            let before = acknowledged(world);
            for number in 0..8 {
                world.propose(50_000 + round * 100_000 + number);
            }
            for _ in 0..2_000 {
                if acknowledged(world) > before {
                    break;
                }
                SimRuntime::sleep(Duration::from_micros(50)).await;
            }
            // Acknowledged this instant: the followers have the entries, and do not know yet that they count.
            for number in &others {
                world.nodes[*number].sync_micros.store(60_000, Ordering::Relaxed);
            }
            world.crash(old).await;
            for _ in 0..1_500 {
                SimRuntime::sleep(Duration::from_millis(1)).await;
                check_leases(&world.readers, &world.oracle);
                for number in &others {
                    let live = world.nodes[*number].live.as_ref().expect("it runs");
                    let applied = live.machine.state().position.map_or(0, |at| at.index);
                    is_reached |= applied < acknowledged(world)
                        && matches!(live.group.serving_lease(), Err(NotServing::Recovering));
                }
            }
            for node in &world.nodes {
                node.sync_micros.store(1_500, Ordering::Relaxed);
            }
            world.start(old).await;
        }
        is_reached
    });
    assert!(moments > SEEDS.count() / 2, "a leader had to wait for itself in {moments} runs");
}

/// A voter promises its leader to vote for nobody else for one lease, and its disk does not record when.
#[test]
fn a_voter_that_restarts_keeps_its_promise_to_the_leader() {
    let moments = reached(async |world| {
        let old = world.settled_leader(1).await;
        SimRuntime::sleep(Duration::from_millis(100)).await;
        let group = world.nodes[old].live.as_ref().expect("it runs").group.clone();
        let (candidate, voter) = ((old + 1) % 3, (old + 2) % 3);
        let ids = [old, candidate, voter].map(|number| world.nodes[number].id);
        world.net.part(ids[0], ids[1]);
        SimRuntime::sleep(world.dice.micros(1_400_000, 1_900_000)).await;
        world.crash(voter).await;
        world.net.part(ids[0], ids[2]);
        world.start(voter).await;
        let had_lease = group.serving_lease().is_ok();
        while group.serving_lease().is_ok() {
            assert_eq!(world.leaders().len(), 1, "a second leader within the lease");
            SimRuntime::sleep(Duration::from_millis(1)).await;
        }
        had_lease
    });
    assert!(moments > SEEDS.count() / 2, "a voter restarted within the lease in {moments} runs");
}

#[test]
fn a_leader_that_is_asked_to_hand_over_to_itself_goes_on_serving() {
    let moments = reached(async |world| {
        let leader = world.settled_leader(1).await;
        let group = world.nodes[leader].live.as_ref().expect("it runs").group.clone();
        let refused = group.transfer_leader(group.replica(), Duration::from_secs(1)).await;
        assert_matches!(refused, Err(GroupError::Membership { .. }));
        assert_eq!(group.serving_lease(), Ok(()));
        true
    });
    assert!(moments > 0);
}

/// Two requests end with the same entry when the second only announces its commit. A late answer to the first must not count as an answer
/// to the second, as it did in openraft 0.10.0-alpha.37.
#[test]
fn answers_that_come_after_a_standstill_renew_no_lease_and_confirm_no_read_point() {
    let moments = reached(async |world| {
        let mut is_reached = false;
        for round in 0..10 {
            let old = world.settled_leader(1 + round * 1_000_000).await;
            let id = world.nodes[old].id;
            for number in 0..5 {
                world.propose(500_000 + round * 1_000_000 + number);
            }
            // The entries are under way, or have arrived; none was answered.
            let under_way = world.dice.micros(100, 1_000);
            SimRuntime::sleep(under_way).await;
            world.net.stand_still(id, true);
            let before = acknowledged(world);
            let group = world.nodes[old].live.as_ref().expect("it runs").group.clone();
            let last = group.status().last_index;
            let kept = || group.status().replicated.values().filter(|has| **has >= last).count();
            let is_open = kept() == 0;
            // Longer than an election takes, shorter than appends may stay unanswered.
            for step in 0..150 {
                // Not to the old one: then its entries would end elsewhere.
                if world.leaders().len() > 1 {
                    world.propose(600_000 + round * 1_000_000 + step);
                }
                SimRuntime::sleep(Duration::from_millis(10)).await;
            }
            let known = acknowledged(world);
            world.net.stand_still(id, false);
            let asking = group.clone();
            let asked = SimRuntime::spawn(async move { asking.read_point().await });
            for _ in 0..400 {
                SimRuntime::sleep(Duration::from_micros(25)).await;
                check_leases(&world.readers, &world.oracle);
                is_reached |= is_open && known > before && kept() == 2 && group.leadership().is_self;
            }
            if let Ok(Ok(index)) = asked.await {
                assert!(
                    index >= known,
                    "a read point at {index}: {known} was acknowledged before it was asked for"
                );
            }
        }
        is_reached
    });
    assert!(moments > SEEDS.count() / 2, "an old leader went on after others led in {moments} runs");
}
