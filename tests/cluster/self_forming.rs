//! With `--bootstrap-shards` a cluster forms by itself, exactly once.

use evershard::{Client, ClientOptions, definition};

use crate::support::secured::all_ready;
use crate::support::{Cluster, Options, eventually};

async fn waits(cluster: &Cluster, node: u64, reason: &str) {
    let node = cluster.node(node);
    eventually(reason, || async { node.log_contains(reason).then_some(()).ok_or_else(|| node.log_tail()) })
        .await;
}

#[tokio::test]
async fn a_first_node_with_an_empty_disk_joins_instead_of_forming_another() {
    let options = Options::default().quick_elections().arg("--bootstrap-shards", 4);
    let mut cluster = Cluster::prepare(options).await;
    cluster.restart(1);
    cluster.restart(2);
    waits(&cluster, 1, &format!("waiting for {}", cluster.node(3).address())).await;
    cluster.restart(3);
    all_ready(&cluster).await;
    let client = Client::connect(&cluster.endpoints(), ClientOptions::default()).await.unwrap();
    let table = client.create_table(definition::sparse("items", 1, definition::sgd(1.0))).await.unwrap();
    table.push(&[7], &[2.0]).await.unwrap();
    let formed = client.routing().await.unwrap();
    assert_eq!((formed.nodes.len(), formed.shards.len()), (3, 4));
    cluster.wait_caught_up().await;

    cluster.kill_all();
    std::fs::remove_dir_all(cluster.node(1).data()).unwrap();
    std::fs::remove_file(cluster.node(1).log()).unwrap();
    cluster.restart(1);
    waits(&cluster, 1, "not forming a cluster now").await;
    cluster.restart(2);
    cluster.restart(3);
    all_ready(&cluster).await;
    for id in cluster.ids() {
        assert_eq!(cluster.status(id).await.unwrap().cluster_id, formed.cluster_id);
        assert!(!cluster.node(id).log_contains("formed the cluster"));
    }
    assert_eq!(table.pull_vec(&[7]).await.unwrap(), [-2.0]);
}
