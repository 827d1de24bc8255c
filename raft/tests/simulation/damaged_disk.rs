//! A bit of a node's log flips while its power is off, in simulated time. Either nobody needed it, or the log says that its replica is lost: that
//! one never runs again, and the others put a new one in its place. A log that says something else than before is never taken for whole.
//!
//! The last batch of a log may lack a proof that it was synced. A bit that flips there makes a torn end of it, which a cut of the power
//! does too, and its node is then one that forgot (`lying_disk`). Here every log was closed in order, so that it has that proof.
//!
//! Not here: every bit of a log, one after the other (`evershard-storage`), a bit that flips while the log is open (`known_bugs`).

use std::assert_matches;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::support::adder_world::World;
use crate::support::sim_net::{Dice, now};
use crate::support::world::{GROUP, log_options, peer, replica};
use evershard_raft::Runtime;
use evershard_storage::log::{Driver, Entry, GroupKey, Log, LogError, RecoveredGroup};
use evershard_storage::testing::{Loss, SimDisk};
use evershard_test_runtime::SimRuntime;

/// Nothing that should happen takes this long, in simulated time.
const PATIENCE: Duration = Duration::from_mins(1);

#[test]
fn a_flipped_bit_is_harmless_or_costs_its_node_one_replica() {
    let seeds = 1..9;
    let replaced = seeds.clone().filter(|seed| SimRuntime::with_seed(*seed).block_on(live_through(*seed)));
    let replaced = replaced.count();
    assert!(replaced > seeds.count() / 2, "a replica was lost in {replaced} runs only");
}

/// Answers whether the replica had to be replaced.
async fn live_through(seed: u64) -> bool {
    let mut world = World::new(seed);
    world.start_all().await;
    let leader = world.settled_leader(1).await;
    for number in 0..60 {
        world.propose(1_000_000 + number);
        SimRuntime::sleep(Duration::from_millis(5)).await;
    }
    // The leader's in some runs, a follower's in the others.
    let damaged = (leader + seed as usize) % world.nodes.len();
    world.crash(damaged).await;
    let (id, disk) = (world.nodes[damaged].id, world.nodes[damaged].disk.clone());
    close_in_order(&disk);
    let whole = recovered(&disk, replica(id)).expect("no bit has flipped yet");
    flip_a_bit(&disk, &world.dice);
    let found = recovered(&disk, replica(id));
    let is_lost = found.is_none();
    if let Some(found) = found {
        assert!(found == whole, "seed {seed}: nobody noticed that {whole:?} became {found:?}");
    }

    go_on(&world, 2_000_000).await;
    if is_lost {
        world.replaced.insert(id, 10 + replica(id));
    }
    world.start(damaged).await;
    if is_lost {
        replace(&world, damaged).await;
        go_on(&world, 3_000_000).await;
    }
    // All that was ever acknowledged is on every node then.
    world.settle().await;
    is_lost
}

/// The node is started once more, and shut down as it should be. Then its power goes.
fn close_in_order(disk: &SimDisk) {
    let (log, _) = Log::open(log_options(), Arc::new(disk.clone()), Driver::Inline).expect("it opens");
    log.close().expect("it closes");
    drop(log);
    disk.power_cycle(Loss::All);
}

/// What a node that starts with this disk would find of a replica; nothing when its log is quarantined. The disk stays as it is.
fn recovered(disk: &SimDisk, replica: u64) -> Option<(RecoveredGroup, Vec<Entry>)> {
    let copy = Arc::new(disk.fork(1));
    let (log, recovery) = Log::open(log_options(), copy, Driver::Inline).expect("damage is no error");
    let Some(group) = recovery.groups.iter().find(|group| group.key.replica == replica) else {
        let is_known = recovery.quarantined.iter().any(|lost| lost.key.replica == replica);
        assert!(is_known, "it is gone, and nobody says so: {recovery:?}");
        return None;
    };
    let handle = log.group(GROUP, replica).expect("it is not quarantined");
    let entries = handle.read(0..u64::MAX, u64::MAX).expect("recovery has read them");
    Some((group.clone(), entries))
}

/// Flips a bit anywhere in what was written of the log.
fn flip_a_bit(disk: &SimDisk, dice: &Dice) {
    let segments = disk.files().into_iter().filter(|path| path.extension().is_some_and(|kind| kind == "log"));
    let written = |path: PathBuf| {
        let last = disk.contents(&path)?.iter().rposition(|byte| *byte != 0)?;
        Some((path, 8 * (last + 1)))
    };
    let segments: Vec<(PathBuf, usize)> = segments.filter_map(written).collect();
    let mut bit = dice.below(segments.iter().map(|(_, bits)| *bits as u64).sum()) as usize;
    for (path, bits) in segments {
        if bit < bits {
            assert!(disk.flip_bit(&path, bit));
            return;
        }
        bit -= bits;
    }
    panic!("nothing was written");
}

/// Proposes numbers from `first` on until one is acknowledged: whoever is needed for that has everything before it too.
async fn go_on(world: &World, first: u64) {
    let deadline = now() + PATIENCE;
    let mut next = first;
    while world.oracle.lock().acknowledged.range(first..).next().is_none() {
        assert!(now() < deadline, "nobody takes anything: {:?}", world.report());
        world.propose(next);
        next += 1;
        SimRuntime::sleep(Duration::from_millis(5)).await;
    }
}

/// Has the others take the node's new replica for its lost one, and the node forget that.
async fn replace(world: &World, damaged: usize) {
    let id = world.nodes[damaged].id;
    let live = world.nodes[damaged].live.as_ref().expect("it runs");
    let refused = live.log.group(GROUP, replica(id));
    assert_matches!(refused, Err(LogError::Quarantined { .. }));
    let deadline = now() + PATIENCE;
    loop {
        let leader = world.live().map(|(_, live)| &live.group).find(|group| group.serving_lease().is_ok());
        if let Some(leader) = leader {
            let step = leader.replace(Some(replica(id)), live.group.replica(), peer(id), PATIENCE);
            match step.await {
                Ok(()) => break,
                Err(error) => assert!(now() < deadline, "not replaced: {error}"),
            }
        }
        assert!(now() < deadline, "nobody leads: {:?}", world.report());
        SimRuntime::sleep(Duration::from_millis(50)).await;
    }
    let lost = GroupKey { group: GROUP, replica: replica(id) };
    live.log.forget(lost).expect("its log is of no use to anybody");
}
