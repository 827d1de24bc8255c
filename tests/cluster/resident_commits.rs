//! A span's commit is atomic and durable, and training neither waits for it nor outgrows its cache.

use evershard::resident::Due;
use evershard::{CheckpointOptions, Job, Table};
use evershard_proto::v1::ReplayToStep;
use evershard_proto::v1::replay_checkpoint_request::To;
use tokio::time::timeout;

use crate::replay::{archiving, start, to};
use crate::restore::{request, restored};
use crate::support::checkpoint::{Place, replay};
use crate::support::gate::Gate;
use crate::support::resident::{Resident, uniform};
use crate::support::trainer::{Trainer, in_step};
use crate::support::{Cluster, Options, PATIENCE};

const DIM: usize = 64;
/// Each of two shards gets several parts.
const ROWS: u64 = 12_000;
const LARGE: usize = 1 << 30;

async fn set_up(cluster: &Cluster) -> (Trainer, Table, Job) {
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    let table = trainer.integers("rows", DIM).await.table;
    let job = trainer.client.job("ml", in_step(1)).await.unwrap();
    (trainer, table, job)
}

/// Returns the clock at which the next trainer starts, after a first commit of 2 steps and a second of 5 that is at `point`.
async fn everything_dies_at(point: &'static str, rows: u64) -> u64 {
    let home = tempfile::tempdir().unwrap();
    let gate = Gate::new(home.path(), point);
    let small_buffer = ("EVERSHARD_STEP_BUFFER_BYTES".into(), "16MiB".into());
    let environment = vec![Gate::environment(&[&gate]), small_buffer];
    let options = Options { shards: 2, environment, ..Options::default() };
    let mut cluster = Cluster::start(options).await;
    let (_trainer, table, job) = set_up(&cluster).await;
    let ids = Vec::from_iter(0..rows);
    let mut resident = Resident::join(&job, &table, LARGE).await;
    for step in 1..=7 {
        resident.step(&ids).await;
        if step == 2 {
            resident.commit().await;
        }
    }
    gate.close();
    tokio::select! {
        () = gate.reached() => {}
        () = resident.commit() => panic!("the commit passed {point}"),
    }
    cluster.kill_all();
    drop(resident);
    gate.open();
    cluster.ids().into_iter().for_each(|node| cluster.restart(node));
    cluster.wait_ready().await;

    // It reaches the table before the next trainer does, so it must not slip under the commit that is still to be applied.
    let other = Trainer::connect(&cluster.endpoints()).await;
    let writer = other.client.table("rows").await.unwrap();
    let written = ids.clone();
    let write = tokio::spawn(async move { writer.add(&written, &vec![100.0; written.len() * DIM]).await });
    let mut resident = Resident::join(&job, &table, LARGE).await;
    timeout(PATIENCE, write).await.expect("the write ends").unwrap().unwrap();
    let clock = resident.worker.clock();
    assert_eq!(resident.worker.cursor(), clock.to_le_bytes());
    assert_eq!(uniform(&resident.lookup(&ids).await), clock as f32 + 100.0);
    resident.step(&ids).await;
    resident.commit().await;
    assert_eq!(uniform(&table.pull_vec(&ids).await.unwrap()), clock as f32 + 101.0);
    cluster.wait_caught_up().await;
    cluster.assert_replicas_equal().await;
    clock
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_span_that_is_only_prepared_changes_nothing() {
    assert_eq!(everything_dies_at("step::prepared", ROWS).await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_decided_span_is_applied_without_its_trainer() {
    assert_eq!(everything_dies_at("step::published", ROWS).await, 7);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_span_that_its_leaders_have_spilled_to_the_disk_is_applied_too() {
    assert_eq!(everything_dies_at("step::published", 12 * ROWS).await, 7);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn training_runs_on_while_no_server_does() {
    let mut cluster = Cluster::with_shards(2).await;
    let (_trainer, table, job) = set_up(&cluster).await;
    let ids = Vec::from_iter(0..ROWS);
    let Resident { mut worker, rows, .. } = Resident::join(&job, &table, LARGE).await;
    let ones = vec![-1.0; ids.len() * DIM];
    let step = async || {
        rows.train(&[(&table, &ids, &ones)]).await.unwrap();
        rows.tick().unwrap();
    };
    step().await;
    cluster.kill_all();
    let span = rows.cut().await.unwrap().unwrap();
    let outage = async {
        for _ in 0..10 {
            step().await;
        }
        cluster.ids().into_iter().for_each(|node| cluster.restart(node));
    };
    tokio::join!(worker.commit(&span, &[], Vec::new(), &[]), outage).0.unwrap();
    assert_eq!(uniform(&table.pull_vec(&ids).await.unwrap()), 1.0, "a span has the rows of its cut");
    worker.commit(&rows.cut().await.unwrap().unwrap(), &[], Vec::new(), &[]).await.unwrap();
    assert_eq!((uniform(&table.pull_vec(&ids).await.unwrap()), worker.clock()), (11.0, 11));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_table_far_larger_than_the_cache_and_the_servers_memory_is_trained() {
    const CAPACITY: usize = 4 << 20;
    const BATCH: u64 = 1000;
    const BATCHES: u64 = 120;
    let options = Options { shards: 2, ..Options::default() }.arg("--memory-budget", "16MiB");
    let cluster = Cluster::start(options).await;
    let (_trainer, table, job) = set_up(&cluster).await;
    let mut resident = Resident::join(&job, &table, CAPACITY).await;
    let batch = |number: u64| Vec::from_iter((0..BATCH).map(|at| at * BATCHES + number % BATCHES));
    for number in 0..2 * BATCHES {
        resident.rows.prefetch(&[(&table, &batch(number + 1))]);
        assert_eq!(uniform(&resident.lookup(&batch(number)).await), (number / BATCHES) as f32);
        resident.step(&batch(number)).await;
        let bytes = resident.rows.statistics().bytes;
        assert!(bytes <= CAPACITY * 3 / 2, "{bytes} bytes in step {number}");
        if resident.rows.due() == Due::Now || number + 1 == 2 * BATCHES {
            resident.commit().await;
        }
    }
    assert!(resident.rows.statistics().commits < BATCHES / 2, "{:?}", resident.rows.statistics());
    assert_eq!(uniform(&table.pull_vec(&Vec::from_iter(0..BATCH * BATCHES)).await.unwrap()), 2.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_span_ends_at_what_the_servers_have_memory_for() {
    const BATCH: u64 = 10_000;
    let options = Options { nodes: 1, replicas: 1, shards: 2, ..Options::default() };
    let cluster = Cluster::start(options.arg("--memory-budget", "160MiB")).await;
    let (_trainer, table, job) = set_up(&cluster).await;
    let resident = Resident::join(&job, &table, LARGE).await;
    for step in 0..20 {
        resident.step(&Vec::from_iter(step * BATCH..(step + 1) * BATCH)).await;
        let is_too_large = resident.rows.statistics().changed_bytes > 40 << 20;
        assert_eq!(resident.rows.due() == Due::Now, is_too_large, "step {step}");
    }
    assert_eq!(resident.rows.due(), Due::Now);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkpoints_and_replays_have_the_rows_of_a_commit() {
    let place = Place::new();
    let mut cluster = start(&place, archiving(&place, 2)).await;
    let (trainer, table, job) = set_up(&cluster).await;
    let ids = Vec::from_iter(0..100);
    let mut resident = Resident::join(&job, &table, LARGE).await;
    for step in 1..=12 {
        resident.step(&ids).await;
        if step % 4 == 0 {
            resident.commit().await;
        } else if step == 6 {
            trainer.client.checkpoint(&place.url, "early", CheckpointOptions::default()).await.unwrap();
        }
    }
    let values = async |name: &str| uniform(&Vec::from_iter(place.rows(name, "rows").await.into_values()));
    assert_eq!(values("early").await, 4.0);

    let to_step = |steps| to(&place, "early", To::Step(ReplayToStep { job: "ml".into(), steps }));
    let refused = replay(&cluster, 1, to_step(7)).await.unwrap_err();
    assert!(refused.message().contains("use step 8"), "{refused}");
    let replayed = replay(&cluster, 1, to_step(8)).await.unwrap().name;
    assert_eq!(values(&replayed).await, 8.0);

    let forced = evershard_proto::v1::RestoreCheckpointRequest { force: true, ..request(&place, &replayed) };
    restored(&mut cluster, 1, forced).await;
    let (_trainer, table, job) = set_up(&cluster).await;
    // The checkpoint was cut under a hold, which the restored table does not have.
    table.add(&ids, &vec![100.0; ids.len() * DIM]).await.unwrap();
    let mut resident = Resident::join(&job, &table, LARGE).await;
    resident.step(&ids).await;
    resident.commit().await;
    assert_eq!((uniform(&table.pull_vec(&ids).await.unwrap()), resident.worker.clock()), (109.0, 9));
}
