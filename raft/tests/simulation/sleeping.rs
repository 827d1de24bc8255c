//! Groups that sleep while idle, and failure detection by pings.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use evershard_raft::transport::Lane;
use evershard_raft::{Group, Runtime};
use evershard_test_runtime::SimRuntime;

use crate::support::adder_world::World;
use crate::support::sim_net::now;
use crate::support::watched_runtime::Watched;

const COMMAND: Bytes = Bytes::from_static(&[7; 8]);

async fn wait(millis: u64) {
    SimRuntime::sleep(Duration::from_millis(millis)).await;
}

/// Runs a scenario on a sleeping group, given its leader's position and handle.
fn asleep(scenario: impl AsyncFn(&mut World, usize, Group<Watched>)) {
    for seed in 1..9 {
        SimRuntime::with_seed(seed).block_on(async {
            let mut world = World::new(seed);
            world.may_sleep = true;
            world.start_all().await;
            let leader = world.settled_leader(1).await;
            wait(2_000).await;
            let group = world.nodes[leader].live.as_ref().unwrap().group.clone();
            scenario(&mut world, leader, group).await;
            world.settle().await;
        });
    }
}

async fn successor(world: &World, term: u64, within_ms: u64) -> Group<Watched> {
    let deadline = now() + Duration::from_millis(within_ms);
    loop {
        if let Some((_, live)) =
            world.live().find(|(_, live)| live.group.leading_term().is_ok_and(|new| new > term))
        {
            return live.group.clone();
        }
        assert!(now() < deadline, "no new leader: {:?}", world.report());
        wait(5).await;
    }
}

#[test]
fn an_idle_group_sends_nothing_and_wakes_on_demand() {
    asleep(async |world, _, leader| {
        let before = (world.net.sent(), leader.leadership().term);
        wait(5_000).await;
        assert_eq!((world.net.sent(), leader.leadership().term), before);
        assert!(world.live().all(|(_, live)| live.group.unled_for().is_zero()));
        assert_eq!(leader.lease().await, Ok(()));
        wait(2_000).await;
        leader.propose(COMMAND).unwrap().await.unwrap();
    });
}

#[test]
fn an_idle_node_pings_less_often_until_a_request_comes() {
    asleep(async |world, _, leader| {
        let pings_in_a_second = async || {
            let before = world.net.pings();
            wait(1_000).await;
            world.net.pings() - before
        };
        // The network breaks a connection now and then, which ends a rest too.
        let mut resting = u64::MAX;
        for _ in 0..10 {
            resting = resting.min(pings_in_a_second().await);
        }
        leader.propose(COMMAND).unwrap().await.unwrap();
        let roused = pings_in_a_second().await;
        assert!(resting > 0 && roused >= 4 * resting, "{resting} pings at rest, {roused} after a request");
    });
}

/// The simulated milliseconds from the failure of a leader that has been idle for `idle_ms` to its successor, on average.
fn mean_failover_ms(idle_ms: u64, freezes: bool) -> u128 {
    const ROUNDS: u64 = 25;
    let failover = |seed: u64| {
        SimRuntime::with_seed(seed).block_on(async {
            let mut world = World::new(seed);
            world.may_sleep = true;
            world.start_all().await;
            let old = world.settled_leader(1).await;
            let leader = world.nodes[old].live.as_ref().unwrap().group.clone();
            leader.propose(COMMAND).unwrap().await.unwrap();
            // The failures are spread evenly between two pings.
            wait(idle_ms + 10 * seed).await;
            let term = leader.leadership().term;
            drop(leader);
            let failed_at = now();
            if freezes {
                world.net.stand_still(world.nodes[old].id, true);
            } else {
                world.crash(old).await;
            }
            successor(&world, term, 2_000).await;
            let took = now() - failed_at;
            world.mend_all().await;
            world.settle().await;
            took
        })
    };
    (1..=ROUNDS).map(failover).sum::<Duration>().as_millis() / u128::from(ROUNDS)
}

#[test]
fn resting_does_not_delay_failover_on_average() {
    for freezes in [false, true] {
        let awake = mean_failover_ms(800, freezes);
        let resting = mean_failover_ms(4_000, freezes);
        assert!(resting <= awake + 25, "{resting} ms at rest, otherwise {awake} ms; frozen: {freezes}");
    }
}

#[test]
fn a_sleeping_leader_serves_nothing_without_its_followers() {
    asleep(async |world, old, leader| {
        let term = leader.leadership().term;
        world.net.stand_still(world.nodes[old].id, true);
        // Its process could have been paused just now, for any time.
        assert!(leader.lease().await.is_err(), "it served without a quorum");
        successor(world, term, 800).await.propose(COMMAND).unwrap().await.unwrap();
        world.net.mend();
        assert!(leader.lease().await.is_err());
    });
}

#[test]
fn a_leader_that_stops_on_a_live_node_is_replaced() {
    asleep(async |world, old, leader| {
        let term = leader.leadership().term;
        leader.shutdown().await;
        successor(world, term, 1_000).await;
        world.crash(old).await;
    });
}

#[test]
fn followers_learn_the_last_commit_before_the_group_sleeps() {
    asleep(async |world, _, leader| {
        leader.propose(COMMAND).unwrap().await.unwrap();
        world.net.close_lane(Lane::Log);
        wait(1_000).await;
        let applied: Vec<_> = world.report().iter().map(|status| status.applied).collect();
        assert!(applied.iter().filter(|at| **at == leader.status().applied).count() >= 2, "{applied:?}");
    });
}

#[test]
fn only_awaited_commits_are_announced_without_waiting_for_the_next_entry() {
    const ROUNDS: u64 = 40;
    asleep(async |world, _, leader| {
        let frames_per_round = async |command: Bytes| {
            leader.propose(command.clone()).unwrap().await.unwrap();
            let before = world.net.sent();
            for _ in 0..ROUNDS {
                wait(5).await;
                leader.propose(command.clone()).unwrap().await.unwrap();
            }
            (world.net.sent() - before) as f64 / ROUNDS as f64
        };
        let (plain, awaited) = (frames_per_round(COMMAND).await, frames_per_round(vec![7; 9].into()).await);
        assert!(awaited >= 1.7 * plain, "{awaited} frames for an awaited command, {plain} for another");
    });
}

#[test]
fn a_follower_that_restarts_or_loses_its_connection_deposes_nobody() {
    asleep(async |world, old, leader| {
        let (term, other) = (leader.leadership().term, (old + 1) % 3);
        world.crash(other).await;
        world.start(other).await;
        wait(2_000).await;
        assert_eq!(world.report()[other].applied, leader.status().applied);
        world.net.part(world.nodes[old].id, world.nodes[other].id);
        wait(3_000).await;
        assert!(world.report().iter().all(|status| status.term == term));
    });
}

#[test]
fn stalled_logs_cause_no_election() {
    asleep(async |world, _, leader| {
        let term = leader.leadership().term;
        world.nodes.iter().for_each(|node| node.sync_micros.store(4_000_000, Ordering::Relaxed));
        for _ in 0..100 {
            world.propose_anything();
            wait(50).await;
        }
        assert!(world.report().iter().all(|status| status.term == term));
    });
}

/// A vote is answered after a sync. If the request times out first, every retry needs another sync and fails too.
#[test]
fn a_leader_is_elected_on_slow_disks_after_all_nodes_crash() {
    asleep(async |world, _, leader| {
        let term = leader.leadership().term;
        for number in 0..3 {
            world.crash(number).await;
        }
        world.sync_floor = Duration::from_millis(300);
        world.mend_all().await;
        successor(world, term, 10_000).await;
        world.sync_floor = Duration::ZERO;
        for number in 0..3 {
            world.crash(number).await;
        }
    });
}
