//! Whether the servers kept what was on their disks.
//!
//! No fault touches the disk of a server that stays. So a replica that is found damaged has lost what it had acknowledged, though its peers fill another one in its place,
//! and all are equal again.

use super::{Checks, Promise};
use crate::cluster::{Cluster, Look};

/// On a leader: how often another replica lacked what it had acknowledged. By shard.
const FORGOTTEN: &str = "evershard_replica_forgotten_total";

/// Every replica is the one that it was in `before`, and none forgot what it had acknowledged. Who does not answer is not judged.
pub(crate) async fn check_damage(cluster: &Cluster, before: &Look, checks: &Checks) {
    for lost in cluster.look().await.lost_since(before) {
        checks.broken(Promise::Replicas, lost);
    }
    for node in cluster.nodes() {
        if let Some(times) = cluster.counter(node, FORGOTTEN).await.filter(|times| *times > 0.0) {
            let what = format!(
                "other replicas lacked what they had acknowledged to server {node}: {times} times; see its log"
            );
            checks.broken(Promise::Replicas, what);
        }
    }
}
