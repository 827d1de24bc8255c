//! Three nodes with the server's real state machine, in simulated time: `ShardMachine` over its real store, real log on a
//! simulated disk, real groups and transport sessions; clients that push, pipeline and send again; power cuts (also in the
//! middle of a log batch and of a flush), cuts of the network, slow disks, flushes, purges, snapshots, scrubs and transfers
//! drawn from a seed.
//!
//! What must hold, whatever happens:
//! - once every client has its answers, each push is in the rows exactly once, and the last of pipelined assignments wins;
//! - every replica holds at every index what the log entries up to there make, also after restarts and snapshots;
//! - replicas answer an entry alike, and digests taken at one index are equal;
//! - a replica whose lease says it may serve has everything that was acknowledged before;
//! - Raft's own safety properties (`raft/tests/support/invariants/`, one file each), looked at after every event. The others are looked at
//!   after every step.
//!
//! RocksDB compacts on threads of its own: the files of a snapshot, and so its chunks on the simulated network, may differ
//! from run to run. Everything else follows from the seed. Crash points inside a flush's commit need the feature
//! `failpoints`.
//!
//! See `raft/tests/support/seeds.rs` for running other seeds.

#[path = "sim/mod.rs"]
mod sim;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use evershard_proto::shard_command::ShardCommand;
use evershard_raft::Runtime;
use evershard_test_runtime::{SimRuntime, Trace};
use parking_lot::Mutex;
use sim::client::{Client, Ledger};
use sim::model::{CELLS, SESSIONS, SUMS, schemas};
use sim::oracle::check_leases;
use sim::seeds::{Running, seeds, steps};
use sim::shard::{Counts, Shared, World};
use sim::sim_net::now;
use sim::world::{NODES, replica};

/// Proposes to whoever leads, until it is answered.
async fn propose(world: &World, command: &ShardCommand) {
    let deadline = now() + Duration::from_mins(1);
    loop {
        let leader = world.leaders().first().map(|live| live.group.clone());
        if let Some(group) = leader
            && let Ok(answer) = group.propose(command.encode())
            && let Ok(Ok(_)) = SimRuntime::timeout(Duration::from_secs(1), answer).await
        {
            return;
        }
        assert!(now() < deadline, "nobody leads: {:?}", world.report());
        SimRuntime::sleep(Duration::from_millis(20)).await;
    }
}

/// The power goes in the middle of a flush, maybe of one that waits for a log that has much to write.
async fn crash_busy(world: &mut World, number: usize) {
    if world.dice.chance(2) {
        world.nodes[number].sync_micros.store(200_000, Ordering::Relaxed);
        SimRuntime::sleep(world.dice.micros(0, 300_000)).await;
    }
    if let Some(live) = &world.nodes[number].live {
        live.machine.flush(&live.group, &world.dice);
    }
    SimRuntime::sleep(world.dice.micros(0, 150_000)).await;
    world.crash(number).await;
    world.nodes[number].sync_micros.store(1_500, Ordering::Relaxed);
}

/// Something goes wrong, or housekeeping happens.
async fn trouble(world: &mut World, ledger: &Mutex<Ledger>, scrubs: &mut u64) {
    let number = world.dice.below(NODES) as usize;
    let id = world.nodes[number].id;
    match world.dice.below(100) {
        0..=7 => world.crash(number).await,
        8..=11 => crash_busy(world, number).await,
        12..=13 => {
            // All at once.
            for number in 0..world.nodes.len() {
                world.crash(number).await;
            }
        }
        14..=19 => {
            let to = 1 + world.dice.below(NODES);
            world.net.cut(id, to, true);
        }
        20..=27 => world.cut_off(id),
        28..=42 => world.net.mend(),
        43..=48 => {
            let slowest = [1_500, 1_500, 20_000, 150_000][world.dice.below(4) as usize];
            world.nodes[number].sync_micros.store(slowest, Ordering::Relaxed);
        }
        49..=51 => {
            ledger.lock().paused = true;
            SimRuntime::sleep(Duration::from_secs(1)).await;
            world.forget_a_lease(|_| ledger.lock().paused = false).await;
            ledger.lock().paused = false;
        }
        52..=57 => {
            if let Some(live) = &world.nodes[number].live {
                let to = replica(1 + world.dice.below(NODES));
                let group = live.group.clone();
                drop(SimRuntime::spawn(async move {
                    let _ = group.transfer_leader(to, Duration::from_secs(1)).await;
                }));
            }
        }
        58..=69 => {
            *scrubs += 1;
            if let Some(live) = world.leaders().first() {
                drop(live.group.propose(ShardCommand::Scrub { scrub_id: *scrubs }.encode()));
            }
        }
        _ => {
            if let Some(live) = &world.nodes[number].live {
                live.machine.flush(&live.group, &world.dice);
            }
        }
    }
}

fn look(world: &World, scrubs: u64) {
    for (node, live) in world.live() {
        // Nothing here is worth giving up for: not even an assertion of openraft's.
        assert_eq!(live.group.halted(), None, "node {} gave up", node.id);
        if world.dice.chance(20) {
            // Rows that are flushed may leave memory at any time, and come back when they are needed.
            live.machine.let_go(1 + world.dice.below(64));
        }
        if world.dice.chance(3) {
            live.machine.warm_up();
        }
        live.machine.look();
        if world.dice.chance(3) {
            live.machine.scrub(scrubs);
        }
    }
    check_leases(&world.readers, &world.oracle);
    world.check_invariants();
    world.check_memories();
    world.oracle.lock().check();
}

async fn live_through(world: &mut World, ledger: &Arc<Mutex<Ledger>>, steps: u64) {
    world.start_all().await;
    for command in schemas() {
        propose(world, &command).await;
    }
    for session in 1..=SESSIONS {
        let client = Client {
            session,
            dice: world.dice.clone(),
            readers: Arc::clone(&world.readers),
            oracle: Arc::clone(&world.oracle),
            ledger: Arc::clone(ledger),
        };
        drop(SimRuntime::spawn(client.run()));
    }
    let mut scrubs = 0;
    for _ in 0..steps {
        SimRuntime::sleep(world.dice.micros(500, 30_000)).await;
        look(world, scrubs);
        if world.dice.chance(5) {
            trouble(world, ledger, &mut scrubs).await;
        }
        for number in 0..world.nodes.len() {
            if world.nodes[number].live.is_none() && world.dice.chance(15) {
                world.start(number).await;
            }
        }
    }
    ledger.lock().closing = true;
    settle(world, ledger).await;
    // Once more: what was not flushed comes back from the logs.
    for number in 0..world.nodes.len() {
        world.crash(number).await;
    }
    settle(world, ledger).await;
    world.stop_all().await;
}

/// Mends everything, waits until every client has its answers and all replicas hold the same, and looks what that is.
async fn settle(world: &mut World, ledger: &Mutex<Ledger>) {
    world.mend_all().await;
    let deadline = now() + Duration::from_mins(2);
    loop {
        SimRuntime::sleep(Duration::from_millis(200)).await;
        look(world, 0);
        let digests: Vec<_> = world.live().map(|(_, live)| live.machine.digest()).collect();
        let agree = digests[0].is_some() && digests.iter().all(|digest| *digest == digests[0]);
        if agree && ledger.lock().finished == SESSIONS && !world.leaders().is_empty() {
            break;
        }
        let finished = ledger.lock().finished;
        assert!(now() < deadline, "{finished} clients are through; {digests:?}: {:#?}", world.report());
    }
    let ledger = ledger.lock();
    assert_eq!(ledger.acknowledged, ledger.pushed.values().sum::<u64>(), "each push is answered once");
    for (node, live) in world.live() {
        for table in [SUMS, CELLS] {
            let (keys, dim) = world.shared.model.lock().keys(table).clone();
            let expected = ledger.rows[&table].pulled(&keys, dim);
            let (_, found) = live.machine.rows(table).expect("it serves");
            assert!(found == expected, "node {}: rows of table {table} are not what was pushed", node.id);
        }
    }
}

struct Run {
    pushes: u64,
    repeated: u64,
    restarts: u64,
    lease_reads: u64,
    looks: u64,
    digests: u64,
    counts: Arc<Counts>,
    trace: Trace,
}

/// Lives through a seed.
fn run(seed: u64, steps: u64) -> Run {
    let _running = Running { binary: "evershard::simulation", seed, steps };
    let ledger = Arc::<Mutex<Ledger>>::default();
    let mut runtime = SimRuntime::with_seed(seed);
    let mut run = runtime.block_on(async {
        let mut world = World::over(Shared::new(), seed);
        live_through(&mut world, &ledger, steps).await;
        let (ledger, oracle) = (ledger.lock(), world.oracle.lock());
        oracle.check();
        Run {
            pushes: ledger.acknowledged,
            repeated: ledger.repeated,
            restarts: oracle.restarts,
            lease_reads: oracle.lease_reads,
            looks: oracle.looks,
            digests: world.shared.model.lock().digests_compared,
            counts: Arc::clone(&world.shared.counts),
            trace: Trace::default(),
        }
    });
    run.trace = runtime.trace();
    run
}

#[test]
fn every_push_counts_once_and_replicas_are_equal() {
    let (mut killed, mut installs, mut fuzzy, mut repeated, mut let_go, mut warm_ups) = (0, 0, 0, 0, 0, 0);
    let (mut lived, mut pushes, mut restarts, mut digests, mut lease_reads, mut looks) = (0, 0, 0, 0, 0, 0);
    for seed in seeds(1..5) {
        let steps = steps(1_000);
        // Before it: a seed that breaks something is known by its number.
        println!("seed {seed}");
        let run = run(seed, steps);
        println!(
            "  {} pushes, {} answered again, {} restarts, {} lease reads, {} looks, {} digests compared, {:?}",
            run.pushes, run.repeated, run.restarts, run.lease_reads, run.looks, run.digests, run.counts
        );
        killed += run.counts.flushes_killed.load(Ordering::Relaxed);
        installs += run.counts.installs.load(Ordering::Relaxed);
        fuzzy += run.counts.fuzzy_starts.load(Ordering::Relaxed);
        repeated += run.repeated;
        let_go += run.counts.let_go.load(Ordering::Relaxed);
        warm_ups += run.counts.warm_ups.load(Ordering::Relaxed);
        lived += steps;
        pushes += run.pushes;
        restarts += run.restarts;
        digests += run.digests;
        lease_reads += run.lease_reads;
        looks += run.looks;
    }
    if lived < 4_000 {
        // A few steps need not meet everything.
        return;
    }
    assert!(
        pushes > lived / 10 && digests > lived / 20 && lease_reads > lived / 10 && restarts > lived / 200
    );
    assert!(looks > 3 * lived, "Raft's properties were not looked at between the steps");
    assert!(killed > 0, "no flush was cut off");
    assert!(installs > 0, "no snapshot was installed");
    assert!(fuzzy > 0, "nobody began with rows ahead of its log position");
    assert!(let_go > 1000, "rows stayed in memory");
    assert!(warm_ups > 0, "no replica warmed up");
    assert!(repeated > 0, "nothing was sent again after it was applied");
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let (first, second) = (run(42, 150), run(42, 150));
    assert_eq!((first.trace, first.pushes), (second.trace, second.pushes));
    assert_ne!(first.trace, run(43, 150).trace, "the seed matters");
}
