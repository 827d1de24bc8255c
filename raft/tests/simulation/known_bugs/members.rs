//! Creating a group and changing its members at awkward moments.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use evershard_raft::transport::Lane;
use evershard_raft::{Peer, Runtime};
use evershard_test_runtime::SimRuntime;

use crate::known_bugs::script::{
    SEEDS, assert_reached, go_on, isolate, leader_beside, live, quiet, quiet_leader, until,
};
use crate::support::adder_world::World;
use crate::support::sim_net::Fate;
use crate::support::world::{NODES, peer, replica};

/// openraft 0.10.0-alpha.37 answered before the first entry was synced.
#[test]
fn a_group_is_durable_when_it_was_initialized() {
    for seed in SEEDS {
        SimRuntime::with_seed(seed).block_on(async {
            let mut world = World::new(seed);
            world.sync_floor = Duration::from_millis(20);
            world.start(0).await;
            let group = live(&world, 0).group.clone();
            let members = (1..=NODES).map(|id| (replica(id), peer(id))).collect();
            group.initialize(members).await.expect("a new group");
            assert_eq!(group.log().durable_index(), Some(0));
            world.stop_all().await;
        });
    }
}

/// Adding or removing one voter takes a single entry. That is safe only after the leader has committed an entry of its own term:
/// otherwise two leaders may commit different changes with quorums that do not intersect (raft-dev, "bug in single-server membership
/// changes"). A change that is asked for earlier waits.
#[test]
fn a_new_leader_changes_the_voters_only_after_its_first_commit() {
    assert_reached("the change was asked for before the first commit", async |world| {
        let old = quiet_leader(world, 1).await;
        world.net.close_lane(Lane::Log);
        world.crash(old).await;
        until(world, "another leads", || !world.leaders().is_empty()).await;
        let group = world.leaders()[0].group.clone();
        until(world, "it has a lease", || group.status().lease_age.is_some()).await;
        let voters: BTreeSet<u64> = world.live().map(|(node, _)| replica(node.id)).collect();
        let (asker, wanted) = (group.clone(), voters.clone());
        let changed = SimRuntime::spawn(async move { asker.change_membership(wanted).await });
        SimRuntime::sleep(Duration::from_millis(100)).await;
        let members = group.members();
        assert!(members.joint || members.voters.len() == 3, "{members:?}");
        let is_early = !group.leadership().is_ready;

        world.net.mend();
        changed.await.expect("no panic").expect("the change waits for the first commit");
        assert!(group.committed_members().voters.keys().eq(&voters));
        // The final check expects all three.
        world.start(old).await;
        let id = world.nodes[old].id;
        group.replace(None, replica(id), peer(id), Duration::from_secs(10)).await.expect("it votes again");
        is_early
    });
}

/// openraft 0.10.0-alpha.37 replicated to a member's old address for as long as the leader stayed the same.
#[test]
fn entries_follow_a_member_to_its_new_address() {
    assert_reached("the leader stayed the same", async |world| {
        let world = &*world;
        let leader = quiet_leader(world, 1).await;
        let moved = (leader + 1) % 3;
        let (id, group) = (world.nodes[moved].id, &live(world, leader).group);
        let term = group.leadership().term;
        let address = Peer { node: id, address: "sim://moved".to_owned() };
        world.net.filter(move |seen| {
            if *seen.to == peer(id) && seen.lane == Lane::Log { Fate::Lost } else { Fate::Passes }
        });
        group.set_address(replica(id), address).await.expect("two of three agree");
        go_on(world, moved, 500_000..500_005).await;
        quiet(world).await;
        group.leadership().term == term
    });
}

/// openraft 0.10.0-alpha.37 could purge entries that an abandoned replication stream was about to read. The failed read halted
/// the replica.
#[test]
fn a_purge_halts_no_replica_whose_streams_are_being_replaced() {
    assert_reached("every log was purged", async |world| {
        quiet_leader(world, 1).await;
        for round in 0..12 {
            let slow = round as usize % 3;
            isolate(world, slow);
            go_on(world, slow, 500_000 + 100 * round..500_030 + 100 * round).await;
            world.net.mend();
            world.nodes[slow].sync_micros.store(20_000, Ordering::Relaxed);
            // It is catching up when the stream breaks, the leader changes and the logs are purged.
            SimRuntime::sleep(world.dice.micros(0, 100_000)).await;
            isolate(world, slow);
            if let Some(leader) = leader_beside(world, slow) {
                let group = live(world, leader).group.clone();
                let to = replica(world.nodes[3 - slow - leader].id);
                drop(SimRuntime::spawn(
                    async move { group.transfer_leader(to, Duration::from_secs(1)).await },
                ));
            }
            for (_, live) in world.live() {
                if live.machine.flush(live.group.log().durable_index()) {
                    live.group.flushed();
                }
            }
            SimRuntime::sleep(world.dice.micros(0, 5_000)).await;
            world.mend_all().await;
            quiet(world).await;
        }
        assert!(world.report().iter().all(|status| status.halted.is_none()), "{:?}", world.report());
        world.report().iter().all(|status| status.purged.is_some())
    });
}
