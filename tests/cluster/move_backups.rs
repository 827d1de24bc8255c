//! Checkpoints and the archive do not depend on a replica that is still being copied, or that was built from a snapshot.

use std::time::{Duration, Instant};

use evershard_proto::v1::ReplicaMove;
use evershard_proto::v1::change_placement_request::Change;
use evershard_proto::v1::replay_checkpoint_request::To;

use crate::replay::{archiving, now_ms, start, to};
use crate::support::checkpoint::{Place, replay};
use crate::support::gate::without_snapshots;
use crate::support::placement::{change, ctl_ok};
use crate::support::trainer::{Table, Trainer};
use crate::support::{Cluster, Options, eventually};

const DIM: usize = 256;
const ROWS: usize = 1000;

/// Adds 1 to every row, and waits until the leader's snapshot has that.
async fn add_one(cluster: &Cluster, table: &Table) {
    table.push(&Vec::from_iter(0..ROWS as u64), &vec![-1.0; ROWS * DIM]).await.unwrap();
    eventually("the flush", || async {
        let leader = cluster.replica(cluster.leader_of(0).await, 0).await.ok_or("no answer")?;
        if leader.flushed == leader.applied { Ok(()) } else { Err(format!("{leader:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkpoints_succeed_while_every_shard_has_an_empty_learner() {
    let (options, _held) =
        without_snapshots(Options { shards: 3, ..Options::default() }.quick_elections(), &[]);
    let (mut cluster, place) = (Cluster::start(options).await, Place::new());
    let table = Trainer::connect(&cluster.endpoints()).await.integers("t", DIM).await;
    for _ in 0..4 {
        add_one(&cluster, &table).await;
    }
    let to_node = cluster.add_node();
    for shard in cluster.shards() {
        change(&cluster, Change::Move(ReplicaMove { shard, to_node, ..Default::default() })).await;
        eventually("the learner runs", || async {
            let learner = cluster.replica(to_node, shard).await.ok_or("not created")?;
            if learner.role == "learner" { Ok(()) } else { Err(learner.role) }
        })
        .await;
    }
    let done = place.create(&cluster, 1, "during").await.unwrap();
    assert!(done.shards.iter().all(|cut| cut.node != to_node), "{done:?}");
    assert_eq!(Vec::from_iter(place.rows("during", "t").await.into_values()), [4.0; ROWS]);
}

async fn archives_through_moves(replicas: u32) {
    let place = Place::new();
    let options =
        Options { nodes: u64::from(replicas) + 1, replicas, ..archiving(&place, 1).quick_elections() };
    let options = options.arg("--log-retain-bytes", "64KiB").arg("--flush-interval-ms", 100);
    // Longer than a move, so that each snapshot has entries that are not archived.
    let cluster = start(&place, options.arg("--archive-interval-ms", 3000)).await;
    let table = Trainer::connect(&cluster.endpoints()).await.integers("t", DIM).await;
    place.create(&cluster, 1, "first").await.unwrap();
    let mut added = 0;
    for _ in 0..3 {
        // A new replica gets a snapshot only if the start of the log is gone. That happens just after a turn of the
        // archive, so the entries that follow stay unarchived during the move.
        let purged = async || cluster.replica(cluster.leader_of(0).await, 0).await.map(|of| of.purged);
        let (before, deadline) = (purged().await, Instant::now() + Duration::from_mins(1));
        while purged().await <= before {
            assert!(Instant::now() < deadline, "the log is never purged");
            add_one(&cluster, &table).await;
            added += 1;
        }
        let hosts = cluster.routing(1).await.unwrap().shards.remove(0).replicas;
        let free = cluster.ids().into_iter().find(|id| hosts.iter().all(|host| host.node != *id)).unwrap();
        ctl_ok(&cluster, &format!("shard move 0 --to {free}")).await;
        cluster.transfer(0, free).await;
    }
    let done = replay(&cluster, 1, to(&place, "first", To::TimeMs(now_ms()))).await.unwrap();
    assert_eq!(Vec::from_iter(place.rows(&done.name, "t").await.into_values()), [added as f32; ROWS]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_archive_has_no_gap_when_moved_replicas_lead() {
    archives_through_moves(3).await;
}

/// The successor leads before the move ends, so only the old replica, as a follower, can archive the entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_archive_has_no_gap_when_the_only_replica_moves() {
    archives_through_moves(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkpoints_from_before_the_first_archive_interval_can_be_replayed() {
    let place = Place::new();
    let options = Options { nodes: 1, replicas: 1, ..archiving(&place, 1) };
    let cluster = Cluster::start(options.arg("--archive-interval-ms", 5000)).await;
    let table = Trainer::connect(&cluster.endpoints()).await.integers("t", 1).await;
    for name in ["first", "second", "third"] {
        place.create(&cluster, 1, name).await.unwrap();
        table.push(&[7], &[-1.0]).await.unwrap();
    }
    let done = replay(&cluster, 1, to(&place, "first", To::TimeMs(now_ms()))).await.unwrap();
    assert_eq!(Vec::from_iter(place.rows(&done.name, "t").await.into_values()), [3.0]);
}
