//! A node whose replay lasts for as long as the test wants.

use std::time::Duration;

use evershard::JobOptions;
use evershard_proto::v1::WorkerState;

use crate::support::trainer::Trainer;
use crate::support::{Cluster, Options, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_expires_leases_and_obeys_sigterm() {
    let mut cluster =
        Cluster::start(Options { nodes: 1, shards: 1, replicas: 1, ..Options::default() }).await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("items", 1).await;
    table.push(&[1], &[1.0]).await.unwrap();
    let options =
        JobOptions { workers: 1, staleness: None, lease: Duration::from_secs(1), ..JobOptions::default() };
    let worker = trainer.client.job("ml", options).await.unwrap().worker(0).await.unwrap();
    cluster.kill(1);
    drop(worker);

    let (hang, log) = (cluster.node(1).data().with_file_name("hang"), cluster.node(1).log());
    std::fs::write(&hang, "").unwrap();
    cluster.node_mut(1).start(Some(&format!("replica_start::before_replay=hang@{}", hang.display())));
    eventually("the lease expires", || async {
        let state =
            trainer.client.jobs(Some("ml")).await.map_err(|error| error.to_string())?[0].workers[0].state();
        (state == WorkerState::Dead).then_some(()).ok_or(format!("{state:?}"))
    })
    .await;

    let released = tokio::spawn(async move {
        let has_ended = || std::fs::read_to_string(&log).unwrap().contains("the node ended cleanly");
        eventually("the node stops", || async { has_ended().then_some(()).ok_or(String::new()) }).await;
        std::fs::remove_file(hang).unwrap();
    });
    assert!(cluster.node_mut(1).stop().success());
    released.await.unwrap();
    cluster.restart(1);
    assert_eq!(table.pull(&[1]).await.unwrap(), [-1.0]);
}
