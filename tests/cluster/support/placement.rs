//! Changes and observes a cluster's placement as an operator does.

use std::collections::BTreeMap;
use std::process::Stdio;

use evershard_proto::v1::MoveReason::Balance;
use evershard_proto::v1::change_placement_request::Change;
use evershard_proto::v1::cluster_service_client::ClusterServiceClient;
use evershard_proto::v1::{ChangePlacementRequest, GetPlacementRequest, Placement, Routing};
use serde_json::Value;
use tokio::process::Command;
use tokio::time::timeout;

use super::binaries::ctl_binary;
use super::{Cluster, PATIENCE, eventually};

/// What `evershardctl --output json` answered.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) code: i32,
    pub(crate) json: Value,
    pub(crate) stderr: String,
}

pub(crate) async fn ctl(cluster: &Cluster, words: &str) -> Answer {
    let mut command = Command::new(ctl_binary());
    command.args(["--endpoints", &cluster.endpoints(), "--output", "json"]).args(words.split(' '));
    let output = timeout(2 * PATIENCE, command.stdin(Stdio::null()).kill_on_drop(true).output()).await;
    let output = output.unwrap_or_else(|_| panic!("`{words}` did not end")).unwrap();
    Answer {
        code: output.status.code().unwrap(),
        json: serde_json::from_slice(&output.stdout).unwrap_or_default(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

pub(crate) async fn ctl_ok(cluster: &Cluster, words: &str) -> Value {
    let answer = ctl(cluster, words).await;
    assert!(answer.code == 0 && answer.json.is_object(), "`{words}`: {answer:?}");
    answer.json
}

/// Asks the meta leader, after sending it `change`.
pub(crate) async fn ask(cluster: &Cluster, change: Option<Change>) -> Result<Placement, String> {
    let mut problems = Vec::new();
    for id in cluster.ids().into_iter().filter(|id| cluster.node(*id).can_answer()) {
        let mut client = ClusterServiceClient::new(cluster.channel(id));
        let answer = match change {
            Some(_) => client.change_placement(ChangePlacementRequest { change }).await,
            None => client.get_placement(GetPlacementRequest {}).await,
        };
        match answer {
            Ok(placement) => return Ok(placement.into_inner()),
            Err(status) => problems.push(format!("node {id}: {}", status.message())),
        }
    }
    Err(problems.join("; "))
}

pub(crate) async fn change(cluster: &Cluster, change: Change) {
    eventually("the change is recorded", || ask(cluster, Some(change))).await;
}

/// Waits until nothing runs, nothing but balancing that is off is planned, and `fits` holds.
pub(crate) async fn settled(cluster: &Cluster, what: &str, fits: impl Fn(&Routing) -> bool) -> Routing {
    eventually(what, || async {
        let now = ask(cluster, None).await?;
        let is_due = now.planned.iter().any(|next| !now.balance_paused || next.reason() != Balance);
        let is_idle = now.running.is_empty() && now.splits.is_empty() && !is_due;
        now.routing.clone().filter(|routing| is_idle && fits(routing)).ok_or_else(|| format!("{now:?}"))
    })
    .await
}

/// Shard replicas by node.
pub(crate) fn loads(routing: &Routing) -> BTreeMap<u64, usize> {
    let mut loads: BTreeMap<u64, usize> = routing.nodes.iter().map(|node| (node.id, 0)).collect();
    for replica in routing.shards.iter().flat_map(|shard| &shard.replicas) {
        *loads.entry(replica.node).or_default() += 1;
    }
    loads
}

pub(crate) fn is_even(counts: impl Iterator<Item = usize>) -> bool {
    let counts: Vec<usize> = counts.collect();
    counts.iter().all(|count| counts.iter().all(|other| count.abs_diff(*other) <= 1))
}

/// Waits until a node has deleted all its replicas.
pub(crate) async fn emptied(cluster: &Cluster, node: u64) {
    eventually("the node drops its replicas", || async {
        let status = cluster.status(node).await.ok_or("no answer")?;
        if status.replicas.is_empty() { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
}
