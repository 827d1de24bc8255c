//! What is in the table: the sums of what was acknowledged, the same on every replica.

use std::collections::BTreeMap;
use std::time::Duration;

use evershard::{Client, Error};
use evershard_proto::v1::ShardDigests;
use tokio::time::{Instant, sleep};

use super::{Checks, Promise};
use crate::workload::Ledger;

/// A replica that was just started gives no digest yet.
const DIGESTS_WITHIN: Duration = Duration::from_mins(1);
const PAUSE: Duration = Duration::from_millis(250);

/// Every row is exactly what was acknowledged. To be asked when nobody pushes any more.
pub(crate) async fn check_sums(client: &Client, table: &str, ledger: &Ledger, checks: &Checks) {
    let ids = ledger.ids();
    let pulled = async { client.table(table).await?.pull_vec(&ids).await };
    match pulled.await {
        Ok(rows) => {
            checks.compared_rows(
                ids.len().saturating_sub(ledger.doubtful()),
                ledger.wrong(&ids, &rows).count(),
            );
            match ledger.first_wrong(&ids, &rows) {
                Some(wrong) => checks.broken(Promise::Sums, wrong),
                None if ledger.pushes == 0 => {
                    checks.unknown(Promise::Sums, "no push was acknowledged".to_owned());
                }
                None => checks.held(Promise::Sums),
            }
        }
        Err(error) => checks.unknown(Promise::Sums, format!("the table cannot be read: {error}")),
    }
    match ledger.doubtful() {
        0 => {}
        rows => checks.unknown(Promise::Sums, format!("the expected values of {rows} rows are unknown")),
    }
}

/// All replicas of all shards have the same digest at the same index.
pub(crate) async fn check_replicas(client: &Client, checks: &Checks) {
    let deadline = Instant::now() + DIGESTS_WITHIN;
    loop {
        match compare(client).await {
            Ok(shards) => {
                let replicas = shards.iter().map(|shard| shard.digests.len()).sum();
                checks.compared_replicas(replicas, shards.iter().map(different).sum());
                return match shards.iter().find(|shard| different(shard) > 0) {
                    Some(ShardDigests { shard, digests, .. }) => checks
                        .broken(Promise::Replicas, format!("replicas of shard {shard} differ: {digests:?}")),
                    None => checks.held(Promise::Replicas),
                };
            }
            Err(missing) if Instant::now() >= deadline => {
                return checks.unknown(Promise::Replicas, format!("not all could be compared: {missing}"));
            }
            Err(_) => sleep(PAUSE).await,
        }
    }
}

/// The digests of all shards; fails when one is missing, unless others differ already.
async fn compare(client: &Client) -> Result<Vec<ShardDigests>, String> {
    let shards = client.admin().scrub().await.map_err(|error: Error| error.to_string())?.shards;
    if shards.iter().any(|shard| different(shard) > 0) {
        return Ok(shards);
    }
    match shards.iter().find(|shard| !shard.equal) {
        Some(shard) => Err(format!("shard {}: {}", shard.shard, shard.problem)),
        None if shards.is_empty() => Err("no shard was scrubbed".to_owned()),
        None => Ok(shards),
    }
}

/// Replicas that disagree with most of their shard. A problem that says otherwise (digests of different indexes, for one) makes them
/// incomparable.
fn different(shard: &ShardDigests) -> usize {
    if !shard.problem.is_empty() {
        return 0;
    }
    let mut alike: BTreeMap<&str, usize> = BTreeMap::new();
    for digest in &shard.digests {
        *alike.entry(&digest.digest).or_default() += 1;
    }
    shard.digests.len() - alike.values().max().copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::ReplicaDigest;

    use super::*;

    #[test]
    fn only_digests_that_can_be_compared_differ() {
        let digest = |node, digest: &str| ReplicaDigest { node, digest: digest.into() };
        let mut shard = ShardDigests { digests: vec![digest(1, "a"), digest(2, "a")], ..Default::default() };
        assert_eq!(different(&shard), 0);
        shard.digests.push(digest(3, "b"));
        assert_eq!(different(&shard), 1);
        shard.problem = "digests are of different indexes".into();
        assert_eq!(different(&shard), 0);
    }
}
