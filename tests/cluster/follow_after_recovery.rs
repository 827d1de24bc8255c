//! An unsafe recovery may lose rows of a follower's copy, so the follower rewrites it.

use evershard::{Client, ClientOptions, Credentials, JobOptions};

use crate::recovery_of_copies::recover;
use crate::support::checkpoint::Place;
use crate::support::placement::ctl_ok;
use crate::support::trainer::Trainer;
use crate::support::{Cluster, Options, PATIENCE};

const IDS: [u64; 3] = [1, 2, 3];
const VALUES: [f32; 3] = [10.0, 20.0, 30.0];

async fn connect_to_copy(cluster: &Cluster) -> Client {
    let options = ClientOptions { deadline: PATIENCE, ..ClientOptions::default() };
    Client::connect_in(&cluster.node(1).address(), "copy", options, Credentials::default()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_is_rewritten_after_an_unsafe_recovery() {
    let mut cluster = Cluster::start(Options { shards: 1, ..Options::default() }.quick_elections()).await;
    let (source, place) = (Trainer::connect(&cluster.endpoints()).await, Place::new());
    source.integers("t", 1).await.set(&IDS, &VALUES).await.unwrap();
    source.client.checkpoint(&place.url, "first", Default::default()).await.unwrap();
    let follow =
        format!("--namespace copy checkpoint follow --from {} --from-namespace default --once", place.url);
    assert_eq!(ctl_ok(&cluster, &follow).await["rows"], 3);

    // Stands for an update that the survivor's shard missed, although its meta state has the follower's cursor.
    let client = connect_to_copy(&cluster).await;
    let options = JobOptions { staleness: None, ..JobOptions::default() };
    let follower = client.job("evershard.follow", options).await.unwrap().worker(0).await.unwrap();
    client.table("t").await.unwrap().assign(&[2], &[0.0]).await.unwrap();
    follower.leave().await.unwrap();
    assert_eq!(ctl_ok(&cluster, &follow).await["rows"], 0, "without a recovery, the cursor is trusted");
    cluster.wait_caught_up().await;
    recover(&mut cluster).await.unwrap();

    let copy = connect_to_copy(&cluster).await.table("t").await.unwrap();
    assert_eq!(copy.pull_vec(&IDS).await.unwrap(), [10.0, 0.0, 30.0]);
    ctl_ok(&cluster, &follow).await;
    assert_eq!(copy.pull_vec(&IDS).await.unwrap(), VALUES, "the copy kept a stale row");
}
