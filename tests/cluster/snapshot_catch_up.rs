//! A follower that slept through more than the retained log is sent a snapshot, while pushes go on, over a slow link too; a
//! transfer goes on after both its ends were killed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::support::checkpoint::Place;
use crate::support::laggard::{applied, lacks, leave_behind};
use crate::support::metrics::metric;
use crate::support::proxy::Mode;
use crate::support::pusher::{Load, Pusher, wait_progress};
use crate::support::trainer::Trainer;
use crate::support::{Cluster, Options, eventually};

const DIM: usize = 64;
/// Log kept for laggards: soon less than what is pushed.
const RETAIN_BYTES: u64 = 256 * 1024;

fn options() -> Options {
    Options { shards: 2, ..Options::default() }
        .arg("--log-retain-bytes", RETAIN_BYTES)
        .arg("--log-segment-bytes", 1 << 20)
        .arg("--flush-interval-ms", 200)
}

fn load() -> Load {
    // 64 rows of 64 floats: 17 KiB a push.
    Load { ids: 4096, rows_a_push: 64, ..Load::small("audit", DIM) }
}

/// A node that leads nothing.
async fn follower(cluster: &Cluster) -> u64 {
    cluster.relieve(3).await;
    3
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_follower_catches_up_by_snapshot_while_pushes_go_on() {
    let mut cluster = Cluster::start(options()).await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("audit", DIM).await;
    let pushers = [Pusher::start(cluster.endpoints(), load(), 1)];
    wait_progress(&pushers, 10).await;
    let follower = follower(&cluster).await;
    let then = applied(&cluster, follower).await;
    cluster.kill(follower);
    leave_behind(&cluster, &then).await;
    cluster.restart(follower);
    cluster.wait_ready().await;
    cluster.wait_caught_up().await;
    wait_progress(&pushers, 10).await;

    let [pusher] = pushers;
    let ledger = pusher.finish().await;
    cluster.wait_caught_up().await;
    cluster.assert_replicas_equal().await;
    // What it was sent is its own now: it survives a restart, and it can lead.
    cluster.kill(follower);
    cluster.restart(follower);
    cluster.wait_ready().await;
    cluster.transfer(0, follower).await;
    ledger.assert_matches(&table.pull(&ledger.ids()).await.unwrap(), DIM);
    cluster.assert_replicas_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_follower_catches_up_by_snapshot_while_pushes_go_on() {
    let cluster = Cluster::start(options()).await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("audit", DIM).await;
    let pushers = [Pusher::start(cluster.endpoints(), load(), 2)];
    wait_progress(&pushers, 10).await;
    let follower = follower(&cluster).await;
    let then = applied(&cluster, follower).await;
    cluster.node(follower).freeze();
    leave_behind(&cluster, &then).await;
    cluster.node(follower).thaw();
    cluster.wait_caught_up().await;
    wait_progress(&pushers, 10).await;

    let [pusher] = pushers;
    let ledger = pusher.finish().await;
    ledger.assert_matches(&table.pull(&ledger.ids()).await.unwrap(), DIM);
    cluster.assert_replicas_equal().await;
}

/// An install that fails for a reason that passes costs neither the replica nor a restart of its node: here of one that was
/// never restarted, so that it knows the replica's log from making it.
#[cfg(feature = "failpoints")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_whose_install_failed_opens_its_replica_again() {
    let mut cluster = Cluster::prepare(options()).await;
    for id in [1, 2] {
        cluster.node_mut(id).start(None);
    }
    cluster.node_mut(3).start(Some("snapshot::install_error=fail@1"));
    cluster.create().await;
    cluster.wait_ready().await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("audit", DIM).await;
    let pushers = [Pusher::start(cluster.endpoints(), load(), 3)];
    wait_progress(&pushers, 10).await;
    let follower = follower(&cluster).await;
    let before = replica_ids(&cluster, follower).await;
    // The appends in a frozen node's socket can take it past the snapshot, which Raft then ignores.
    eventually("the install fails", || async {
        let then = applied(&cluster, follower).await;
        cluster.node(follower).freeze();
        leave_behind(&cluster, &then).await;
        cluster.node(follower).thaw();
        let target = applied(&cluster, 1).await;
        eventually("the follower catches up", || async {
            let now = applied(&cluster, follower).await;
            if now.iter().zip(&target).all(|(now, target)| now >= target) {
                Ok(())
            } else {
                Err(format!("{now:?}"))
            }
        })
        .await;
        let log = std::fs::read_to_string(cluster.node(follower).log()).unwrap();
        if log.contains("replica stopped") { Ok(()) } else { Err(log) }
    })
    .await;
    wait_progress(&pushers, 10).await;

    let [pusher] = pushers;
    let ledger = pusher.finish().await;
    cluster.wait_ready().await;
    cluster.wait_caught_up().await;
    assert_eq!(replica_ids(&cluster, follower).await, before, "the same replicas went on");
    cluster.assert_replicas_equal().await;
    ledger.assert_matches(&table.pull(&ledger.ids()).await.unwrap(), DIM);
}

#[cfg(feature = "failpoints")]
async fn replica_ids(cluster: &Cluster, node: u64) -> Vec<u64> {
    let status = cluster.status(node).await.unwrap();
    status.replicas.iter().map(|replica| replica.replica).collect()
}

/// Sender and receiver are killed at once in the middle of a transfer. What had arrived is not sent again, although neither
/// process remembers anything of it, and pushes that were acknowledged before, between and after are all there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_goes_on_after_both_its_ends_were_killed() {
    const SENDER: u64 = 1;
    const OTHER: u64 = 2;
    const RECEIVER: u64 = 3;
    const ARRIVED: &str = "evershard_snapshot_bytes_total{kind=\"received\"}";
    const SKIPPED: &str = "evershard_snapshot_bytes_total{kind=\"skipped\"}";
    // The least that a node may be told: it takes the ballast ten seconds.
    const RATE: u64 = 1 << 20;
    // Flushed is what is much, and that is the ballast: parts of a file that a compaction replaces are of no use to anybody.
    let options = Options { shards: 1, ..options() }
        .arg("--snapshot-bytes-per-second", RATE)
        .arg("--flush-interval-ms", 600_000)
        .arg("--flush-dirty-bytes", 2 << 20);
    let mut cluster = Cluster::start(options).await;
    cluster.transfer(0, SENDER).await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("audit", DIM).await;
    let ballast = trainer.normal("ballast", DIM).await;
    let pushers = [Pusher::start(cluster.endpoints(), Load { ids: 256, ..load() }, 4)];
    wait_progress(&pushers, 10).await;
    let then = applied(&cluster, RECEIVER).await[0];
    cluster.kill(RECEIVER);
    // Floats that no compression shortens.
    let ids: Vec<u64> = (0..40_000).collect();
    for ids in ids.chunks(4000) {
        ballast.push(ids, &vec![0.0; ids.len() * DIM]).await.unwrap();
    }
    // Whichever of them leads when the receiver is back has nothing but a snapshot for it.
    for node in [SENDER, OTHER] {
        wait_purged(&cluster, node, then).await;
    }
    let [sender, other] = [SENDER, OTHER].map(|node| cluster.node(node).data().join("replicas"));
    tokio::join!(wait_settled(&sender), wait_settled(&other));
    // Its links are of the first flushes, which it made for a receiver that did not answer. Now it makes others.
    cluster.kill(SENDER);
    cluster.restart(SENDER);
    cluster.leader_of(0).await;
    cluster.transfer(0, SENDER).await;
    cluster.restart(RECEIVER);
    eventually("a part of the snapshot arrives", || async {
        let bytes = metric(&cluster, RECEIVER, ARRIVED).await;
        if bytes >= 3.0 * RATE as f64 { Ok(()) } else { Err(format!("{bytes} bytes")) }
    })
    .await;
    cluster.kill(SENDER);
    cluster.kill(RECEIVER);
    assert!(!cluster.node(RECEIVER).log_contains("installing a snapshot"), "it was only on its way");

    cluster.restart(SENDER);
    // What was acknowledged meanwhile, by the two of them, must be there too.
    wait_progress(&pushers, 20).await;
    cluster.transfer(0, SENDER).await;
    assert_eq!(metric(&cluster, SENDER, SKIPPED).await, 0.0, "a new process");
    cluster.restart(RECEIVER);
    cluster.wait_ready().await;
    cluster.wait_caught_up().await;
    let skipped = metric(&cluster, SENDER, SKIPPED).await;
    assert!(skipped >= RATE as f64, "{skipped} bytes skipped; {}", cluster.node(SENDER).log_tail());
    assert!(metric(&cluster, SENDER, "evershard_snapshots_resumed_total").await >= 1.0);
    assert!(cluster.node(RECEIVER).log_contains("installing a snapshot"));

    wait_progress(&pushers, 10).await;
    let [pusher] = pushers;
    let ledger = pusher.finish().await;
    cluster.wait_caught_up().await;
    cluster.assert_replicas_equal().await;
    ledger.assert_matches(&table.pull(&ledger.ids()).await.unwrap(), DIM);
    let before = ballast.pull(&ids).await.unwrap();
    // It leads with what it was sent.
    cluster.transfer(0, RECEIVER).await;
    ledger.assert_matches(&table.pull(&ledger.ids()).await.unwrap(), DIM);
    assert!(ballast.pull(&ids).await.unwrap() == before, "broken promise: other rows from the receiver");
}

/// Bytes of snapshots that came to a node.
const ARRIVED: &str = "evershard_snapshot_bytes_total{kind=\"received\"}";
/// 64 KiB at a time: 160 KiB a second. A connection is not taken for dead because a chunk of a megabyte takes longer than a heartbeat may.
const SLOW: Mode = Mode::Delay(Duration::from_millis(400));
/// Rows of floats that no compression shortens: on a slow link they take a minute.
const BALLAST_ROWS: u64 = 32_000;

/// A cluster of one shard, led by node 1, under a load, whose `receiver` was away for too long: it is being sent a snapshot over a slow link.
async fn sends_slowly_to(receiver: u64) -> (Cluster, Pusher) {
    let mut cluster = Cluster::start(Options { shards: 1, proxied: true, ..options() }).await;
    cluster.transfer(0, 1).await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    trainer.integers("audit", DIM).await;
    let ballast = trainer.normal("ballast", DIM).await;
    // Less than a slow connection takes, or the receiver would never catch up.
    let load = Load { pause: Duration::from_millis(40), ..Load::small("audit", DIM) };
    let pusher = Pusher::start(cluster.endpoints(), load, 5);
    let ids: Vec<u64> = (0..BALLAST_ROWS).collect();
    for ids in ids.chunks(4000) {
        ballast.push(ids, &vec![0.0; ids.len() * DIM]).await.unwrap();
    }
    // The leader links a snapshot as soon as the receiver needs one, so the ballast must be flushed by then.
    let filled = applied(&cluster, 1).await[0];
    eventually("the ballast is flushed", || async {
        let replica = cluster.replica(1, 0).await.ok_or("no answer")?;
        if replica.flushed >= filled { Ok(()) } else { Err(format!("{replica:?}")) }
    })
    .await;
    cluster.wait_caught_up().await;
    let then = applied(&cluster, receiver).await[0];
    cluster.kill(receiver);
    wait_progress(std::slice::from_ref(&pusher), 50).await;
    // More than the retained log.
    ballast.push(&ids[..2000], &vec![0.0; 2000 * DIM]).await.unwrap();
    for node in cluster.ids().into_iter().filter(|node| *node != receiver) {
        wait_purged(&cluster, node, then).await;
    }
    cluster.proxy(receiver).set(SLOW);
    cluster.restart(receiver);
    eventually("a part of the snapshot arrives", || async {
        let bytes = metric(&cluster, receiver, ARRIVED).await;
        if bytes > 0.0 { Ok(()) } else { Err(cluster.node(1).log_tail()) }
    })
    .await;
    (cluster, pusher)
}

/// Every connection to the receiver is slow: its snapshot's, and those of heartbeats, entries and clients. Pushes go on meanwhile, and it
/// gets through.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_gets_through_a_slow_link_while_pushes_go_on() {
    const RECEIVER: u64 = 3;
    const FASTER: Mode = Mode::Delay(Duration::from_millis(20));
    let (cluster, pusher) = sends_slowly_to(RECEIVER).await;
    let pushers = [pusher];
    wait_progress(&pushers, 20).await;
    assert!(
        !cluster.node(RECEIVER).log_contains("installing a snapshot"),
        "pushes went on before it was there"
    );
    cluster.proxy(RECEIVER).set(FASTER);
    eventually("it is installed", || async {
        let is_installed = cluster.node(RECEIVER).log_contains("installing a snapshot");
        if is_installed { Ok(()) } else { Err(cluster.node(1).log_tail()) }
    })
    .await;
    cluster.wait_caught_up().await;
    wait_progress(&pushers, 10).await;

    let [pusher] = pushers;
    let ledger = pusher.finish().await;
    cluster.proxy(RECEIVER).set(Mode::Pass);
    cluster.wait_ready().await;
    cluster.wait_caught_up().await;
    cluster.assert_replicas_equal().await;
    // It leads with what it was sent.
    cluster.transfer(0, RECEIVER).await;
    let table = Trainer::connect(&cluster.endpoints()).await.table("audit").await;
    ledger.assert_matches(&table.pull(&ledger.ids()).await.unwrap(), DIM);
}

/// It would come to the cut when all of it has arrived: another replica writes the part.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_checkpoint_does_not_wait_for_a_replica_that_is_sent_a_snapshot() {
    // Of the followers it is asked first.
    const RECEIVER: u64 = 2;
    let (cluster, pusher) = sends_slowly_to(RECEIVER).await;
    let place = Place::new();
    let made = place.create(&cluster, 1, "meanwhile").await.unwrap();
    assert!(made.shards.iter().all(|shard| shard.node != RECEIVER), "{made:?}");
    assert!(!cluster.node(RECEIVER).log_contains("installing a snapshot"), "it was still on its way");
    let content = place.content("meanwhile").await;
    let table = content.tables.iter().find(|table| table.name == "ballast").unwrap();
    assert_eq!(table.rows, BALLAST_ROWS);
    pusher.finish().await;
}

/// Waits until a node has nothing in its log of what follows `index`.
async fn wait_purged(cluster: &Cluster, node: u64, index: u64) {
    eventually(&format!("node {node} leaves {index} behind"), || async {
        let replica = cluster.replica(node, 0).await.ok_or("no answer")?;
        if lacks(&replica, index) { Ok(()) } else { Err(format!("{replica:?}")) }
    })
    .await;
}

/// Waits until no run is added below a folder any more, and none is compacted.
async fn wait_settled(folder: &Path) {
    const LOOKS: u32 = 40;
    let (mut last, mut same) = (BTreeSet::new(), 0);
    eventually("no flush and no compaction is under way", || {
        let now = runs(folder);
        same = if now == last { same + 1 } else { 0 };
        last = now;
        let outcome = if same >= LOOKS { Ok(()) } else { Err(format!("{last:?}")) };
        async move {
            tokio::time::sleep(Duration::from_millis(50)).await;
            outcome
        }
    })
    .await;
}

/// The sorted runs below a folder that others change meanwhile.
fn runs(folder: &Path) -> BTreeSet<PathBuf> {
    let Ok(entries) = std::fs::read_dir(folder) else { return BTreeSet::new() };
    let found = entries.flatten().flat_map(|entry| {
        let path = entry.path();
        if path.is_dir() {
            return runs(&path);
        }
        let is_run = path.extension().is_some_and(|extension| extension == "sst");
        is_run.then_some(path).into_iter().collect()
    });
    found.collect()
}
