//! What is acknowledged although too few have it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use evershard_raft::Runtime;
use evershard_storage::testing::SimDisk;
use evershard_test_runtime::SimRuntime;

use crate::known_bugs::script::{SEEDS, is_acknowledged, isolate, live, propose_to, quiet_leader, until};
use crate::support::adder_world::World;
use crate::support::cluster::padded;
use crate::support::world::{Node, peer, replica};

/// etcd#14370: a member that was alone in its cluster answered when an entry was applied, which could be before its log was synced.
/// With others it is their acknowledgement that is waited for; alone there is nobody but the own disk.
///
/// The power goes the moment that the answer is there. With that bug an acknowledged number is missing after the restart.
#[test]
fn a_group_of_one_acknowledges_only_what_is_synced() {
    for seed in SEEDS {
        SimRuntime::with_seed(seed).block_on(async {
            let mut world = World::new(seed);
            world.start(0).await;
            let alone = BTreeMap::from([(replica(1), peer(1))]);
            live(&world, 0).group.initialize(alone).await.expect("initialised once");
            for number in 1..=12 {
                until(&world, "it leads", || live(&world, 0).group.serving_lease().is_ok()).await;
                for earlier in 1..number {
                    let found = live(&world, 0).machine.index_of(earlier);
                    assert!(found.is_some(), "seed {seed}: {earlier} was acknowledged, and is gone");
                }
                let answer = live(&world, 0).group.propose(padded(number, 2_000)).expect("admitted");
                answer.await.expect("applied");
                world.crash(0).await;
                world.start(0).await;
            }
            world.stop_all().await;
            world.oracle.lock().check();
        });
    }
}

/// openraft#1802: the leader kept its followers sorted by what they had, but not when one got further that was ahead already. In
/// some orders of their answers it then took two of five for a majority.
///
/// The order here: the leader itself has an entry, then a second node; that one has the next entry, then a third node does. Two disks
/// have it by then, the leader's not being one of them. With that bug it is acknowledged.
#[test]
fn two_of_five_are_no_majority_in_whatever_order_they_answer() {
    for seed in SEEDS {
        SimRuntime::with_seed(seed).block_on(async {
            let mut world = five(seed).await;
            let leader = quiet_leader(&world, 1).await;
            let others: Vec<usize> = (0..5).filter(|number| *number != leader).collect();
            let end = live(&world, leader).group.status().last_index.expect("entries");
            for other in &others {
                knows(&world, leader, *other, end).await;
            }
            let (second, third) = (others[0], others[1]);
            isolate(&world, others[2]);
            isolate(&world, others[3]);
            // From here on these disks write when they are told to.
            for number in [leader, second, third] {
                live(&world, number).alive.cancel();
            }

            propose_to(&world, leader, 500_001);
            write(&world, leader, end + 1).await;
            write(&world, second, end + 1).await;
            knows(&world, leader, second, end + 1).await;
            propose_to(&world, leader, 500_002);
            write(&world, second, end + 2).await;
            knows(&world, leader, second, end + 2).await;
            write(&world, third, end + 2).await;
            knows(&world, leader, third, end + 2).await;

            until(&world, "what three have is acknowledged", || is_acknowledged(&world, 500_001)).await;
            SimRuntime::sleep(Duration::from_millis(200)).await;
            assert!(!is_acknowledged(&world, 500_002), "seed {seed}: two of five have it");
            write(&world, leader, end + 2).await;
            until(&world, "now three have it", || is_acknowledged(&world, 500_002)).await;

            for number in [leader, second, third] {
                world.crash(number).await;
            }
            world.settle().await;
        });
    }
}

/// A group of five nodes.
async fn five(seed: u64) -> World {
    let mut world = World::new(seed);
    for id in 4..=5 {
        let disk = SimDisk::new(world.dice.next());
        world.nodes.push(Node { id, disk, sync_micros: Arc::new(AtomicU64::new(1_500)), live: None });
    }
    for number in 0..world.nodes.len() {
        world.start(number).await;
    }
    let members = world.nodes.iter().map(|node| (replica(node.id), peer(node.id))).collect();
    live(&world, 0).group.initialize(members).await.expect("initialised once");
    world
}

/// Has a disk write until it has all up to this entry.
async fn write(world: &World, number: usize, index: u64) {
    until(world, "the entry is written", || {
        let live = live(world, number);
        live.log.pump();
        live.group.log().durable_index() >= Some(index)
    })
    .await;
}

/// Waits until the leader has heard that another has all up to this entry.
async fn knows(world: &World, leader: usize, other: usize, index: u64) {
    let other = replica(world.nodes[other].id);
    until(world, "the leader hears of it", || {
        live(world, leader).group.status().replicated.get(&other).copied().flatten() >= Some(index)
    })
    .await;
}
