//! `evershardctl job seek`: a partition has the offset of the last seek, even if an earlier request arrives after it.

use std::time::Duration;

use evershard::streams::{SourcePartition, Streams, SyncStreamRequest};
use evershard::{Client, Error, JobOptions};
use evershard_proto::key::mix64;
use tokio::time::sleep;

use crate::explore::finding::{Outcome, Stop};
use crate::explore::turn::Turn;

pub(super) const JOB: &str = "reader";
const EVENTS: u64 = 1000;
/// Time for a late request to take effect.
const LATE_WITHIN: Duration = Duration::from_millis(400);

/// Seeks twice in a new job. If it `is_delayed`, the network holds the first request back until both commands have ended.
pub(crate) async fn run(turn: &Turn<'_>, salt: u64, is_delayed: bool) -> Outcome<bool> {
    let (world, namespace) = (turn.world, turn.world.unique_name("seeking"));
    // There is one snare.
    let _seeking = world.lock("/seek").await;
    let _catalog = world.catalog.read().await;
    let (client, partition) = (world.connect_to(&namespace).await?, world.unique_name("events"));
    let listed = SourcePartition { name: partition.clone(), end: EVENTS, ..SourcePartition::default() };
    turn.until(async || report(&client, vec![listed.clone()]).await.map_err(|error| error.to_string())).await;
    turn.begin();
    let network = world.cluster.network.as_ref().filter(|_| is_delayed);
    let snare = network.map(|network| network.set_snare(&world.cluster.nodes(), partition.as_bytes()));
    let holding = snare.map(|snare| snare.release.clone().drop_guard());
    // A command that failed may take effect at any time.
    let mut allowed = Vec::new();
    let offsets = [mix64(salt) % EVENTS, mix64(!salt) % EVENTS];
    for offset in offsets {
        let words = ["--namespace", &namespace, "job", "seek", JOB, &partition, &offset.to_string()];
        loop {
            let from = world.now();
            let reply = world.ctl(&words).await?;
            if reply.is_success() {
                break;
            }
            if !world.was_disturbed(from).await {
                return Err(Stop::failed(format_args!("cannot seek: {}", reply.text())));
            }
            allowed.push(offset);
            turn.wait_for(format_args!("a seek: {}", reply.text())).await;
        }
        turn.progress();
    }
    allowed.push(offsets[1]);
    drop(holding);
    sleep(LATE_WITHIN).await;
    let found = client.jobs(Some(JOB)).await?.first().and_then(|job| Some(job.stream.first()?.offset));
    world.comparisons.update(|count| count + 1);
    if !found.is_some_and(|offset| allowed.contains(&offset)) {
        return Err(Stop::wrong("seek", format_args!("after seeks to {offsets:?}, the offset is {found:?}")));
    }
    client.remove_job(JOB).await?;
    client.close().await;
    Ok(true)
}

/// A worker joins [`JOB`], reports the partitions of its stream, and leaves. Returns how many it was given.
pub(super) async fn report(client: &Client, seen: Vec<SourcePartition>) -> Result<usize, Error> {
    let worker =
        client.job(JOB, JobOptions { staleness: None, ..JobOptions::default() }).await?.worker(0).await?;
    let request = SyncStreamRequest { clock: worker.clock(), seen, ..SyncStreamRequest::default() };
    let held = Streams::of(&worker).sync(request).await?.held.len();
    worker.leave().await?;
    Ok(held)
}
