//! A byte quota, through a node that stores none of the rows.

use evershard_proto::v1::namespace_service_client::NamespaceServiceClient;
use evershard_proto::v1::table_push_request::Operation;
use evershard_proto::v1::table_service_client::TableServiceClient;
use evershard_proto::v1::{ListNamespacesRequest, Quota, TablePushRequest};

use crate::support::trainer::Trainer;
use crate::support::{Cluster, Options, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_shards_enforces_the_byte_quota() {
    const ROWS: u64 = 10;
    let cluster = Cluster::start(Options { nodes: 2, shards: 1, replicas: 1, ..Options::default() }).await;
    let without_shards = 3 - cluster.leader_of(0).await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    trainer.integers("items", 1).await;
    let namespaces = NamespaceServiceClient::new(cluster.channel(without_shards));
    let quota = Quota { namespace: "default".into(), bytes: 2 * ROWS * 4 + 1, ..Quota::default() };
    namespaces.clone().set_quota(quota).await.unwrap();

    let mut tables = TableServiceClient::new(cluster.channel(without_shards));
    let mut refusals = Vec::new();
    for first in (0..4).map(|push| push * ROWS) {
        let push = TablePushRequest {
            table: "items".into(),
            ids: (first..first + ROWS).collect(),
            values: vec![1.0; ROWS as usize],
            operation: Operation::Assign.into(),
            ..TablePushRequest::default()
        };
        refusals.push(tables.push(push).await.is_err_and(|status| status.message().contains("quota")));
        // A figure is reused for a moment.
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    assert_eq!(refusals, [false, false, false, true]);
    eventually("the node lists the bytes that the other one stores", || async {
        let listed = namespaces.clone().list_namespaces(ListNamespacesRequest {}).await.unwrap();
        let bytes = listed.into_inner().namespaces[0].bytes;
        if bytes == 3 * ROWS * 4 { Ok(()) } else { Err(format!("{bytes} bytes")) }
    })
    .await;
}
