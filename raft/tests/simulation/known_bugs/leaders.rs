//! Leaders that answer for too long, hand over in vain, come to power unseen, or cannot read what they have to send.

use std::sync::Arc;
use std::time::Duration;

use evershard_raft::Runtime;
use evershard_raft::transport::FrameKind;
use evershard_test_runtime::SimRuntime;

use crate::known_bugs::script::{
    SEEDS, ask, assert_reached, go_on, is_acknowledged, isolate, leave_behind, live, quiet, quiet_leader,
    until, vote_of,
};
use crate::support::adder::Adder;
use crate::support::adder_world::World;
use crate::support::oracle::check_leases;
use crate::support::sim_net::now;
use crate::support::world::{Live, replica};

/// etcd#20418: a linearizable read was answered with a read point that had been asked for before leadership changed, when its member
/// had been paused meanwhile. (With a process that is really paused: tests/cluster/frozen_leader.rs.)
///
/// Everybody is asked for read points all the time while a leader is cut off, replaced, and back. With that bug: "a read point at 20,
/// but 31 was acknowledged before it was asked for".
#[test]
fn a_read_point_is_not_older_than_its_question() {
    assert_reached("an old leader was asked when a new one had acknowledged something", async |world| {
        let world = &*world;
        let old = quiet_leader(world, 1).await;
        let before = world.oracle.lock().acknowledged_index;
        isolate(world, old);
        let mut is_reached = false;
        for step in 0..600 {
            if step == 400 {
                world.net.mend();
            }
            world.propose(500_000 + step);
            for (_, live) in world.live() {
                let (group, oracle) = (live.group.clone(), Arc::clone(&world.oracle));
                drop(SimRuntime::spawn(async move {
                    let known = oracle.lock().acknowledged_index;
                    let point = group.read_point().await;
                    if let Ok(point) = point
                        && point < known
                    {
                        let what = format!(
                            "a read point at {point}, but {known} was acknowledged before it was asked for"
                        );
                        oracle.lock().violated(what);
                    }
                }));
            }
            SimRuntime::sleep(Duration::from_millis(5)).await;
            let is_newer = world.oracle.lock().acknowledged_index > before;
            is_reached |= is_newer && live(world, old).group.leadership().is_self;
        }
        is_reached
    });
}

/// openraft#1747: a leader that was handing over went on answering reads. From its lease, though its successor might have been at work;
/// and each read it had confirmed told the followers that it was alive, so that nobody else was elected when the successor never came.
///
/// With that bug: "never: another is elected", or a lease that the oracle finds too old.
#[test]
fn reads_keep_no_leader_in_office_that_hands_over_in_vain() {
    for seed in SEEDS {
        SimRuntime::with_seed(seed).block_on(async {
            let mut world = World::new(seed);
            world.start_all().await;
            let old = quiet_leader(&world, 1).await;
            let successor = (old + 1) % 3;
            isolate(&world, successor);
            let (group, to) = (live(&world, old).group.clone(), live(&world, successor).group.replica());
            let (term, giver) = (group.leadership().term, group.clone());
            let given = SimRuntime::spawn(async move {
                // Somebody else leads in the end, or nobody within this time: both are fine here.
                let _ = giver.transfer_leader(to, Duration::from_secs(1)).await;
            });
            until(&world, "it hands over", || group.serving_lease().is_err()).await;
            let leads_anew = |live: &Live<Adder>| {
                let leadership = live.group.leadership();
                leadership.is_self && leadership.term > term
            };
            let deadline = now() + Duration::from_secs(10);
            while !world.live().any(|(_, live)| leads_anew(live)) {
                assert!(now() < deadline, "never: another is elected; {:?}", world.report());
                assert!(group.serving_lease().is_err(), "seed {seed}: it serves again");
                let reader = group.clone();
                drop(SimRuntime::spawn(async move {
                    let _ = reader.read_point().await;
                }));
                SimRuntime::sleep(Duration::from_millis(5)).await;
                check_leases(&world.readers, &world.oracle);
            }
            given.await.expect("no panic");
            world.settle().await;
        });
    }
}

/// openraft#1220: a leader that hears of a higher vote notes it, and steps down. When the owner of that vote then asked for it, the note
/// was taken for consent, and nobody compared the logs: a replica that lacked acknowledged entries could lead.
///
/// With that bug the vote is granted; had it been asked for in earnest, acknowledged numbers would be gone.
#[test]
fn a_vote_that_was_only_heard_of_is_not_granted() {
    assert_reached("the old leader had noted the very vote that it was asked for", async |world| {
        let world = &*world;
        let leader = quiet_leader(world, 1).await;
        let (stale, third) = ((leader + 1) % 3, (leader + 2) % 3);
        isolate(world, stale);
        go_on(world, stale, 500_000..500_010).await;

        // Told that it is its turn, it stands for the next term. It lacks what was just acknowledged, so the third refuses.
        let id = |number: usize| world.nodes[number].id;
        let term = live(world, leader).group.status().term;
        world.net.cut(id(stale), id(third), false);
        world.net.cut(id(third), id(stale), false);
        let mut your_turn = vote_of(term, replica(id(leader)), true);
        your_turn.extend_from_slice(&replica(id(stale)).to_le_bytes());
        your_turn.push(0);
        ask(world, (third, stale), FrameKind::TransferLeader, your_turn).await;
        until(world, "it stands for the next term", || live(world, stale).group.status().term > term).await;
        // The leader hears of that vote from its answer to a heartbeat.
        world.net.mend();
        until(world, "the leader has stepped down", || live(world, leader).group.status().term > term).await;

        let mut request = vote_of(term + 1, replica(id(stale)), false);
        // No last entry, and by leave of the leader: no lease stands between it and the vote.
        request.extend_from_slice(&[0, 1]);
        let vote = 1..18;
        let answer = ask(world, (stale, leader), FrameKind::Vote, request.clone()).await;
        assert_eq!(answer[vote.end], 0, "granted to one that lacks acknowledged entries");
        answer[vote.clone()] == request[vote]
    });
}

/// openraft#1795: when a leader could not read the entries that it was about to send, it began again from nothing, and sent what it
/// could read as if nothing came before: the follower's log had a hole.
///
/// Here the leader's disk gives back another bit of an entry that a follower needs behind a snapshot. With that bug the follower stops,
/// or applies other entries than the rest: "never: all have the same".
#[test]
fn a_leader_that_cannot_read_an_entry_leaves_no_hole_in_anothers_log() {
    const DAMAGED: u64 = 0x0bad_5eed_0bad_5eed;
    for seed in SEEDS {
        SimRuntime::with_seed(seed).block_on(async {
            let mut world = World::new(seed);
            world.start_all().await;
            let leader = quiet_leader(&world, 1).await;
            let behind = (leader + 1) % 3;
            leave_behind(&world, behind, 500_000, || ()).await;
            // More follows than is kept in memory.
            go_on(&world, behind, 600_000..600_010).await;
            go_on(&world, behind, DAMAGED..DAMAGED + 1).await;
            go_on(&world, behind, 700_000..700_060).await;
            assert!(live(&world, leader).group.leadership().is_self, "seed {seed}: another leads");
            flip_a_bit(&world, leader, DAMAGED);
            world.net.mend();
            until(&world, "the leader stops", || live(&world, leader).group.halted().is_some()).await;
            world.crash(leader).await;

            // Its replica is lost. The others go on without it, and have everything.
            go_on(&world, leader, 800_000..800_010).await;
            quiet(&world).await;
            assert!(is_acknowledged(&world, DAMAGED));
            for number in &world.oracle.lock().acknowledged {
                for (node, live) in world.live() {
                    let found = live.machine.index_of(*number);
                    assert!(found.is_some(), "seed {seed}: node {} lost {number}", node.id);
                }
            }
            world.stop_all().await;
            world.oracle.lock().check();
        });
    }
}

/// Flips a bit of the entry with this number, in a node's log on disk.
fn flip_a_bit(world: &World, node: usize, number: u64) {
    let disk = &world.nodes[node].disk;
    let number = number.to_le_bytes();
    let is_flipped = disk.files().iter().any(|path| {
        let bytes = disk.contents(path).unwrap_or_default();
        let found = bytes.windows(number.len()).position(|window| window == number);
        found.is_some_and(|at| disk.flip_bit(path, at * 8))
    });
    assert!(is_flipped, "the entry is in no file");
}

/// After all nodes crash, the former leader may be the only running replica that has every entry.
#[test]
fn a_restarted_leader_campaigns() {
    assert_reached("only the former leader could be elected", async |world| {
        let old = quiet_leader(world, 1).await;
        let behind = (old + 1) % 3;
        isolate(world, behind);
        go_on(world, behind, 500_000..500_005).await;
        let led = live(world, old).group.leadership().is_self;
        for number in 0..3 {
            world.crash(number).await;
        }
        world.net.mend();
        world.start(old).await;
        world.start(behind).await;
        until(world, "one leads", || !world.leaders().is_empty()).await;
        led
    });
}
