//! Snapshots that meet a log which is not as they expect it.
//!
//! In all of these a leader is cut off, takes in what nobody else will ever have, and comes back when the log that it lacks is gone.

use std::assert_matches;
use std::collections::BTreeSet;

use evershard_raft::{ProposeError, Runtime};
use evershard_test_runtime::SimRuntime;

use crate::known_bugs::script::{
    assert_reached, go_on, leader_beside, leave_behind, live, propose_to, quiet, quiet_leader, snapshot_end,
    until,
};
use crate::support::adder_world::World;
use crate::support::cluster::padded;
use crate::support::world::replica;

/// hashicorp/raft#697: after an install, the receiver kept its own entry at the snapshot's last index. It refused every append behind
/// it, was sent the snapshot again, and so on for ever.
///
/// With that bug the replicas never agree: "never: all have the same".
#[test]
fn a_tail_that_conflicts_with_a_snapshot_goes_when_it_is_installed() {
    assert_reached("its log was longer than the snapshot, and another", async |world| {
        let world = &*world;
        let old = quiet_leader(world, 1).await;
        let tail = || (600_000..600_400).for_each(|number| propose_to(world, old, number));
        leave_behind(world, old, 500_000, tail).await;
        let end = snapshot_end(world, old);
        let kept = live(world, old).group.log().entry_id(end.index);
        world.net.mend();
        until(world, "the snapshot is installed", || live(world, old).machine.installs() > 0).await;
        quiet(world).await;
        kept.is_some_and(|id| id.term != end.term)
    });
}

/// openraft#1808: a change of members that was never committed stayed in force after a snapshot had taken its place in the log,
/// because its index was higher than that of the snapshot's members. Such a replica counts votes of a group that does not exist.
///
/// With that bug the replica goes on with that change: "never: it has the members of the others".
#[test]
fn members_that_were_never_committed_go_when_a_snapshot_is_installed() {
    assert_reached("a change of members was in a log shorter than the snapshot", async |world| {
        let world = &*world;
        let old = quiet_leader(world, 1).await;
        let group = live(world, old).group.clone();
        let change = || {
            let group = group.clone();
            let voters = BTreeSet::from([old, (old + 1) % 3].map(|number| replica(world.nodes[number].id)));
            drop(SimRuntime::spawn(async move {
                // Refused in the end: another leader's entry takes its place.
                let _ = group.change_membership(voters).await;
            }));
        };
        leave_behind(world, old, 500_000, change).await;
        let is_stale = group.members().voters.len() == 2
            && group.status().last_index < Some(snapshot_end(world, old).index);
        let committed = group.committed_members();
        assert!(
            !committed.joint && committed.voters.len() == 3,
            "nobody else has heard of it: {committed:?}"
        );
        let leader = leader_beside(world, old).expect("one leads");
        let members = live(world, leader).group.members();
        assert!(!members.joint && members.voters.len() == 3, "{members:?}");
        world.net.mend();
        until(world, "the snapshot is installed", || live(world, old).machine.installs() > 0).await;
        until(world, "it has the members of the others", || group.members() == members).await;
        is_stale
    });
}

/// tikv#12470: when applying a snapshot was interrupted, the state had it and the log had not: the log had a hole, and the server
/// did not start any more.
///
/// The power goes at each of the log's writes and syncs from the first word of the new leader on: at the vote, while the conflicting
/// tail is cut off, behind the install, while the log is emptied, and behind that. With that bug a node does not start: "the replica
/// opens".
#[test]
fn a_log_opens_wherever_the_install_of_a_snapshot_was_interrupted() {
    const IOS: u64 = 14;
    let installed = (1..=IOS).filter(|io| SimRuntime::with_seed(*io).block_on(interrupted_at(*io)));
    let installed = installed.count() as u64;
    assert!((1..IOS).contains(&installed), "the state had the snapshot {installed} times of {IOS}");
}

/// Answers whether the state had the snapshot when the power went.
async fn interrupted_at(io: u64) -> bool {
    let mut world = World::new(io);
    world.start_all().await;
    let old = quiet_leader(&world, 1).await;
    let tail = || (600_000..600_060).for_each(|number| propose_to(&world, old, number));
    leave_behind(&world, old, 500_000, tail).await;
    // From here on its disk writes when it is told to.
    let (disk, running) = (world.nodes[old].disk.clone(), live(&world, old));
    running.alive.cancel();
    disk.cut_power_at(disk.io_count() + io);
    world.net.mend();
    until(&world, "the power is off", || {
        if world.dice.chance(8) {
            // So that there is something to write behind the snapshot too.
            world.propose_anything();
        }
        running.log.pump();
        disk.is_off()
    })
    .await;
    let is_installed = running.machine.installs() > 0;
    world.crash(old).await;
    world.start(old).await;
    world.settle().await;
    is_installed
}

/// openraft 0.10.0-alpha.37 could apply the entries behind a snapshot before it had failed the proposals that the snapshot replaced,
/// and then panicked.
#[test]
fn proposals_that_a_snapshot_replaces_have_an_unknown_outcome() {
    assert_reached("the proposals were in the log", async |world| {
        let world = &*world;
        let old = quiet_leader(world, 1).await;
        let group = &live(world, old).group;
        let mut answers = Vec::new();
        let tail = || answers.extend((600_000..600_005).map(|number| group.propose(padded(number, 200))));
        leave_behind(world, old, 500_000, tail).await;
        let is_logged = group.status().in_flight_bytes > 0;
        world.net.mend();
        go_on(world, old, 700_000..700_100).await;
        quiet(world).await;
        for answer in answers {
            let outcome = answer.expect("it was queued").await;
            assert_matches!(outcome, Err(ProposeError::OutcomeUnknown { .. }));
        }
        assert_eq!(group.halted(), None);
        is_logged && live(world, old).machine.installs() > 0
    });
}
