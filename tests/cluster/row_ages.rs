//! Splits and restores keep the age of rows: none expires early, and `max_rows` still evicts the oldest.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use evershard::{Eviction, PullOptions, PushOptions, TableDefinition};
use evershard_proto::v1::RestoreCheckpointRequest;

use crate::support::checkpoint::{Place, restore};
use crate::support::placement::ctl_ok;
use crate::support::trainer::{Table, Trainer, integers};
use crate::support::{Cluster, Options, eventually};

#[derive(Debug, Clone, Copy, PartialEq)]
enum Copy {
    Split,
    Restore,
    TableRestore,
}

const COPIES: [Copy; 3] = [Copy::Split, Copy::Restore, Copy::TableRestore];

async fn start() -> (Cluster, Place) {
    let options = Options { nodes: 1, replicas: 1, shards: 2, ..Options::default() };
    (Cluster::start(options.quick_elections().arg("--eviction-interval-ms", 50)).await, Place::new())
}

/// With a new client, because a restore ends sessions.
async fn open(cluster: &Cluster, name: &str, eviction: Eviction) -> Table {
    let definition = TableDefinition { eviction: Some(eviction), ..integers(name, 1) };
    Trainer::connect(&cluster.endpoints()).await.create(definition).await
}

async fn write(table: &Table, ids: Range<u64>, clock: u64) {
    let (ids, options) = (Vec::from_iter(ids), PushOptions { clock, ..PushOptions::default() });
    table.table.push_with(&ids, &vec![-1.0; ids.len()], options).await.unwrap();
}

async fn present(table: &Table, ids: Range<u64>) -> BTreeSet<u64> {
    let (ids, options) = (Vec::from_iter(ids), PullOptions { want_exists: true, ..PullOptions::default() });
    let exists = table.table.pull_with(&ids, options, &mut vec![0.0; ids.len()]).await.unwrap().exists;
    ids.into_iter().zip(exists).filter(|(_, exists)| *exists == 1).map(|(id, _)| id).collect()
}

async fn gone(table: &Table, ids: Range<u64>) {
    eventually("the rows are evicted", || async {
        let left = present(table, ids.clone()).await.len();
        if left == 0 { Ok(()) } else { Err(format!("{left} are left")) }
    })
    .await;
}

/// Copies table `t` as of the checkpoint `c`, or as it is for a split.
async fn copy(cluster: &Cluster, place: &Place, how: Copy) {
    let request = RestoreCheckpointRequest { url: place.url.clone(), name: "c".into(), ..Default::default() };
    let request = match how {
        Copy::Split => return drop(ctl_ok(cluster, "shard split 0").await),
        Copy::Restore => RestoreCheckpointRequest { shards: 3, ..request },
        Copy::TableRestore => RestoreCheckpointRequest { tables: vec!["t".into()], ..request },
    };
    restore(cluster, 1, request).await.unwrap();
}

async fn keeps_time(how: Copy) {
    const SECONDS: u64 = 20;
    let eviction = Eviction { expire_seconds: SECONDS, ..Default::default() };
    let (mut cluster, place) = start().await;
    write(&open(&cluster, "t", eviction).await, 0..500, 0).await;
    place.create(&cluster, 1, "c").await.unwrap();
    if how == Copy::Split {
        cluster.kill_all();
    }
    tokio::time::sleep(Duration::from_secs(SECONDS + 2)).await;
    if how == Copy::Split {
        cluster.start_all();
        cluster.wait_ready().await;
    }
    copy(&cluster, &place, how).await;
    // Tables are scanned in the order of their numbers, so the leaders have judged `t` when these rows are gone.
    let witness = open(&cluster, "witness", Eviction { min_l2: 9.0, ..Default::default() }).await;
    write(&witness, 0..500, 0).await;
    gone(&witness, 0..500).await;
    let table = open(&cluster, "t", eviction).await;
    assert_eq!(present(&table, 0..500).await.len(), 500, "{how:?}");
    cluster.kill_all();
    cluster.start_all();
    gone(&table, 0..500).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_do_not_age_while_they_are_in_a_checkpoint_or_without_a_leader() {
    futures_util::future::join_all(COPIES.map(keeps_time)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn max_rows_evicts_the_oldest_after_a_copy() {
    let eviction = Eviction { max_rows: 4000, ..Default::default() };
    for how in COPIES {
        let (mut cluster, place) = start().await;
        let table = open(&cluster, "t", eviction).await;
        write(&table, 0..2000, 0).await;
        // The clocks of two shards may differ by the time that their leaders took to start.
        tokio::time::sleep(Duration::from_secs(1)).await;
        write(&table, 2000..3500, 0).await;
        place.create(&cluster, 1, "c").await.unwrap();
        copy(&cluster, &place, how).await;
        cluster.kill_all();
        cluster.start_all();
        cluster.wait_ready().await;
        let table = open(&cluster, "t", eviction).await;
        write(&table, 3500..5000, 0).await;
        let left = eventually("the excess is evicted", || async {
            let left = present(&table, 0..5000).await;
            if left.len() <= 4003 { Ok(left) } else { Err(format!("{} rows", left.len())) }
        })
        .await;
        assert_eq!(left.range(2000..).count(), 3000, "{how:?}: newer rows were evicted");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_table_continues_from_its_step_beside_a_writer_that_is_far_ahead() {
    let eviction = Eviction { steps_to_live: 10, ..Default::default() };
    let (cluster, place) = start().await;
    let table = open(&cluster, "t", eviction).await;
    write(&table, 0..100, 20).await;
    write(&table, 100..200, 25).await;
    place.create(&cluster, 1, "c").await.unwrap();
    copy(&cluster, &place, Copy::TableRestore).await;
    let table = open(&cluster, "t", eviction).await;
    write(&table, 200..300, 5000).await;
    write(&table, 200..300, 5007).await;
    gone(&table, 0..100).await;
    assert_eq!(present(&table, 0..300).await, BTreeSet::from_iter(100..300));
}
