//! A disk says that it has synced and has not, and its server loses its power under pushing clients: all of its files are as they were a while
//! ago, and it has forgotten what it acknowledged since. Such a disk is played by a copy of the data directory, made while the process stood still.
//!
//! The liar comes back to two others that lead every group: only then is anything promised (`raft/tests/simulation/lying_disk.rs` says why).
//!
//! Not here: what is written and not synced, on disks that tell the truth (`power_cut`).

use std::process::Command;

use crate::support::audited::Audited;
use crate::support::metrics::metric;
use crate::support::pusher::Load;
use crate::support::{Cluster, Options, eventually};

const LIAR: u64 = 3;
const OTHER: u64 = 1;

/// The liar acknowledges pushes, of `leader` or as the leader, forgets them, and is back.
async fn forget(leader: u64) -> Audited {
    // Small files: the copy is made before others take over from a leader that stands still.
    let options = Options { shards: 2, ..Options::default() }
        .arg("--log-segment-bytes", 1 << 20)
        .arg("--flush-interval-ms", 200);
    let mut run = Audited::over(Cluster::start(options).await, Load::small("audit", 8)).await;
    run.lead(leader).await;

    let data = run.cluster.node(LIAR).data();
    let kept = data.with_extension("kept");
    run.cluster.node(LIAR).freeze();
    wait_still(run.cluster.node(LIAR).pid()).await;
    let copied = Command::new("cp").arg("-a").arg(&data).arg(&kept).status().unwrap();
    assert!(copied.success(), "{copied}");
    run.cluster.node(LIAR).thaw();

    // From here on nothing reaches its disk, whatever it says.
    run.lead(leader).await;
    run.goes_on(40).await;
    run.cluster.wait_caught_up().await;
    run.cluster.kill(LIAR);
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&kept, &data).unwrap();
    for shard in run.cluster.shards() {
        run.cluster.leader_of(shard).await;
    }
    eventually("another node leads the meta group", || async {
        match run.cluster.routing(OTHER).await.map(|routing| routing.meta_leader_node) {
            Some(node) if ![0, LIAR].contains(&node) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    run.cluster.restart(LIAR);
    run.recovers().await;
    run
}

/// Waits until every thread has stopped: some were in the middle of a write when the signal came, and end it first.
async fn wait_still(pid: i32) {
    eventually("every thread stands still", || async {
        for thread in std::fs::read_dir(format!("/proc/{pid}/task")).unwrap() {
            let status = std::fs::read_to_string(thread.unwrap().path().join("status"));
            let status = status.map_err(|error| error.to_string())?;
            if !status.contains("State:\tT") {
                return Err(status);
            }
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_disk_lied_gets_back_what_it_forgot() {
    forget(LIAR).await.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_whose_disk_lied_gets_back_what_it_forgot_and_is_told_of() {
    let run = forget(OTHER).await;
    eventually("its leader counts it", || async {
        let told = metric(&run.cluster, OTHER, "evershard_replica_forgotten_total").await;
        if told > 0.0 { Ok(()) } else { Err("nobody noticed".to_owned()) }
    })
    .await;
    let (cluster, _) = run.finish().await;
    let liar = cluster.node(LIAR);
    assert!(liar.log_contains("its disk was rolled back"), "{}", liar.log_tail());
}
