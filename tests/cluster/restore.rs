//! Checkpoints that are restored: into new clusters and running ones, onto other numbers of shards, whole or not at all; what was trained
//! since is gone, and nobody goes on as if it were not.

use std::collections::{BTreeMap, BTreeSet};

use crate::support::checkpoint::{Place, restore};
use crate::support::trainer::{Table, Trainer, in_step, integers};
use crate::support::{Cluster, Options, PATIENCE, eventually, setting};
use evershard::{ErrorKind, ScanOptions, TableDefinition, Worker, definition};
use evershard_checkpoint::manifest::FileKind;
use evershard_proto::v1::{Admission, GetNodeStatusRequest, RestoreCheckpointRequest, RestoreDone};
use tokio::time::timeout;

const DIM: usize = 3;

pub(crate) fn request(place: &Place, name: &str) -> RestoreCheckpointRequest {
    RestoreCheckpointRequest { url: place.url.clone(), name: name.into(), ..Default::default() }
}

fn onto(place: &Place, name: &str, shards: u32, replicas: u32) -> RestoreCheckpointRequest {
    RestoreCheckpointRequest { shards, replicas, ..request(place, name) }
}

/// Restores through a node, and waits until the cluster is as it should be.
pub(crate) async fn restored(
    cluster: &mut Cluster,
    node: u64,
    request: RestoreCheckpointRequest,
) -> RestoreDone {
    let (_, done) = restore(cluster, node, request).await.unwrap();
    let done = done.expect("done");
    cluster.options.shards = done.shards;
    cluster.options.replicas = done.replicas;
    cluster.wait_ready().await;
    done
}

async fn push(table: &Table, ids: &[u64], value: f32) -> Result<(), evershard::Error> {
    table.push(ids, &vec![-value; ids.len() * DIM]).await
}

/// Every table's rows and digest, as a checkpoint of the cluster as it is now says.
pub(crate) async fn tables_now(
    cluster: &Cluster,
    place: &Place,
    name: &str,
) -> BTreeMap<String, (u64, String)> {
    place.create(cluster, 1, name).await.unwrap();
    let content = place.content(name).await;
    content.tables.into_iter().map(|table| (table.name, (table.rows, table.digest))).collect()
}

/// The groups that the nodes hold replicas of, but for the meta group.
async fn groups_held(cluster: &Cluster) -> BTreeSet<u64> {
    let mut groups = BTreeSet::new();
    for node in cluster.ids() {
        let status = cluster.admin(node).get_node_status(GetNodeStatusRequest::default()).await.unwrap();
        groups.extend(status.into_inner().replicas.iter().map(|replica| replica.group).filter(|g| *g > 0));
    }
    groups
}

async fn groups_routed(cluster: &Cluster) -> BTreeSet<u64> {
    cluster.routing(1).await.expect("a table").shards.iter().map(|shard| shard.group).collect()
}

/// What is not served is not there: groups that went leave nothing behind.
pub(crate) async fn assert_no_leftovers(cluster: &Cluster) {
    eventually("no replica of a group that is gone", || async {
        let (held, routed) = (groups_held(cluster).await, groups_routed(cluster).await);
        if held == routed { Ok(()) } else { Err(format!("{held:?} are held, {routed:?} serve")) }
    })
    .await;
}

/// Each shard has one leader in the nodes' metrics, and a shard that is no more has none.
async fn assert_leaders_are_measured(cluster: &Cluster) {
    fn is_leader(line: &&str) -> bool {
        line.starts_with("evershard_replica_role{")
            && line.contains("role=\"leader\"")
            && line.ends_with(" 1")
    }
    eventually("a leader a shard in the metrics", || async {
        let mut told: Vec<String> = Vec::new();
        for node in cluster.ids() {
            let metrics = cluster.node(node).http("/metrics").await;
            told.extend(metrics.lines().filter(is_leader).map(str::to_owned));
        }
        if told.len() == cluster.shards().len() { Ok(()) } else { Err(format!("{told:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_checkpoint_is_the_same_on_any_number_of_shards() {
    const ROWS: u64 = 3000;
    let place = Place::new();
    let expected = {
        let cluster = Cluster::start(Options { shards: 4, ..Options::default() }).await;
        let trainer = Trainer::connect(&cluster.endpoints()).await;
        let (items, single) = (trainer.adagrad("items", DIM).await, trainer.integers("single", DIM).await);
        trainer.normal("empty", DIM).await;
        let admission = Some(Admission { filter_freq: 3, ..Default::default() });
        let counted = trainer.create(TableDefinition { admission, ..integers("counted", DIM) }).await;
        let weight = definition::dense("weight", &[700, 11], definition::sgd(1.0));
        let weight = trainer.client.create_tensor(weight).await.unwrap();
        weight.push(&vec![-2.0; 700 * 11]).await.unwrap();
        let ids: Vec<u64> = (0..ROWS).collect();
        for _ in 0..3 {
            push(&items, &ids, 1.0).await.unwrap();
        }
        push(&single, &[u64::MAX], 5.0).await.unwrap();
        push(&counted, &[1, 2, 3], 1.0).await.unwrap();
        push(&counted, &[1, 2], 1.0).await.unwrap();
        push(&counted, &[1], 1.0).await.unwrap();
        let values = items.pull(&ids).await.unwrap();
        let base = tables_now(&cluster, &place, "base").await;
        // What is removed stays removed: restored are base and delta.
        items.table.remove(&[5, 6]).await.unwrap();
        push(&items, &[7], 1.0).await.unwrap();
        let delta = tables_now(&cluster, &place, "delta").await;
        assert_ne!(base["items"], delta["items"]);
        assert_eq!((base["single"].0, base["empty"].0, base["counted"].0), (1, 0, 1));
        (values, base, delta)
    };
    let (values, base, delta) = expected;
    let mut cluster = Cluster::start(Options { shards: 2, ..Options::default() }).await;
    let before = groups_routed(&cluster).await;
    let dry = RestoreCheckpointRequest { dry_run: true, ..onto(&place, "base", 7, 2) };
    let (plan, done) = restore(&cluster, 1, dry).await.unwrap();
    assert!(done.is_none() && plan.shards == 7 && plan.replicas == 2 && plan.tables.len() == 5);
    assert_eq!(groups_routed(&cluster).await, before);
    let ids: Vec<u64> = (0..ROWS).collect();
    for (node, name, shards, replicas) in
        [(1, "base", 1, 0), (2, "delta", 7, 0), (3, "base", 3, 1), (1, "delta", 2, 2), (2, "base", 0, 3)]
    {
        let done = restored(&mut cluster, node, onto(&place, name, shards, replicas)).await;
        assert_eq!(done.tables.len(), 5);
        let known = if name == "base" { &base } else { &delta };
        for table in &done.tables {
            assert_eq!(&(table.rows, table.digest.clone()), &known[&table.name], "table {}", table.name);
        }
        let again = tables_now(&cluster, &place, &format!("again-{node}-{shards}")).await;
        assert_eq!(&again, known, "{name} on {shards} shards");
        cluster.assert_replicas_equal().await;
        assert_no_leftovers(&cluster).await;
        assert_leaders_are_measured(&cluster).await;
    }
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let items = trainer.table("items").await;
    assert_eq!(items.pull(&ids).await.unwrap(), values, "broken promise");
    let weight = trainer.client.tensor("weight").await.unwrap();
    assert!(weight.pull_vec().await.unwrap().iter().all(|value| *value == 2.0));
    // New ids beside the old ones, which stay as they are, with their optimizer's state.
    push(&items, &[ROWS, ROWS + 1], 1.0).await.unwrap();
    assert_eq!(items.pull(&ids).await.unwrap(), values, "broken promise");
    assert_eq!(items.table.size(ScanOptions::default()).await.unwrap(), ROWS + 2);
    // The second of three times came before; a table made now has a number of its own.
    let counted = trainer.table("counted").await;
    push(&counted, &[2], 1.0).await.unwrap();
    assert_eq!(counted.table.size(ScanOptions::default()).await.unwrap(), 2);
    let more = trainer.integers("more", DIM).await;
    assert!(more.table.number() > items.table.number());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_roll_back_leaves_nothing_of_what_came_after() {
    let mut cluster = Cluster::start(Options { shards: 3, ..Options::default() }).await;
    let place = Place::new();
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("items", DIM).await;
    let plain = Trainer::connect(&cluster.endpoints()).await.table("items").await;
    let job = trainer.client.job("ml", in_step(1)).await.unwrap();
    let mut worker = job.worker(0).await.unwrap();
    let ids: Vec<u64> = (0..500).collect();
    worker.push(&table.table, &ids, &vec![-1.0; 500 * DIM]).await.unwrap();
    worker.tick(b"one").await.unwrap();
    push(&table, &ids, 1.0).await.unwrap();
    worker.push(&table.table, &ids, &vec![-1.0; 500 * DIM]).await.unwrap();
    worker.tick(b"two").await.unwrap();
    place.create(&cluster, 2, "day-1").await.unwrap();

    // Acknowledged, and rolled back.
    worker.push(&table.table, &(400..900).collect::<Vec<_>>(), &vec![-1.0; 500 * DIM]).await.unwrap();
    worker.tick(b"three").await.unwrap();
    push(&plain, &ids, 8.0).await.unwrap();
    let done = restored(&mut cluster, 3, request(&place, "day-1")).await;
    assert_eq!((done.shards, done.replicas, done.rows), (3, 3, 500));

    assert_eq!(table.pull(&ids).await.unwrap(), vec![3.0; 500 * DIM], "broken promise");
    assert_eq!(plain.pull(&[899]).await.unwrap(), vec![0.0; DIM], "broken promise");
    // Its session did not live through it. Nothing was outstanding: it goes on in a new one by itself.
    push(&plain, &ids, 1.0).await.unwrap();
    assert!(push(&table, &ids, 1.0).await.is_err(), "the process of a fenced worker has written");
    assert_eq!(table.pull(&ids).await.unwrap(), vec![4.0; 500 * DIM], "broken promise");
    // The worker is fenced, and its rank goes on from the checkpoint.
    let error = worker.tick(b"four").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Fenced, "{error}");
    let mut worker = job.worker(0).await.unwrap();
    assert_eq!((worker.clock(), worker.cursor()), (2, &b"two"[..]));
    worker.push(&table.table, &ids, &vec![-1.0; 500 * DIM]).await.unwrap();
    worker.tick(b"three").await.unwrap();
    assert_eq!(table.pull(&ids).await.unwrap(), vec![5.0; 500 * DIM], "broken promise");
    cluster.assert_replicas_equal().await;
    assert_no_leftovers(&cluster).await;

    // What came into being since is not thrown away unasked.
    trainer.integers("later", DIM).await;
    let error = restore(&cluster, 1, request(&place, "day-1")).await.unwrap_err();
    assert!(error.message().contains("\"later\"") && error.message().contains("drop"), "{error}");
    trainer.client.drop_table("later").await.unwrap();
    trainer.client.job("other", in_step(1)).await.unwrap();
    let error = restore(&cluster, 1, request(&place, "day-1")).await.unwrap_err();
    assert!(error.message().contains("\"other\""), "{error}");
    trainer.client.remove_job("other").await.unwrap();
    restored(&mut cluster, 1, request(&place, "day-1")).await;
    assert_eq!(table.pull(&ids).await.unwrap(), vec![3.0; 500 * DIM], "broken promise");
}

/// Tables whose weights depend on the order of every addition.
async fn model(trainer: &Trainer) -> [evershard::Table; 3] {
    let create = async |name: &str, optimizer| {
        let initializer = definition::normal(0.0, 0.1, 3);
        let definition = definition::sparse(name, DIM as u32, optimizer);
        trainer.client.create_table(TableDefinition { initializer, ..definition }).await.unwrap()
    };
    [
        create("users", definition::adagrad(0.1)).await,
        create("items", definition::adam(0.01)).await,
        create("pages", definition::sgd(0.05)).await,
    ]
}

async fn train(worker: &mut Worker, tables: &[evershard::Table; 3], until: u64) {
    let rank = u64::from(worker.rank());
    while worker.clock() < until {
        let step = worker.clock();
        // The cursor says where in its data it is.
        let at = worker.cursor().try_into().map_or(rank * 1000, u64::from_le_bytes);
        for table in tables {
            let ids: BTreeSet<u64> = (0..12).map(|i| (at * 13 + i * i) % 97).collect();
            let ids: Vec<u64> = ids.into_iter().collect();
            let mut rows = vec![0.0; ids.len() * DIM];
            worker.pull(table, &ids, &mut rows).await.unwrap();
            let noise = |i: usize| ((at * 31 + i as u64 * 7 + step) % 23) as f32 / 7.0 - 1.5;
            let gradients: Vec<f32> = rows.iter().enumerate().map(|(i, row)| 0.3 * row + noise(i)).collect();
            worker.push(table, &ids, &gradients).await.unwrap();
        }
        worker.tick(&(at + 3).to_le_bytes()).await.unwrap();
    }
}

/// Both workers train until so many steps are over.
pub(crate) async fn train_both(trainer: &Trainer, until: u64) {
    let tables = model(trainer).await;
    let job = trainer.client.job("ml", in_step(2)).await.unwrap();
    let (mut first, mut second) = (job.worker(0).await.unwrap(), job.worker(1).await.unwrap());
    let both = async { tokio::join!(train(&mut first, &tables, until), train(&mut second, &tables, until)) };
    timeout(PATIENCE, both).await.expect("a hang");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resumed_job_is_bit_identical_to_one_that_never_stopped() {
    let steps = setting("EVERSHARD_RESUME_STEPS", 100) as u64;
    let place = Place::new();
    let whole = {
        let cluster = Cluster::with_shards(3).await;
        train_both(&Trainer::connect(&cluster.endpoints()).await, steps).await;
        tables_now(&cluster, &place, "whole").await
    };
    {
        let mut cluster = Cluster::with_shards(3).await;
        train_both(&Trainer::connect(&cluster.endpoints()).await, steps / 2).await;
        let half = tables_now(&cluster, &place, "half").await;
        assert_ne!(half, whole);
        // What comes after the checkpoint is lost with everything.
        train_both(&Trainer::connect(&cluster.endpoints()).await, steps / 2 + 7).await;
        cluster.kill_all();
    }
    let mut cluster = Cluster::with_shards(1).await;
    let done = restored(&mut cluster, 2, onto(&place, "half", 5, 2)).await;
    assert_eq!((done.shards, done.jobs.as_slice()), (5, &["ml".to_owned()][..]));
    train_both(&Trainer::connect(&cluster.endpoints()).await, steps).await;
    assert_eq!(tables_now(&cluster, &place, "resumed").await, whole);
    cluster.assert_replicas_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_checkpoint_that_is_not_whole_changes_nothing() {
    let cluster = Cluster::start(Options { shards: 2, ..Options::default() }).await;
    let place = Place::new();
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("items", DIM).await;
    let ids: Vec<u64> = (0..2000).collect();
    push(&table, &ids, 1.0).await.unwrap();
    place.create(&cluster, 1, "day-1").await.unwrap();
    push(&table, &ids, 1.0).await.unwrap();
    let routed = groups_routed(&cluster).await;
    let content = place.content("day-1").await;
    let run = content.files().into_iter().find(|file| file.kind == FileKind::Run).unwrap();
    let path = place.home.path().join("ckpt").join(run.path());
    let good = std::fs::read(&path).unwrap();
    let refused = async |words: &str| {
        let error = restore(&cluster, 1, request(&place, "day-1")).await.unwrap_err();
        assert!(error.message().contains(words) && error.message().contains(&run.path()), "{error}");
        assert_eq!(table.pull(&ids).await.unwrap(), vec![2.0; ids.len() * DIM], "broken promise");
        assert_eq!(groups_routed(&cluster).await, routed);
        assert_no_leftovers(&cluster).await;
    };
    std::fs::remove_file(&path).unwrap();
    refused("missing").await;
    // A dry run looks at what is there too.
    let dry = RestoreCheckpointRequest { dry_run: true, ..request(&place, "day-1") };
    let error = restore(&cluster, 1, dry).await.unwrap_err();
    assert!(error.message().contains(&run.path()), "{error}");
    let mut bad = good.clone();
    let at = bad.len() / 2;
    bad[at] ^= 1;
    std::fs::write(&path, &bad).unwrap();
    refused("").await;
    std::fs::write(&path, &good[..good.len() - 1]).unwrap();
    refused("bytes").await;
    std::fs::write(&path, &good).unwrap();
    for (name, words) in [("day-2", "no checkpoint day-2"), ("../day-1", "not a checkpoint's name")] {
        let error = restore(&cluster, 2, request(&place, name)).await.unwrap_err();
        assert!(error.message().contains(words), "{error}");
    }
    let error = restore(&cluster, 2, onto(&place, "day-1", 5000, 1)).await.unwrap_err();
    assert!(error.message().contains("5000"), "{error}");
    let error = restore(&cluster, 2, onto(&place, "day-1", 1, 4)).await.unwrap_err();
    assert!(error.message().contains("4 replicas"), "{error}");
    // Sessions live, and tables are made, as if nothing had been.
    push(&table, &ids, 1.0).await.unwrap();
    trainer.integers("more", DIM).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_row_comes_back_each_time() {
    let mut cluster = Cluster::start(Options { shards: 3, ..Options::default() }).await;
    let place = Place::new();
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("items", DIM).await;
    push(&table, &[42], 7.0).await.unwrap();
    place.create(&cluster, 1, "one").await.unwrap();
    for time in 0..setting("EVERSHARD_RESTORES", 12) {
        let node = time as u64 % 3 + 1;
        let done = restored(&mut cluster, node, onto(&place, "one", time as u32 % 4 + 1, 0)).await;
        assert_eq!(done.rows, 1);
        assert_eq!(
            table.pull(&[42, 43]).await.unwrap(),
            [vec![7.0; DIM], vec![0.0; DIM]].concat(),
            "broken promise"
        );
        // A client that lives through them all.
        while let Err(error) = push(&table, &[42, 43], 1.0).await {
            assert_eq!(error.kind(), ErrorKind::SessionExpired, "{error}");
        }
    }
    cluster.assert_replicas_equal().await;
    assert_no_leftovers(&cluster).await;
}

/// A restore that is committed seals the shards that live, and would wait for the other one for ever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_that_is_lost_is_given_up_only_when_that_is_asked_for() {
    let mut cluster = Cluster::start(Options { shards: 3, replicas: 1, ..Options::default() }).await;
    let place = Place::new();
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("items", DIM).await;
    let ids: Vec<u64> = (0..500).collect();
    push(&table, &ids, 1.0).await.unwrap();
    place.create(&cluster, 1, "day-1").await.unwrap();
    push(&table, &ids, 1.0).await.unwrap();
    let lost = cluster.leader_of(0).await;
    let asked = 1 + lost % 3;
    let groups = async |cluster: &Cluster| -> BTreeSet<u64> {
        cluster.routing(asked).await.expect("a table").shards.iter().map(|shard| shard.group).collect()
    };
    let before = groups(&cluster).await;
    cluster.kill(lost);
    eventually("it says what can be done", || async {
        let error = restore(&cluster, asked, request(&place, "day-1")).await.unwrap_err();
        if error.message().contains("--force") { Ok(()) } else { Err(error.to_string()) }
    })
    .await;
    assert_eq!(groups(&cluster).await, before, "nothing has changed");
    let forced = RestoreCheckpointRequest { force: true, ..request(&place, "day-1") };
    let done = restored(&mut cluster, asked, forced).await;
    assert_eq!((done.shards, done.rows), (3, 500));
    assert_eq!(table.pull(&ids).await.unwrap(), vec![1.0; 500 * DIM], "broken promise");
}
