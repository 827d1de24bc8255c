//! A follower whose state machine has no room, in simulated time. What it took into its log would be applied all the same, and take the
//! memory that there is not.
//!
//! Not here: when a shard has no room (the server's `shard`), a full disk (`evershard-storage`).

use std::sync::Arc;
use std::time::Duration;

use crate::support::adder_world::World;
use evershard_raft::Runtime;
use evershard_test_runtime::SimRuntime;

#[test]
fn a_follower_without_room_takes_no_commands_until_it_has_some() {
    const FIRST: u64 = 1_000_000;
    for seed in 1..7 {
        SimRuntime::with_seed(seed).block_on(async {
            let mut world = World::new(seed);
            world.start_all().await;
            let leader = world.settled_leader(1).await;
            let full = (leader + 1) % world.nodes.len();
            let follower = Arc::clone(world.nodes[full].live.as_ref().expect("it runs"));
            follower.machine.set_full(true);
            // For what it had taken before.
            SimRuntime::sleep(Duration::from_millis(500)).await;
            let end = follower.group.status().last_index;
            for number in 0..40 {
                world.propose(FIRST + number);
                SimRuntime::sleep(Duration::from_millis(25)).await;
            }
            let acknowledged = world.oracle.lock().acknowledged.range(FIRST..).count();
            assert!(acknowledged > 10, "seed {seed}: {acknowledged}, and the two others are a quorum");
            assert_eq!(follower.group.status().last_index, end, "seed {seed}: it has no room for that");

            let wanted = world.report()[leader].last_index;
            follower.machine.set_full(false);
            SimRuntime::sleep(Duration::from_secs(5)).await;
            let reached = follower.group.status().last_index;
            assert!(reached >= wanted, "seed {seed}: it has room, and {reached:?} of {wanted:?}");
            drop(follower);
            world.settle().await;
        });
    }
}
