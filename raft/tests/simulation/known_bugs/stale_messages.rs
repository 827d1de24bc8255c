//! Messages that were true when they were made, and are out of date when they arrive.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use evershard_raft::transport::{FrameKind, Lane};
use evershard_raft::{LogPosition, Runtime};
use evershard_storage::testing::Loss;
use evershard_test_runtime::SimRuntime;

use crate::known_bugs::script::{
    SEEDS, ask, assert_reached, go_on, isolate, leader_beside, leave_behind, live, log_end, propose_to,
    put_log_id, quiet, quiet_leader, until, vote_of,
};
use crate::support::adder_world::World;
use crate::support::sim_net::{Fate, now};
use crate::support::world::replica;

/// In openraft 0.10.0-alpha.37, a replication task checked that its term was current, and then read the commit index. If its thread
/// paused in between while the replica lost and regained leadership, it sent the old term with the new commit index. The follower
/// then applied its own tail of the old term, which the new leader had overwritten.
///
/// One thread cannot pause there, so the test makes that message itself.
#[test]
fn an_old_term_with_a_newer_commit_index_applies_no_overwritten_entry() {
    assert_reached("a replica had an entry that another leader overwrote", async |world| {
        let world = &*world;
        let old = quiet_leader(world, 1).await;
        let (holder, third) = ((old + 1) % 3, (old + 2) % 3);
        isolate(world, holder);
        let before = log_end(world, holder);
        let leader = replica(world.nodes[old].id);
        let append = |entry: Option<LogPosition>, commit: LogPosition| {
            let mut body = vote_of(before.term, leader, true);
            put_log_id(&mut body, before);
            put_log_id(&mut body, commit);
            body.extend(u32::from(entry.is_some()).to_le_bytes());
            if let Some(at) = entry {
                // A blank entry: no kind, time or payload.
                body.extend([at.term, at.leader, at.index].into_iter().flat_map(u64::to_le_bytes));
                body.extend([0; 13]);
            }
            body
        };
        let group = &live(world, old).group;
        let successor = replica(world.nodes[third].id);
        if group.transfer_leader(successor, Duration::from_secs(2)).await.is_err() {
            return false;
        }
        go_on(world, holder, 500_000..500_003).await;
        let lost = LogPosition { index: before.index + 1, ..before };
        let kept = live(world, third).group.log().entry_id(lost.index).expect("the new leader's entry");

        // Only hand-made frames reach the holder, in its own name.
        for commit in [before, log_end(world, third)] {
            ask(world, (holder, holder), FrameKind::Append, append(Some(lost), commit)).await;
        }
        SimRuntime::sleep(Duration::from_millis(100)).await;
        assert_eq!(live(world, holder).machine.state().position, Some(before));
        log_end(world, holder) == lost && kept.term > lost.term
    });
}

/// In openraft 0.10.0-alpha.37, an election for a leadership transfer overrode any lease, whichever leader had asked for it.
#[test]
fn a_transfer_from_an_earlier_leader_does_not_override_the_current_lease() {
    assert_reached("the vote would have been granted without the lease", async |world| {
        let world = &*world;
        let leader = quiet_leader(world, 1).await;
        let (candidate, voter) = ((leader + 1) % 3, (leader + 2) % 3);
        // The leader of the term before asked this candidate, whose id is the higher one, to take over.
        let term = live(world, leader).group.status().term;
        let mut request = vote_of(term, u64::MAX, false);
        put_log_id(&mut request, log_end(world, voter));
        request.push(1);
        let answer = ask(world, (candidate, voter), FrameKind::Vote, request).await;
        assert_eq!(answer[18], 0, "the vote was granted");
        live(world, leader).group.serving_lease().is_ok()
    });
}

/// openraft counts a finished snapshot as an acknowledgement of the leader. A receiver that has the snapshot already says so
/// without involving Raft, and has promised nothing.
#[test]
fn a_snapshot_that_was_not_needed_renews_no_lease() {
    assert_reached("the snapshot was offered again after its install", async |world| {
        let world = &*world;
        let behind = (quiet_leader(world, 1).await + 1) % 3;
        leave_behind(world, behind, 500_000, || ()).await;
        let leader = leader_beside(world, behind).expect("one leads");
        world.net.mend();
        world.net.filter(|seen| match seen.kind {
            FrameKind::SnapshotFinish => Fate::AnswerLost,
            _ => Fate::Passes,
        });
        until(world, "the snapshot is installed", || live(world, behind).machine.installs() > 0).await;
        world.net.filter(|_| Fate::Lost);
        SimRuntime::sleep(Duration::from_secs(1)).await;

        let offers = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&offers);
        world.net.filter(move |seen| {
            counted.fetch_add(u64::from(seen.kind == FrameKind::SnapshotBegin), Ordering::Relaxed);
            if seen.lane == Lane::Snapshot { Fate::Passes } else { Fate::Lost }
        });
        for _ in 0..200 {
            SimRuntime::sleep(Duration::from_millis(10)).await;
            assert!(live(world, leader).group.serving_lease().is_err(), "it serves without a quorum");
        }
        offers.load(Ordering::Relaxed) > 0
    });
}

/// In openraft 0.10.0-alpha.37, a late acknowledgement could restore a follower's progress after the leader had found out that the
/// follower's disk had lost those entries. The leader then counted a copy that did not exist.
#[test]
fn a_late_acknowledgement_of_forgotten_entries_is_not_counted() {
    for seed in SEEDS {
        SimRuntime::with_seed(seed).block_on(async {
            let mut world = World::new(seed);
            world.is_honest = false;
            world.start_all().await;
            let leader = quiet_leader(&world, 1).await;
            let liar = (leader + 1) % 3;
            let (id, group) = (world.nodes[liar].id, live(&world, leader).group.clone());
            let kept = world.nodes[liar].disk.fork(seed);
            let delay_answers = |world: &World, then: Fate| {
                let mut fate = Fate::AnswerLate(Duration::from_millis(800));
                world.net.filter(move |seen| match (seen.to.node == id, seen.lane) {
                    (true, Lane::Log) => std::mem::replace(&mut fate, then),
                    _ => Fate::Passes,
                });
            };
            go_on(&world, liar, 500_000..500_005).await;
            quiet(&world).await;
            // After a broken stream, the next request only carries the commit index or probes the log.
            world.net.filter(move |seen| if seen.to.node == id { Fate::AnswerLost } else { Fate::Passes });
            propose_to(&world, leader, 600_000);
            SimRuntime::sleep(Duration::from_millis(10)).await;
            delay_answers(&world, Fate::Lost);
            SimRuntime::sleep(Duration::from_millis(300)).await;

            world.crash(liar).await;
            kept.power_cycle(Loss::All);
            world.nodes[liar].disk = kept;
            world.start(liar).await;
            until(&world, "the loss is noticed", || group.status().forgotten > 0).await;
            SimRuntime::sleep(Duration::from_millis(5)).await;
            let (held, end) = (log_end(&world, liar).index, now() + Duration::from_secs(1));
            while now() < end {
                assert!(!group.has_entry(replica(id), held + 1), "seed {seed}: {:?}", world.report());
                SimRuntime::sleep(Duration::from_micros(200)).await;
            }
            world.settle().await;
        });
    }
}
