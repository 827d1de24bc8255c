//! A follower that was away until the others had forgotten what it lacks: it can only be sent a raft snapshot.
//!
//! The servers keep little log for that ([`LOG_KEPT`]), and rows that nobody needs are assigned until what the follower lacks is gone. Whether
//! it was sent a snapshot, its own metrics tell.
//!
//! Not here: ending and starting it (`strike`).

use std::time::Duration;

use evershard::{Client, Error, definition};
use evershard_proto::key::key_of;
use evershard_proto::v1::ShardDescription;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Cluster;

/// Flags of servers, and their values in bytes: the log that is kept for a follower that lags, and what is kept beyond it behind a snapshot that
/// is being sent or was a moment ago. Enough for the other faults, so that these cause no snapshots as a rule; and a receiver can keep up.
pub(crate) const LOG_KEPT: [(&str, u64); 2] =
    [("--log-retain-bytes", 256 << 10), ("--log-hold-bytes", 4 << 20)];

/// As long as it takes to assign that much, and for the flush that lets it go.
const FORGOTTEN_WITHIN: Duration = Duration::from_secs(30);
const SNAPSHOT_WITHIN: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(100);
/// Of the table that nobody needs: 256 KiB a message.
const TABLE: &str = "ballast";
const DIM: usize = 64;
const ROWS: usize = 1024;
const INSTALLED: &str = "evershard_snapshots_total{outcome=\"received\"}";

/// Waits until the leader of a shard has nothing more of what a follower lacks that is away. Gives up in the end: then time alone must do it.
pub(crate) async fn await_forgotten(cluster: &Cluster, client: &Client, shard: u32) {
    // An error is as good as time that is over: what became of the follower is asked later.
    let _ = timeout(FORGOTTEN_WITHIN, fill_log(cluster, client, shard)).await;
}

async fn fill_log(cluster: &Cluster, client: &Client, shard: u32) -> Result<(), Error> {
    let table = client.create_table(definition::sparse(TABLE, DIM as u32, None)).await?;
    let shards = client.routing().await?.shards;
    let place = shards.iter().find(|description| description.shard == shard);
    let ids = place.map(|place| ids_in(place, table.number())).unwrap_or_default();
    // The leader has all that the follower has, and a little more by now.
    let mut had: Option<u64> = None;
    loop {
        match (cluster.look().await.log(shard), had) {
            (Some((purged, _)), Some(had)) if purged > had => return Ok(()),
            (Some((_, last)), None) => had = Some(last),
            _ => {}
        }
        table.assign(&ids, &vec![1.0; ids.len() * DIM]).await?;
        sleep(POLL).await;
    }
}

/// Some ids whose rows a shard has.
fn ids_in(shard: &ShardDescription, table: u32) -> Vec<u64> {
    let keys = shard.range_start..=shard.range_end;
    (0..u64::MAX).filter(|id| keys.contains(&key_of(table, *id))).take(ROWS).collect()
}

/// Whether a server that was just started is sent a raft snapshot, and takes it.
pub(crate) async fn installs_a_snapshot(cluster: &Cluster, node: u64) -> bool {
    let deadline = Instant::now() + SNAPSHOT_WITHIN;
    while Instant::now() < deadline {
        if cluster.counter(node, INSTALLED).await.is_some_and(|snapshots| snapshots > 0.0) {
            return true;
        }
        sleep(POLL).await;
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rows_are_those_of_the_shard() {
        let shard = ShardDescription { range_start: 1 << 63, range_end: u64::MAX, ..Default::default() };
        let ids = ids_in(&shard, 3);
        assert_eq!(ids.len(), ROWS);
        assert!(ids.iter().all(|id| key_of(3, *id) >= 1 << 63));
        assert!(ids.array_windows().all(|[first, next]| first < next), "none twice");
    }
}
