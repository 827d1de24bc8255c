//! A disk that says that it has synced and has not, in simulated time. When its power is cut, its node forgets what it acknowledged.
//!
//! An entry is acknowledged when two of three nodes have it. If one of them forgets, one copy is left, and nobody could tell the two
//! that lack it from a majority. So no promise holds against any liar at any moment. What holds, and is shown here: nothing acknowledged is lost
//! when the liar comes back to two others that have a leader, whether it led itself or followed.
//!
//! Not here: a disk that reports what it could not sync, or damages what it has (`evershard-storage`).

use std::time::Duration;

use crate::support::adder_world::World;
use crate::support::sim_net::now;
use evershard_raft::Runtime;
use evershard_storage::testing::{Loss, SimDisk};
use evershard_test_runtime::SimRuntime;

#[test]
fn a_leader_that_forgot_what_it_acknowledged_gets_it_back_from_the_others() {
    for seed in 1..9 {
        SimRuntime::with_seed(seed).block_on(async {
            let mut world = World::new(seed);
            world.is_honest = false;
            world.start_all().await;
            let liar = world.settled_leader(1).await;
            // From here on nothing reaches its disk, whatever it says.
            let kept = world.nodes[liar].disk.fork(seed);
            for number in 0..60 {
                world.propose(1_000_000 + number);
                SimRuntime::sleep(Duration::from_millis(5)).await;
            }
            let acknowledged = world.oracle.lock().acknowledged_index;
            world.crash(liar).await;
            world.settled_leader(2_000_000).await;
            return_without(&mut world, liar, kept, acknowledged).await;
            // All that was ever acknowledged is on every node then.
            world.settle().await;
        });
    }
}

#[test]
fn a_follower_that_forgot_what_it_acknowledged_is_sent_it_again_and_told_of() {
    for seed in 1..9 {
        SimRuntime::with_seed(seed).block_on(async {
            let mut world = World::new(seed);
            world.is_honest = false;
            world.start_all().await;
            let leader = world.settled_leader(1).await;
            let liar = (leader + 1) % world.nodes.len();
            let kept = world.nodes[liar].disk.fork(seed);
            for number in 0..60 {
                world.propose(1_000_000 + number);
                SimRuntime::sleep(Duration::from_millis(5)).await;
            }
            let follower = world.nodes[liar].live.as_ref().expect("it runs");
            let acknowledged = follower.group.status().durable_index.unwrap_or(0);
            world.crash(liar).await;
            return_without(&mut world, liar, kept, acknowledged).await;

            let deadline = now() + Duration::from_secs(10);
            while world.report().iter().all(|status| status.forgotten == 0) {
                assert!(now() < deadline, "seed {seed}: nobody noticed: {:?}", world.report());
                SimRuntime::sleep(Duration::from_millis(50)).await;
            }
            world.settle().await;
        });
    }
}

/// The liar comes back with what its disk had kept, which is less than it acknowledged.
async fn return_without(world: &mut World, liar: usize, kept: SimDisk, acknowledged: u64) {
    kept.power_cycle(Loss::All);
    world.nodes[liar].disk = kept;
    world.start(liar).await;
    let group = &world.nodes[liar].live.as_ref().expect("it runs").group;
    let last = group.status().last_index.unwrap_or(0);
    assert!(last < acknowledged, "it has {last}, and had acknowledged {acknowledged}");
}
