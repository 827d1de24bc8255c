//! Other clients' writes to a table with resident rows wait for the trainer's commit, and none is lost.

use std::time::Duration;

use evershard::resident::ResidentRows;
use evershard::{ErrorKind, Job, JobOptions, Table, definition};
use evershard_proto::v1::change_placement_request::Change;
use tokio::time::timeout;

use crate::support::placement::{change, settled};
use crate::support::resident::{Resident, uniform};
use crate::support::trainer::{Trainer, in_step};
use crate::support::{Cluster, PATIENCE};

const DIM: usize = 4;
const ROWS: u64 = 50;

struct Run {
    cluster: Cluster,
    job: Job,
    resident: Resident,
    /// Another client, and its handle of the table.
    other: Trainer,
    table: Table,
    ids: Vec<u64>,
}

impl Run {
    /// Has made two steps, and has not committed them.
    async fn start(options: JobOptions) -> Self {
        let cluster = Cluster::with_shards(2).await;
        let trainer = Trainer::connect(&cluster.endpoints()).await;
        let own = trainer.integers("rows", DIM).await.table;
        let job = trainer.client.job("ml", options).await.unwrap();
        let resident = Resident::join(&job, &own, 1 << 20).await;
        let other = Trainer::connect(&cluster.endpoints()).await;
        let table = other.table("rows").await.table;
        let ids = Vec::from_iter(0..ROWS);
        resident.step(&ids).await;
        resident.step(&ids).await;
        Run { cluster, job, resident, other, table, ids }
    }

    async fn add(&self, value: f32) {
        self.table.add(&self.ids, &vec![value; self.ids.len() * DIM]).await.unwrap();
    }

    async fn stored(&self) -> f32 {
        uniform(&self.table.pull_vec(&self.ids).await.unwrap())
    }

    /// `write` adds 100 to every value.
    async fn yields_to(&mut self, write: impl Future<Output = ()> + Send + 'static) {
        let write = tokio::spawn(write);
        self.resident.until_due().await;
        assert!(!write.is_finished());
        assert_eq!(self.stored().await, 0.0, "neither has changed a row");
        self.resident.commit().await;
        // The next step waits for the write, or the write for the next commit.
        self.resident.step(&self.ids).await;
        self.resident.commit().await;
        timeout(PATIENCE, write).await.expect("the write ends").unwrap();
        assert_eq!(self.stored().await, 103.0);
        assert_eq!(uniform(&self.resident.lookup(&self.ids).await), 103.0);
    }

    fn addition(&self) -> impl Future<Output = ()> + use<> {
        let (table, ids) = (self.table.clone(), self.ids.clone());
        async move {
            table.add(&ids, &vec![100.0; ids.len() * DIM]).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_waits_for_the_commit_also_after_an_election_and_a_split() {
    let mut run = Run::start(in_step(1)).await;
    let leader = run.cluster.leader_of(1).await;
    run.cluster.transfer(1, leader % 3 + 1).await;
    change(&run.cluster, Change::Split(run.cluster.first_group().await)).await;
    settled(&run.cluster, "the split", |routing| routing.shards.len() == 3).await;
    run.yields_to(run.addition()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_of_another_job_waits_for_the_commit() {
    let mut run = Run::start(in_step(1)).await;
    let mut worker = run.other.client.job("other", in_step(1)).await.unwrap().worker(0).await.unwrap();
    worker.push(&run.table, &run.ids, &vec![-100.0; run.ids.len() * DIM]).await.unwrap();
    run.yields_to(async move { worker.tick(&[]).await.unwrap() }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_trainers_with_resident_rows_take_turns() {
    let mut run = Run::start(in_step(1)).await;
    let job = run.other.client.job("other", in_step(1)).await.unwrap();
    let mut second = Resident::join(&job, &run.table, 1 << 20).await;
    let ids = run.ids.clone();
    run.yields_to(async move {
        for _ in 0..100 {
            second.step(&ids).await;
        }
        second.commit().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_trainer_yields_by_itself_and_takes_changed_definitions() {
    let mut run = Run::start(in_step(1)).await;
    assert_eq!(run.resident.rows.let_go().await.unwrap_err().kind(), ErrorKind::Invalid);
    run.resident.commit().await;
    run.add(100.0).await;
    run.resident.step(&run.ids).await;
    assert_eq!(uniform(&run.resident.lookup(&run.ids).await), 103.0);

    run.table.set_optimizer(definition::sgd(10.0).unwrap()).await.unwrap();
    run.resident.until_due().await;
    run.resident.commit().await;
    run.resident.step(&run.ids).await;
    assert_eq!(uniform(&run.resident.lookup(&run.ids).await), 113.0);

    run.other.client.drop_table("rows").await.unwrap();
    run.resident.until_due().await;
    run.resident.commit().await;
    let dropped = run.resident.rows.exists(&run.resident.table, &run.ids).await;
    assert_eq!(dropped.unwrap_err().kind(), ErrorKind::UnknownTable);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_hold_ends_with_the_lease() {
    let run = Run::start(JobOptions { lease: Duration::from_secs(3), ..in_step(1) }).await;
    let addition = run.addition();
    // The rows stay open, so nothing releases the hold.
    let Resident { worker, rows: _rows, .. } = run.resident;
    drop(worker);
    timeout(PATIENCE, addition).await.expect("the write ends");
    assert_eq!(uniform(&run.table.pull_vec(&run.ids).await.unwrap()), 100.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hold_whose_release_was_lost_blocks_neither_its_trainer_nor_a_writer() {
    let mut run = Run::start(in_step(1)).await;
    run.resident.commit().await;
    run.cluster.kill_all();
    run.resident.rows.close().await;
    // The client gives the release up after two seconds.
    tokio::time::sleep(Duration::from_secs(2)).await;
    run.cluster.ids().into_iter().for_each(|node| run.cluster.restart(node));
    run.cluster.wait_ready().await;
    let mut write = tokio::spawn(run.addition());
    assert!(timeout(Duration::from_secs(1), &mut write).await.is_err(), "the old hold stands");

    let Resident { worker, rows, table } = &mut run.resident;
    *rows = ResidentRows::open(worker, &[table], 1 << 20).await.unwrap();
    run.resident.step(&run.ids).await;
    run.resident.commit().await;
    timeout(PATIENCE, write).await.expect("the write ends").unwrap();
    assert_eq!(run.stored().await, 103.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_trainer_cannot_commit_over_later_writes() {
    let mut run = Run::start(in_step(1)).await;
    let mut successor = Resident::join(&run.job, &run.table, 1 << 20).await;
    run.add(100.0).await;
    successor.step(&run.ids).await;
    let span = run.resident.rows.cut().await.unwrap().unwrap();
    assert_eq!(
        run.resident.worker.commit(&span, &[], Vec::new(), &[]).await.unwrap_err().kind(),
        ErrorKind::Fenced
    );
    successor.commit().await;
    assert_eq!((run.stored().await, successor.worker.clock()), (101.0, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_out_of_turn_are_refused_and_change_nothing() {
    let mut run = Run::start(in_step(1)).await;
    let Resident { worker, rows, table } = &mut run.resident;
    let frozen = run.other.integers("frozen", DIM).await.table;
    let ones = [-1.0; 2 * DIM];
    let with_nan = [&ones[1..], &[f32::NAN]].concat();
    let kind = |result: Result<(), evershard::Error>| result.unwrap_err().kind();
    assert_eq!(kind(rows.train(&[(table, &[0, 1], &with_nan)]).await), ErrorKind::NonFinite);
    assert_eq!(kind(rows.train(&[(table, &[0], &ones)]).await), ErrorKind::LengthMismatch);
    assert_eq!(
        kind(rows.train(&[(table, &[0, 1], &ones), (&frozen, &[0, 1], &ones)]).await),
        ErrorKind::Invalid
    );
    assert_eq!(kind(worker.tick(&[]).await), ErrorKind::Invalid);
    assert_eq!(kind(worker.push(table, &[0, 1], &ones).await.map(drop)), ErrorKind::Invalid);
    assert_eq!(kind(ResidentRows::open(worker, &[table], 0).await.map(drop)), ErrorKind::Invalid);

    rows.train(&[(table, &[0, 1], &ones)]).await.unwrap();
    assert_eq!(kind(rows.train(&[(table, &[0, 1], &ones)]).await), ErrorKind::Invalid);
    assert_eq!(kind(rows.cut().await.map(drop)), ErrorKind::Invalid);
    rows.tick().unwrap();
    run.resident.commit().await;
    let stored = run.table.pull_vec(&[0, 1, 2]).await.unwrap();
    assert_eq!((uniform(&stored[..2 * DIM]), uniform(&stored[2 * DIM..])), (3.0, 2.0));
}
