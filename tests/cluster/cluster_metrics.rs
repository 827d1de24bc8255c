//! The metrics of elections, redundancy and jobs, and the dashboard's data.

use evershard::{Client, ClientOptions, JobOptions, definition};
use evershard_proto::v1::PullRequest;
use evershard_proto::v1::parameter_service_client::ParameterServiceClient;
use serde_json::{Value, json};

use crate::support::{Cluster, Options, eventually};

/// Over the running nodes. `None` if none has the series.
async fn sum(cluster: &Cluster, name: &str) -> Option<f64> {
    let mut text = String::new();
    for id in cluster.ids() {
        text += &cluster.node(id).http("/metrics").await;
    }
    evershard::metrics::counter(&text, name)
}

async fn becomes(cluster: &Cluster, name: &str, expected: Option<f64>) {
    eventually(name, || async {
        let found = sum(cluster, name).await;
        if found == expected { Ok(()) } else { Err(format!("{found:?}, not {expected:?}")) }
    })
    .await;
}

#[tokio::test]
async fn a_kill_shows_in_the_metrics_and_the_dashboard() {
    let mut cluster = Cluster::start(Options::default()).await;
    let client = Client::connect(&cluster.endpoints(), ClientOptions::default()).await.unwrap();
    let table = client.create_table(definition::sparse("items", 2, definition::sgd(1.0))).await.unwrap();
    table.push(&[1, 2, 3], &[1.0; 6]).await.unwrap();
    let job = client.job("run", JobOptions { workers: 2, ..JobOptions::default() }).await.unwrap();
    let _worker = job.worker(0).await.unwrap();
    assert!(sum(&cluster, "evershard_log_fsync_seconds_count").await > Some(0.0));
    becomes(&cluster, "evershard_under_replicated_shards", Some(0.0)).await;
    becomes(&cluster, r#"evershard_job_workers{training_job="run",state="live"}"#, Some(1.0)).await;

    let routing = client.routing().await.unwrap();
    let victim = routing.meta_leader_node;
    let led = 1 + routing.shards.iter().filter(|shard| shard.leader_node == victim).count();
    cluster.kill(victim);
    becomes(&cluster, r#"evershard_elections_total{cause="failover"}"#, Some(led as f64)).await;
    becomes(&cluster, "evershard_under_replicated_shards", Some(2.0 * 4.0)).await;
    becomes(&cluster, "evershard_leaderless_shards", Some(0.0)).await;
    becomes(&cluster, r#"evershard_job_workers{training_job="run",state="absent"}"#, Some(1.0)).await;

    let page = cluster.node(victim % 3 + 1).http("/api/cluster").await;
    let shown: Value = serde_json::from_str(page.split_once("\r\n\r\n").unwrap().1).unwrap();
    let all = |key: &str| shown[key].as_array().unwrap().iter();
    assert!(all("nodes").all(|node| node["up"] == (node["id"] != victim)), "{shown}");
    assert!(
        all("shards").all(|shard| shard["leader"].as_u64().is_some_and(|leader| leader != victim)),
        "{shown}"
    );
    assert_eq!(all("elections").filter(|won| won["failover"] == true && won["from"] == victim).count(), led);
    assert_eq!((&shown["tables"][0]["rows"], &shown["jobs"][0]["name"]), (&json!(3), &json!("run")));

    let mut node = ParameterServiceClient::new(cluster.channel(victim % 3 + 1));
    node.pull(PullRequest { group: u64::MAX, keys: vec![0; 80].into(), ..Default::default() })
        .await
        .unwrap_err();
    assert_eq!(sum(&cluster, "evershard_pull_rows_total").await, Some(0.0), "a refused pull reads no rows");

    client.remove_job("run").await.unwrap();
    becomes(&cluster, "evershard_job_step", None).await;
}
