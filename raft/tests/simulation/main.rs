//! Three nodes in simulated time: real log store, real log on a simulated disk, real applier, groups and transport
//! sessions; delays, broken connections, cuts, power cuts, flushes, purges, snapshots and transfers drawn from a seed.
//!
//! What must hold, whatever happens:
//! - every replica applies the same entry at the same index, also after restarts (digests by index);
//! - what was acknowledged is in every state that comes after it;
//! - a replica whose lease says it may serve has everything that was acknowledged before;
//! - Raft's own safety properties (`support/invariants/`, one file each), looked at after every event (`support/watched_runtime.rs`);
//! - the same seed gives the same run.
//!
//! Most seeds live for a second or two, which finds what a beginning can break; the first few for long. See `support/seeds.rs`
//! for running others.

#[path = "../support/mod.rs"]
mod support;

mod damaged_disk;
mod elections;
mod invariants;
mod known_bugs;
mod leases;
mod lying_disk;
mod no_room;
mod sleeping;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use evershard_raft::Runtime;
use evershard_test_runtime::{SimRuntime, Trace};
use support::adder_world::World;
use support::oracle::check_leases;
use support::seeds::{Running, seeds, steps};
use support::world::{NODES, replica};

/// Something goes wrong, or housekeeping happens.
async fn trouble(world: &mut World) {
    let number = world.dice.below(NODES) as usize;
    let id = world.nodes[number].id;
    match world.dice.below(100) {
        0..=7 => {
            world.crash(number).await;
        }
        8..=12 => {
            // All at once.
            for number in 0..world.nodes.len() {
                world.crash(number).await;
            }
        }
        13..=20 => {
            let to = 1 + world.dice.below(NODES);
            world.net.cut(id, to, true);
        }
        21..=32 => {
            // Leaders are the ones worth cutting off.
            let leader =
                world.live().find(|(_, live)| live.group.leadership().is_self).map(|(node, _)| node.id);
            world.cut_off(leader.filter(|_| world.dice.chance(2)).unwrap_or(id));
        }
        33..=50 => world.net.mend(),
        51..=58 => {
            let slowest = [1_500, 1_500, 20_000, 150_000][world.dice.below(4) as usize];
            world.nodes[number].sync_micros.store(slowest, Ordering::Relaxed);
        }
        59..=62 => world.forget_a_lease(World::propose_anything).await,
        63..=70 => {
            if let Some(live) = &world.nodes[number].live {
                let to = replica(1 + world.dice.below(NODES));
                let group = live.group.clone();
                drop(SimRuntime::spawn(async move {
                    let _ = group.transfer_leader(to, Duration::from_secs(1)).await;
                }));
            }
        }
        _ => {
            if let Some(live) = &world.nodes[number].live
                && live.machine.flush(live.group.log().durable_index())
            {
                live.group.flushed();
            }
        }
    }
}

async fn live_through(world: &mut World, steps: u64) {
    world.start_all().await;
    for step in 0..steps {
        for _ in 0..world.dice.below(6) {
            world.propose(step * 10 + world.dice.below(10) + 1);
        }
        SimRuntime::sleep(world.dice.micros(500, 30_000)).await;
        check_leases(&world.readers, &world.oracle);
        world.oracle.lock().check();
        world.check_memories();
        if world.may_sleep && world.dice.chance(60) {
            SimRuntime::sleep(world.dice.micros(300_000, 700_000)).await;
        }
        if world.dice.chance(12) {
            trouble(world).await;
        }
        for number in 0..world.nodes.len() {
            if world.nodes[number].live.is_none() && world.dice.chance(40) {
                world.start(number).await;
            }
        }
    }
    world.settle().await;
}

struct Run {
    trace: Trace,
    acknowledged: usize,
    restarts: u64,
    snapshots: u64,
    lease_reads: u64,
    looks: u64,
}

/// Lives through a seed.
fn run(seed: u64, steps: u64) -> Run {
    let _running = Running { binary: "evershard-raft::simulation", seed, steps };
    let mut runtime = SimRuntime::with_seed(seed);
    let oracle = runtime.block_on(async {
        let mut world = World::new(seed);
        world.may_sleep = seed.is_multiple_of(2);
        live_through(&mut world, steps).await;
        Arc::clone(&world.oracle)
    });
    let oracle = oracle.lock();
    Run {
        trace: runtime.trace(),
        acknowledged: oracle.acknowledged.len(),
        restarts: oracle.restarts,
        snapshots: oracle.snapshots_installed,
        lease_reads: oracle.lease_reads,
        looks: oracle.looks,
    }
}

#[test]
fn nothing_acknowledged_is_lost_and_logs_agree() {
    let (mut lived, mut total) = (0, (0, 0, 0, 0, 0));
    for seed in seeds(1..201) {
        let steps = steps(if seed < 5 { 400 } else { 60 });
        let run = run(seed, steps);
        println!(
            "seed {seed}: {} acknowledged, {} restarts, {} snapshots, {} lease reads, {} looks",
            run.acknowledged, run.restarts, run.snapshots, run.lease_reads, run.looks
        );
        lived += steps;
        total.0 += run.acknowledged as u64;
        total.1 += run.restarts;
        total.2 += run.snapshots;
        total.3 += run.lease_reads;
        total.4 += run.looks;
    }
    if lived < 1_000 {
        return;
    }
    assert!(total.0 > lived / 16, "something was acknowledged: {total:?}");
    assert!(total.1 > lived / 500, "the power was cut: {total:?}");
    assert!(total.3 > lived / 16, "leases were used: {total:?}");
    assert!(total.4 > 3 * lived, "Raft's properties were looked at between the steps: {total:?}");
    assert!(lived < 10_000 || total.2 > 0, "snapshots were installed: {total:?}");
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let (first, second) = (run(42, 120), run(42, 120));
    assert_eq!(first.trace, second.trace);
    let other = run(43, 120);
    assert_ne!(first.trace, other.trace, "the seed matters");
}
