//! Repairs, restarts and full disks of nodes whose stores exceed their memory.

use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::Duration;

use evershard_proto::v1::UnsafeRecoverRequest;

use crate::support::metrics::metric;
use crate::support::placement::{ctl, ctl_ok};
use crate::support::small_disk::SmallDisk;
use crate::support::trainer::{Table, Trainer};
use crate::support::{Cluster, Options, eventually};

/// A row takes 4 KiB.
const DIM: usize = 1024;
const MIB: u64 = 1 << 20;
const ROWS_PER_MIB: u64 = 256;
#[cfg(feature = "failpoints")]
const RECEIVED: &str = r#"evershard_snapshot_bytes_total{kind="received"}"#;

fn options() -> Options {
    Options { shards: 1, ..Options::default() }
        .arg("--memory-budget", 16 * MIB)
        .arg("--log-segment-bytes", MIB)
        .arg("--flush-interval-ms", 200)
        .arg("--auto-balance", false)
}

fn ids(mib: u64) -> Vec<u64> {
    Vec::from_iter(mib * ROWS_PER_MIB..(mib + 1) * ROWS_PER_MIB)
}

async fn write(table: &Table, mibs: Range<u64>) {
    for mib in mibs {
        table.set(&ids(mib), &vec![mib as f32 + 1.0; MIB as usize / 4]).await.unwrap();
    }
}

async fn assert_rows(table: &Table, mibs: Range<u64>) {
    for mib in mibs {
        assert!(
            table.pull(&ids(mib)).await.unwrap() == vec![mib as f32 + 1.0; MIB as usize / 4],
            "MiB {mib}"
        );
    }
}

async fn create(cluster: &Cluster, name: &str) -> Table {
    Trainer::connect(&cluster.endpoints()).await.integers(name, DIM).await
}

/// Waits until `node` has purged the log beyond `index`.
async fn wait_purged(cluster: &Cluster, node: u64, index: u64) {
    eventually("the log is purged", || async {
        let replica = cluster.replica(node, 0).await.ok_or("no replica")?;
        if replica.purged > index && replica.flushed == replica.applied {
            Ok(())
        } else {
            Err(format!("{replica:?}"))
        }
    })
    .await;
}

/// Returns with a wrong bit in a row of node 1, which leads and has that row in memory too.
async fn with_corrupt_leader(options: Options) -> (Cluster, Table) {
    let cluster = Cluster::start(options.arg("--log-retain-bytes", 1)).await;
    let table = create(&cluster, "items").await;
    write(&table, 0..2).await;
    cluster.transfer(0, 1).await;
    wait_purged(&cluster, 1, 3).await;
    let files = crate::damage::files(&cluster.node(1).data().join("replicas"), |name| name.ends_with(".sst"));
    std::fs::File::options().write(true).open(&files[0]).unwrap().write_all_at(&[0xff], 2000).unwrap();
    (cluster, table)
}

async fn wait_finding(cluster: &Cluster, text: &str) {
    eventually(text, || async {
        let said = ctl(cluster, "health").await.json.to_string();
        if said.contains(text) { Ok(()) } else { Err(said) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_sender_votes_until_the_new_disk_is_filled_and_is_then_rebuilt() {
    let (mut cluster, table) = with_corrupt_leader(options()).await;
    let corrupt = cluster.replica(1, 0).await.unwrap().replica;
    cluster.kill(3);
    std::fs::remove_dir_all(cluster.node(3).data()).unwrap();
    cluster.restart(3);
    eventually("node 1 has a new replica", || async {
        assert!(!cluster.node(3).log_contains("the store is corrupt"), "the corruption has spread");
        cluster.replica(1, 0).await.filter(|now| now.replica != corrupt).ok_or("the old one".to_owned())
    })
    .await;
    cluster.wait_ready().await;
    assert_rows(&table, 0..2).await;
    cluster.assert_replicas_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_replica_keeps_the_quorum_while_a_node_is_down_and_can_be_the_last_copy() {
    let (mut cluster, table) = with_corrupt_leader(options()).await;
    cluster.kill(3);
    let _finds_it = cluster.scrub().await;
    wait_finding(&cluster, "shard 0 has a corrupt replica that only votes").await;
    write(&table, 2..3).await;
    assert_rows(&table, 0..3).await;
    let cluster_id = cluster.routing(1).await.unwrap().cluster_id;
    cluster.kill(2);
    cluster
        .admin(1)
        .unsafe_recover(UnsafeRecoverRequest { cluster_id, lost_nodes: vec![2, 3] })
        .await
        .unwrap();
    wait_finding(&cluster, "shard 0 has corrupt rows in the only replica").await;
    assert_rows(&Trainer::connect(&cluster.node(1).address()).await.table("items").await, 2..3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolled_back_last_copy_is_recovered_and_gets_new_replicas() {
    let mut cluster = Cluster::start(Options { nodes: 6, ..options() }).await;
    ctl_ok(&cluster, "shard move 0 --from 3 --to 6").await;
    let (table, data) = (create(&cluster, "items").await, cluster.node(6).data());
    let (cluster_id, copy) = (cluster.routing(1).await.unwrap().cluster_id, data.with_extension("copy"));
    write(&table, 0..1).await;
    eventually("node 6 has the rows", || async {
        let replica = cluster.replica(6, 0).await;
        replica
            .filter(|it| it.tables.iter().any(|table| table.rows == ROWS_PER_MIB))
            .ok_or("not yet".to_owned())
    })
    .await;
    cluster.node_mut(6).stop();
    assert!(Command::new("cp").arg("-a").args([&data, &copy]).status().unwrap().success());
    cluster.restart(6);
    cluster.wait_ready().await;
    write(&table, 1..2).await;
    [1, 2, 6].into_iter().for_each(|node| cluster.kill(node));
    std::fs::remove_dir_all(&data).and_then(|()| std::fs::rename(&copy, &data)).unwrap();
    cluster.restart(6);
    eventually("the copy has a successor", || async {
        let roles = Vec::from_iter(
            cluster.status(6).await.ok_or("no answer")?.replicas.into_iter().map(|it| it.role),
        );
        if roles == ["quarantined", "learner"] { Ok(()) } else { Err(format!("{roles:?}")) }
    })
    .await;
    cluster
        .admin(6)
        .unsafe_recover(UnsafeRecoverRequest { cluster_id, lost_nodes: vec![1, 2] })
        .await
        .unwrap();
    assert_rows(&Trainer::connect(&cluster.node(6).address()).await.table("items").await, 0..1).await;
    [1, 2].into_iter().for_each(|node| cluster.restart(node));
    cluster.wait_ready().await;
    let revived = cluster.replica(6, 0).await.unwrap().replica;
    cluster.kill(6);
    cluster.restart(6);
    cluster.wait_ready().await;
    assert_eq!(cluster.replica(6, 0).await.unwrap().replica, revived);
    assert!(cluster.scrub().await.unwrap().shards[0].equal);
}

/// Retains 1 MiB of log, as if that were the default.
#[cfg(feature = "failpoints")]
fn with_short_log() -> Options {
    let environment = vec![("EVERSHARD_FAILPOINTS".into(), "log::usual_retain_bytes=fail-in@0".into())];
    Options { environment, ..options() }.arg("--log-retain-bytes", MIB)
}

#[cfg(feature = "failpoints")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_sends_a_snapshot_only_if_the_missed_log_exceeds_the_store() {
    let mut cluster = Cluster::start(with_short_log()).await;
    let table = create(&cluster, "items").await;
    write(&table, 0..24).await;
    for node in 1..=3 {
        cluster.wait_caught_up().await;
        let (index, other) = (cluster.replica(node, 0).await.unwrap().applied, node % 3 + 1);
        for node in 1..=3 {
            wait_purged(&cluster, node, index - 12).await;
        }
        cluster.node_mut(node).stop();
        write(&table, 0..8).await;
        wait_purged(&cluster, other, 0).await;
        // The next leader was a follower meanwhile.
        cluster.transfer(0, 6 - node - cluster.leader_of(0).await).await;
        cluster.restart(node);
        cluster.wait_ready().await;
        cluster.wait_caught_up().await;
        assert_eq!(metric(&cluster, node, RECEIVED).await, 0.0, "node {node}");
    }
    let index = cluster.replica(3, 0).await.unwrap().applied;
    cluster.node_mut(3).stop();
    for _ in 0..80 {
        write(&table, 0..1).await;
    }
    wait_purged(&cluster, cluster.leader_of(0).await, index + 2).await;
    cluster.restart(3);
    cluster.wait_caught_up().await;
    assert!(metric(&cluster, 3, RECEIVED).await > 0.0);
    cluster.assert_replicas_equal().await;
}

/// The servers must end before the disk goes.
async fn with_small_first_disk(options: Options, mibs: u64) -> Option<(SmallDisk, Cluster)> {
    let mut cluster = Cluster::prepare(options).await;
    let disk = SmallDisk::mount(&cluster.node(1).data(), mibs * MIB, 10_000)?;
    cluster.start_all();
    cluster.create().await;
    cluster.wait_ready().await;
    Some((disk, cluster))
}

async fn is_low(cluster: &Cluster) -> bool {
    cluster.status(1).await.unwrap().disk.unwrap().low
}

#[cfg(feature = "failpoints")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn held_log_is_released_before_the_disk_is_low() {
    let Some((disk, mut cluster)) = with_small_first_disk(with_short_log(), 160).await else { return };
    let table = create(&cluster, "items").await;
    write(&table, 0..20).await;
    cluster.wait_caught_up().await;
    let index = cluster.replica(3, 0).await.unwrap().applied;
    wait_purged(&cluster, 1, index - 12).await;
    cluster.node_mut(3).stop();
    write(&table, 0..8).await;
    wait_purged(&cluster, 1, 0).await;
    assert!(cluster.replica(1, 0).await.unwrap().purged <= index + 2);
    disk.fill(46 * MIB);
    wait_purged(&cluster, 1, index + 2).await;
    assert!(!is_low(&cluster).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_rows_frees_a_full_disk() {
    let options = Options { nodes: 1, replicas: 1, ..options() }.arg("--log-retain-bytes", 1);
    let Some((_disk, cluster)) = with_small_first_disk(options, 100).await else { return };
    let (table, mut mibs) = (create(&cluster, "items").await, 0);
    // A shorter refusal may end by itself, when the log is purged.
    while tokio::time::timeout(Duration::from_secs(4), write(&table, mibs..mibs + 1)).await.is_ok()
        || !is_low(&cluster).await
    {
        mibs += 1;
        // At full speed, a writer can fill a third of this disk between two measurements of it.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // Copying the kept rows takes more space than the mark alone leaves. The others are enough for a compaction on any disk.
    let kept = 20;
    assert!(mibs >= 35, "refused after {mibs} MiB");
    let (operator, removed) = (create(&cluster, "items").await, mibs - kept);
    operator.table.remove(&Vec::from_iter(0..removed * ROWS_PER_MIB)).await.unwrap();
    // A compaction may start in the middle of the removal. If the disk has space afterwards, the rest waits for a later one.
    eventually("the space returns", || async {
        let stored = cluster.replica(1, 0).await.unwrap().tables[0].disk_bytes / MIB;
        let pending = metric(&cluster, 1, "evershard_compaction_pending_bytes").await as u64 / MIB;
        let is_low = is_low(&cluster).await;
        if !is_low && stored < mibs - 2 && (kept..kept + 4).contains(&stored.saturating_sub(pending)) {
            Ok(())
        } else {
            Err(format!("{stored} MiB of {mibs}, of which {pending} are obsolete; the disk is low: {is_low}"))
        }
    })
    .await;
    write(&operator, 0..2).await;
    assert_rows(&operator, removed..mibs).await;
}
