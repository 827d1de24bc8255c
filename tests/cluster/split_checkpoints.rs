//! Checkpoints, restores and point-in-time replay across shard splits.

use std::collections::BTreeMap;
use std::time::Duration;

use evershard::{Client, ClientOptions, Credentials};
use evershard_checkpoint::archive::{GroupArchive, trim};
use evershard_proto::v1::change_placement_request::Change;
use evershard_proto::v1::cluster_service_client::ClusterServiceClient;
use evershard_proto::v1::replay_checkpoint_request::To;
use evershard_proto::v1::{
    ChangePlacementRequest, ReplayCheckpointRequest, ReplayToIndexes, ReplayToStep, RestoreCheckpointRequest,
    ShardIndex,
};

use crate::restore::{assert_no_leftovers, request, restored, tables_now, train_both};
use crate::support::checkpoint::{Place, replay};
use crate::support::trainer::Trainer;
use crate::support::{Cluster, Options, eventually};

/// Rows and digest by table.
type Tables = BTreeMap<String, (u64, String)>;

/// Splits a shard, and waits until every node knows.
async fn split(cluster: &Cluster, shard: u32) {
    let routing = cluster.routing(1).await.unwrap();
    let group = routing.shards.iter().find(|known| known.shard == shard).unwrap().group;
    eventually("the split is accepted", || async {
        let mut refusals = Vec::new();
        for node in cluster.ids() {
            let request = ChangePlacementRequest { change: Some(Change::Split(group)) };
            match ClusterServiceClient::new(cluster.channel(node)).change_placement(request).await {
                Ok(_) => return Ok(()),
                Err(status) => refusals.push(status.message().to_owned()),
            }
        }
        Err(refusals.join("; "))
    })
    .await;
    for node in cluster.ids() {
        eventually("the split is done", || async {
            let routing = cluster.routing(node).await.ok_or("no routing")?;
            if routing.split_groups.contains(&group) { Ok(()) } else { Err(format!("{routing:?}")) }
        })
        .await;
    }
}

async fn train(cluster: &Cluster, until: u64) {
    train_both(&Trainer::connect(&cluster.endpoints()).await, until).await;
}

/// The current time, clear of the entries before and after it.
async fn quiet_moment() -> To {
    tokio::time::sleep(Duration::from_millis(50)).await;
    let now = std::time::UNIX_EPOCH.elapsed().unwrap();
    tokio::time::sleep(Duration::from_millis(50)).await;
    To::TimeMs(now.as_millis().try_into().unwrap())
}

fn step(steps: u64) -> To {
    To::Step(ReplayToStep { job: "ml".into(), steps })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkpoints_and_replays_are_exact_across_splits() {
    let place = Place::new();
    let options = Options { shards: 2, ..Options::default() };
    let mut cluster =
        Cluster::start(options.arg("--archive", &place.url).arg("--archive-interval-ms", 500)).await;
    let cluster_id = cluster.routing(1).await.unwrap().cluster_id;
    let meta = GroupArchive::new(&place.target, &cluster_id, 0);
    eventually("the archive has begun", || async {
        meta.list(0, None).await.unwrap().first().map(drop).ok_or_else(String::new)
    })
    .await;
    let ids: Vec<u64> = (0..2000).collect();
    let plain = async |cluster: &Cluster, removed: &[u64]| {
        let trainer = Trainer::connect(&cluster.endpoints()).await;
        let table = trainer.integers("plain", 1).await;
        table.push(&ids[..1000 + removed.len()], &vec![-1.0; 1000 + removed.len()]).await.unwrap();
        table.table.remove(removed).await.unwrap();
    };

    plain(&cluster, &ids[..1000]).await;
    train(&cluster, 4).await;
    place.create(&cluster, 1, "first").await.unwrap();
    plain(&cluster, &ids[1900..]).await;
    train(&cluster, 8).await;
    let unsplit = tables_now(&cluster, &place, "unsplit").await;

    // The halves are cut before their archive has begun.
    split(&cluster, 0).await;
    let idle = quiet_moment().await;
    assert_eq!(tables_now(&cluster, &place, "idle").await, unsplit);
    let shards = place.content("idle").await.shards;
    let chains: Vec<_> = shards.iter().map(|shard| (shard.shard, shard.links.len())).collect();
    assert_eq!(chains[..2], [(0, 1), (2, 1)], "a half starts with a base");

    // Removes rows that the split copied.
    plain(&cluster, &ids[1800..1850]).await;
    train(&cluster, 12).await;
    let between = quiet_moment().await;
    let once = tables_now(&cluster, &place, "once").await;
    assert!(place.content("once").await.shards[..2].iter().all(|shard| shard.links.len() == 2));

    // Checkpoints run while a half is split.
    let is_split = std::cell::Cell::new(false);
    let splitting = async {
        split(&cluster, 2).await;
        is_split.set(true);
    };
    let checkpoints = async {
        for number in (0..).take_while(|_| !is_split.get()) {
            assert_eq!(tables_now(&cluster, &place, &format!("racing-{number}")).await, once);
        }
    };
    tokio::join!(splitting, checkpoints);
    plain(&cluster, &ids[1700..1720]).await;
    train(&cluster, 16).await;
    let end = quiet_moment().await;
    let twice = tables_now(&cluster, &place, "twice").await;
    assert_no_leftovers(&cluster).await;
    trim(&place.target, None, false).await.unwrap();

    let to = |from: &str, name: &str, to: To| ReplayCheckpointRequest {
        url: place.url.clone(),
        name: from.into(),
        as_name: name.into(),
        to: Some(to),
        ..Default::default()
    };
    let expect =
        async |cluster: &Cluster, request: ReplayCheckpointRequest, shards: &[u32], expected: &Tables| {
            let done = replay(cluster, 2, request).await.unwrap();
            assert!(done.jobs.iter().all(|job| job.exact), "{done:?}");
            let content = place.content(&done.name).await;
            let numbers: Vec<u32> = content.shards.iter().map(|shard| shard.shard).collect();
            let tables = content.tables.into_iter().map(|table| (table.name, (table.rows, table.digest)));
            let tables: Tables = tables.collect();
            assert_eq!((&numbers[..], &tables), (shards, expected), "{}", done.name);
        };
    expect(&cluster, to("first", "step-8", step(8)), &[0, 1], &unsplit).await;
    expect(&cluster, to("first", "time-idle", idle), &[0, 2, 1], &unsplit).await;
    expect(&cluster, to("first", "step-12", step(12)), &[0, 2, 1], &once).await;
    expect(&cluster, to("first", "time-12", between), &[0, 2, 1], &once).await;
    expect(&cluster, to("first", "step-16", step(16)), &[0, 2, 3, 1], &twice).await;
    expect(&cluster, to("time-idle", "time-16", end.clone()), &[0, 2, 3, 1], &twice).await;
    let index = To::Indexes(ReplayToIndexes { shards: vec![ShardIndex { shard: 0, index: 1 << 40 }] });
    let error = replay(&cluster, 1, to("first", "index", index)).await.unwrap_err();
    assert!(error.message().contains("shard 0 was split at entry"), "{error}");

    // One table onto uneven shards, then everything from deltas of halves.
    let table = RestoreCheckpointRequest { tables: vec!["plain".into()], ..request(&place, "once") };
    restored(&mut cluster, 1, table).await;
    place.create(&cluster, 1, "one-table").await.unwrap();
    assert_eq!(place.rows("one-table", "plain").await, place.rows("once", "plain").await);
    restored(&mut cluster, 1, request(&place, "once")).await;
    assert_eq!(tables_now(&cluster, &place, "restored").await, once);

    // The restore has removed the splits from the cluster's state. The archive still has them.
    expect(&cluster, to("first", "undone", end), &[0, 2, 3, 1], &twice).await;
    restored(&mut cluster, 1, request(&place, "undone")).await;
    assert_eq!(tables_now(&cluster, &place, "redone").await, twice);
}

/// The checkpoint hides that table's name, and the entry that completes the split has it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_crosses_a_split_beside_a_table_of_another_namespace() {
    let place = Place::new();
    let options = Options { shards: 1, ..Options::default() };
    let cluster =
        Cluster::start(options.arg("--archive", &place.url).arg("--archive-interval-ms", 500)).await;
    let cluster_id = cluster.routing(1).await.unwrap().cluster_id;
    let meta = GroupArchive::new(&place.target, &cluster_id, 0);
    eventually("the archive has begun", || async {
        meta.list(0, None).await.unwrap().first().map(drop).ok_or_else(String::new)
    })
    .await;
    let endpoints = cluster.endpoints();
    let other = Client::connect_in(&endpoints, "ads", ClientOptions::default(), Credentials::default());
    Trainer { client: other.await.unwrap() }.integers("private", 1).await;

    train(&cluster, 2).await;
    place.create(&cluster, 1, "first").await.unwrap();
    split(&cluster, 0).await;
    train(&cluster, 4).await;
    let expected = tables_now(&cluster, &place, "last").await;

    let request = ReplayCheckpointRequest {
        url: place.url.clone(),
        name: "first".into(),
        as_name: "replayed".into(),
        to: Some(step(4)),
        ..Default::default()
    };
    replay(&cluster, 1, request).await.unwrap();
    let tables = place.content("replayed").await.tables.into_iter();
    assert_eq!(Tables::from_iter(tables.map(|table| (table.name, (table.rows, table.digest)))), expected);
}
