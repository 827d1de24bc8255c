//! A replica is rebuilt from one snapshot, although pushes could fill the log that is held for it many times over.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use evershard_proto::v1::ReplicaMove;
use evershard_proto::v1::change_placement_request::Change;

use crate::support::placement::{ask, change};
use crate::support::trainer::Trainer;
use crate::support::{Cluster, Options, eventually};

const DIM: usize = 256;
const ROWS: u64 = 6000;
const PUSHED_ROWS: u64 = 200;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pushes_cannot_outrun_a_move() {
    let options = Options { shards: 1, ..Options::default() }
        .arg("--log-retain-bytes", 64 << 10)
        .arg("--log-segment-bytes", 1 << 20)
        .arg("--log-hold-bytes", 8 << 20)
        .arg("--snapshot-bytes-per-second", 2 << 20)
        .arg("--flush-interval-ms", 20);
    let mut cluster = Cluster::start(options).await;
    let table = Trainer::connect(&cluster.endpoints()).await.integers("t", DIM).await;
    table.set(&Vec::from_iter(0..ROWS), &vec![0.0; ROWS as usize * DIM]).await.unwrap();
    let filled = cluster.replica(cluster.leader_of(0).await, 0).await.unwrap().applied;
    eventually("the rows are flushed and the log is purged", || async {
        let leader = cluster.replica(cluster.leader_of(0).await, 0).await.ok_or("no answer")?;
        if leader.purged > 0 && leader.flushed >= filled { Ok(()) } else { Err(format!("{leader:?}")) }
    })
    .await;
    let to_node = cluster.add_node();

    let (is_moved, ids) = (AtomicBool::new(false), Vec::from_iter(0..PUSHED_ROWS));
    let phases = parking_lot::Mutex::new(BTreeSet::new());
    let pushing = async {
        // Nothing slows pushes before the transfer begins, and they could use up the hold by then.
        eventually("the transfer begins", || async {
            if phases.lock().contains("snapshot") { Ok(()) } else { Err(format!("{phases:?}")) }
        })
        .await;
        let mut pushes = 0.0;
        while !is_moved.load(Ordering::Relaxed) {
            table.push(&ids, &vec![-1.0; ids.len() * DIM]).await.unwrap();
            pushes += 1.0;
        }
        pushes
    };
    let moving = async {
        change(&cluster, Change::Move(ReplicaMove { shard: 0, to_node, ..Default::default() })).await;
        eventually("the move ends", || async {
            let placement = ask(&cluster, None).await?;
            phases.lock().extend(placement.copies.iter().map(|copy| copy.phase.clone()));
            if placement.running.is_empty() { Ok(()) } else { Err(format!("{:?}", placement.copies)) }
        })
        .await;
        is_moved.store(true, Ordering::Relaxed);
    };
    let (pushes, ()) = tokio::join!(pushing, moving);

    assert!(pushes > 10.0, "{pushes}");
    for node in 1..=to_node {
        assert!(!cluster.node(node).log_contains("the log after the snapshot was purged"));
    }
    assert_eq!(table.pull(&ids).await.unwrap(), vec![pushes; ids.len() * DIM]);
}
