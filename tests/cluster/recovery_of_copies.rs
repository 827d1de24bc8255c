//! Unsafe recovery on a node whose copy of a split or a restore is incomplete: it uses the complete copy that the node
//! still has, or says that there is none.

use evershard_proto::v1::change_placement_request::Change;
use evershard_proto::v1::{RestoreCheckpointRequest, UnsafeRecoverRequest};
use tempfile::TempDir;

use crate::support::checkpoint::{Place, restore};
use crate::support::gate::{Gate, without_snapshots};
use crate::support::placement::{ask, change, ctl_ok, settled};
use crate::support::trainer::Trainer;
use crate::support::{Cluster, Options, eventually};

const DIM: usize = 256;
const ROWS: usize = 2000;

fn ids() -> Vec<u64> {
    Vec::from_iter(0..ROWS as u64)
}

/// Every node has all rows. Snapshots never finish.
async fn start(gates: &[&Gate]) -> (Cluster, TempDir) {
    let (options, held) =
        without_snapshots(Options { shards: 1, ..Options::default() }.quick_elections(), gates);
    let cluster = Cluster::start(options).await;
    let table = Trainer::connect(&cluster.endpoints()).await.integers("t", DIM).await;
    table.set(&ids(), &vec![1.0; ROWS * DIM]).await.unwrap();
    cluster.wait_caught_up().await;
    (cluster, held)
}

/// Starts node 1 once it can only catch up by snapshots, and waits until it runs every shard.
async fn returns_late(cluster: &mut Cluster, shards: usize) {
    let groups = settled(cluster, "the copy", |routing| routing.shards.len() == shards).await.shards;
    let runs = async |cluster: &Cluster, node, needs_purge: bool| {
        let status = cluster.status(node).await.ok_or("no answer")?;
        let mut running =
            status.replicas.iter().filter(|r| r.role != "starting" && (r.purged > 0 || !needs_purge));
        let is_running =
            groups.iter().all(|shard| running.clone().any(|replica| replica.group == shard.group));
        if is_running { Ok(()) } else { Err(format!("{:?}", running.next())) }
    };
    for node in [2, 3] {
        eventually("the new logs are purged", || runs(cluster, node, true)).await;
    }
    cluster.restart(1);
    eventually("node 1 has the new groups", || runs(cluster, 1, false)).await;
}

pub(crate) async fn recover(cluster: &mut Cluster) -> Result<(), tonic::Status> {
    let cluster_id = cluster.routing(1).await.unwrap().cluster_id;
    cluster.kill(2);
    cluster.kill(3);
    let request = UnsafeRecoverRequest { cluster_id, lost_nodes: vec![2, 3] };
    eventually("an answer", || async {
        match cluster.admin(1).unsafe_recover(request.clone()).await {
            Err(status) if status.code() == tonic::Code::Unavailable => Err(status.to_string()),
            answer => Ok(answer.map(drop)),
        }
    })
    .await
}

async fn assert_serves_all_rows(cluster: &Cluster) {
    let table = Trainer::connect(&cluster.node(1).address()).await.table("t").await;
    table.push(&ids(), &vec![-1.0; ROWS * DIM]).await.unwrap();
    assert!(table.pull(&ids()).await.unwrap() == vec![2.0; ROWS * DIM], "rows were lost");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_missed_two_splits_recovers_every_row() {
    let (mut cluster, _held) = start(&[]).await;
    cluster.kill(1);
    for _ in 0..2 {
        ctl_ok(&cluster, "shard split 0").await;
    }
    returns_late(&mut cluster, 3).await;
    cluster.kill(1);
    cluster.restart(1);
    cluster.leader_of(0).await;
    eventually("node 1 answers", || async { cluster.routing(1).await.ok_or("not yet".to_owned()) }).await;
    recover(&mut cluster).await.unwrap();
    assert_serves_all_rows(&cluster).await;
    eventually("the parent is deleted", || async {
        let replicas = cluster.status(1).await.ok_or("no answer")?.replicas;
        if replicas.len() == 4 { Ok(()) } else { Err(format!("{replicas:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_cancels_a_split_and_thaws_its_shard() {
    let home = tempfile::tempdir().unwrap();
    let gate = Gate::new(home.path(), "split::before_finish");
    let (mut cluster, _held) = start(&[&gate]).await;
    cluster.transfer(0, 2).await;
    gate.close();
    change(&cluster, Change::Split(cluster.first_group().await)).await;
    gate.reached().await;
    recover(&mut cluster).await.unwrap();
    gate.open();
    assert_serves_all_rows(&cluster).await;
    assert_eq!(ask(&cluster, None).await.unwrap().splits, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_missed_a_restore_names_its_incomplete_shards_and_takes_another_restore() {
    let ((mut cluster, _held), place) = (start(&[]).await, Place::new());
    place.create(&cluster, 1, "c").await.unwrap();
    cluster.kill(1);
    let request = RestoreCheckpointRequest { url: place.url.clone(), name: "c".into(), ..Default::default() };
    eventually("the restore", || async {
        let request = RestoreCheckpointRequest { shards: 2, ..request.clone() };
        restore(&cluster, 2, request).await.map_err(|status| status.to_string())
    })
    .await;
    returns_late(&mut cluster, 2).await;
    let refusal = recover(&mut cluster).await.unwrap_err();
    assert!(refusal.message().contains("but not shards [0, 1]"), "{refusal}");
    eventually("the forced restore", || async {
        let request = RestoreCheckpointRequest { replicas: 1, force: true, ..request.clone() };
        restore(&cluster, 1, request).await.map_err(|status| status.to_string())
    })
    .await;
    assert_serves_all_rows(&cluster).await;
}
