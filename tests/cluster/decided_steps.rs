//! All shards agree on a BSP step's contributions, whoever dies.

use std::time::Duration;

use evershard::{CheckpointOptions, DeadWorkerPolicy, Job, JobOptions, Worker};
use evershard_proto::v1::change_placement_request::Change;
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::restore::{request, restored};
use crate::support::checkpoint::Place;
use crate::support::gate::Gate;
use crate::support::placement::{change, settled};
use crate::support::trainer::{Table, Trainer, in_step};
use crate::support::{Cluster, Options, PATIENCE, eventually};

const DIM: usize = 16;
const STEPS: u8 = 3;
/// Rows whose sums travel in the decision.
const SMALL: u64 = 100;
/// Rows whose sums each shard logs as prepared, in several parts.
const LARGE: u64 = 10_000;

#[derive(Clone, Copy)]
enum Fault {
    Transfer,
    Split,
    KillLeader,
    KillAll,
}

/// What the workers train on. Each step pushes to every row.
#[derive(Clone)]
struct Work {
    table: Table,
    ids: Vec<u64>,
    /// The gradients depend on the rows of all shards, so a worker that reads a partly applied step changes the result.
    has_feedback: bool,
}

impl Work {
    async fn push(&self, worker: &Worker) {
        let own = [1.0, 100.0][worker.rank() as usize];
        let rows = self.table.pull(&self.ids).await.unwrap();
        let largest = rows.iter().copied().fold(0.0, f32::max);
        let gradients = vec![if self.has_feedback { -own - largest } else { -own }; rows.len()];
        worker.push(&self.table.table, &self.ids, &gradients).await.unwrap();
    }

    /// Trains from the worker's cursor. Aborting the task kills the worker.
    fn train(&self, mut worker: Worker) -> JoinHandle<()> {
        let work = self.clone();
        tokio::spawn(async move {
            for batch in worker.cursor().first().copied().unwrap_or(0)..STEPS {
                work.push(&worker).await;
                worker.tick(&[batch + 1]).await.unwrap();
            }
            worker.leave().await.unwrap();
        })
    }

    async fn has_steps(&self, steps: u8) -> Result<(), String> {
        let growth = if self.has_feedback { 3.0 } else { 1.0 };
        let expected = (0..steps).fold(0.0, |row, _| growth * row + 101.0);
        let rows = self.table.pull(&self.ids).await.unwrap();
        let wrong: Vec<_> = rows.iter().filter(|value| **value != expected).collect();
        wrong.first().map_or(Ok(()), |first| {
            Err(format!("{} values, such as {first}, are not {expected}", wrong.len()))
        })
    }
}

struct Run {
    cluster: Cluster,
    trainer: Trainer,
    job: Job,
    work: Work,
    gate: Gate,
    _home: TempDir,
}

async fn finish(worker: JoinHandle<()>) {
    timeout(PATIENCE, worker).await.expect("the worker ends").unwrap();
}

async fn kill(worker: JoinHandle<()>) {
    worker.abort();
    assert!(worker.await.unwrap_err().is_cancelled());
}

impl Run {
    async fn start(policy: DeadWorkerPolicy, rows: u64, point: &'static str) -> Self {
        let home = tempfile::tempdir().unwrap();
        let gate = Gate::new(home.path(), point);
        let environment = vec![Gate::environment(&[&gate])];
        let options = Options { shards: 2, environment, ..Options::default() };
        let cluster = Cluster::start(options).await;
        let trainer = Trainer::connect(&cluster.endpoints()).await;
        // So that the loss of one leader leaves the other shard's buffer intact.
        for shard in 0..2 {
            cluster.transfer(shard, u64::from(shard) + 1).await;
        }
        let has_feedback = policy == DeadWorkerPolicy::Wait;
        let lease = Duration::from_secs(if has_feedback { 60 } else { 6 });
        let job = trainer
            .client
            .job("ml", JobOptions { dead_worker: Some(policy), lease, ..in_step(2) })
            .await
            .unwrap();
        let work =
            Work { table: trainer.integers("rows", DIM).await, ids: (0..rows).collect(), has_feedback };
        Run { cluster, trainer, job, work, gate, _home: home }
    }

    async fn train(&self, rank: u32) -> JoinHandle<()> {
        self.work.train(self.job.worker(rank).await.unwrap())
    }

    /// Both workers join and tick once.
    async fn one_step(&self) -> [Worker; 2] {
        let (mut first, mut second) = (self.job.worker(0).await.unwrap(), self.job.worker(1).await.unwrap());
        tokio::join!(self.work.push(&first), self.work.push(&second));
        let ticks = timeout(PATIENCE, async { tokio::try_join!(first.tick(&[1]), second.tick(&[1])) });
        ticks.await.expect("the answers do not wait for the third commit").unwrap();
        [first, second]
    }

    /// Starts both workers, and returns when their first step is at the gate.
    async fn train_to_gate(&self) -> [JoinHandle<()>; 2] {
        self.gate.close();
        let workers = [self.train(0).await, self.train(1).await];
        self.gate.reached().await;
        workers
    }

    /// Starts worker 0, and returns when its arrival is logged. Worker 1 has joined and done nothing.
    async fn train_to_arrival(&self) -> (JoinHandle<()>, Worker) {
        let (first, second) = (self.train(0).await, self.job.worker(1).await.unwrap());
        eventually("worker 0 waits in its tick", || async {
            let jobs = self.trainer.client.jobs(Some("ml")).await.unwrap();
            (jobs[0].workers[0].waits_for == [1]).then_some(()).ok_or_else(|| format!("{jobs:?}"))
        })
        .await;
        (first, second)
    }

    /// Makes shard 0 lose its buffer.
    async fn strike(&mut self, fault: Fault) {
        let victims = match fault {
            Fault::Transfer => return self.cluster.transfer(0, 3).await,
            Fault::Split => {
                change(&self.cluster, Change::Split(self.cluster.first_group().await)).await;
                settled(&self.cluster, "the split", |routing| routing.shards.len() == 3).await;
                self.cluster.options.shards = 3;
                return;
            }
            Fault::KillLeader => vec![self.cluster.leader_of(0).await],
            Fault::KillAll => self.cluster.ids(),
        };
        victims.iter().for_each(|node| self.cluster.kill(*node));
        victims.iter().for_each(|node| self.cluster.restart(*node));
        self.cluster.wait_ready().await;
    }

    /// Replaces worker 0 and trains to the end. Unless the job waits for it, the replacement comes last.
    async fn replace_and_finish(&self, survivor: JoinHandle<()>) {
        let replacement = if self.work.has_feedback { Some(self.train(0).await) } else { None };
        finish(survivor).await;
        finish(match replacement {
            Some(replacement) => replacement,
            None => self.train(0).await,
        })
        .await;
        self.work.has_steps(STEPS).await.expect("every batch counts once on every shard");
        self.cluster.wait_caught_up().await;
        self.cluster.assert_replicas_equal().await;
    }
}

async fn dies_in_tick(policy: DeadWorkerPolicy, rows: u64, fault: Fault) {
    let mut run = Run::start(policy, rows, "step::published").await;
    let (victim, survivor) = run.train_to_arrival().await;
    kill(victim).await;
    run.strike(fault).await;
    let survivor = run.work.train(survivor);
    // Time for a step to be published with the dead worker.
    tokio::time::sleep(Duration::from_secs(1)).await;
    run.replace_and_finish(survivor).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_dies_in_its_tick_and_a_shard_is_split() {
    dies_in_tick(DeadWorkerPolicy::Continue, SMALL, Fault::Split).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_dies_in_its_tick_and_a_leader_is_transferred() {
    dies_in_tick(DeadWorkerPolicy::Wait, LARGE, Fault::Transfer).await;
}

async fn double_failure(policy: DeadWorkerPolicy, rows: u64, point: &'static str, fault: Fault) {
    let mut run = Run::start(policy, rows, point).await;
    let [victim, survivor] = run.train_to_gate().await;
    kill(victim).await;
    run.strike(fault).await;
    run.gate.open();
    // Time for the shards that can apply the step to do so.
    tokio::time::sleep(Duration::from_secs(1)).await;
    run.replace_and_finish(survivor).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_and_a_leader_die_after_a_small_step_is_published() {
    double_failure(DeadWorkerPolicy::Continue, SMALL, "step::published", Fault::KillLeader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_and_a_leader_die_after_a_large_step_is_published() {
    double_failure(DeadWorkerPolicy::Wait, LARGE, "step::published", Fault::KillLeader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_dies_and_a_shard_is_split_after_a_step_is_published() {
    double_failure(DeadWorkerPolicy::Wait, SMALL, "step::published", Fault::Split).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_and_all_servers_die_after_a_step_is_prepared() {
    double_failure(DeadWorkerPolicy::Continue, LARGE, "step::prepared", Fault::KillAll).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_and_all_servers_die_after_a_step_is_applied() {
    double_failure(DeadWorkerPolicy::Wait, SMALL, "step::applied", Fault::KillAll).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_answered_step_counts_once_although_its_end_is_not_logged() {
    let mut run = Run::start(DeadWorkerPolicy::Wait, SMALL, "step::answered").await;
    run.gate.close();
    let [victim, survivor] = run.one_step().await;
    run.gate.reached().await;
    run.work.has_steps(1).await.unwrap();
    // This call depends on the job's clocks.
    assert!(timeout(Duration::from_millis(500), victim.leave()).await.is_err(), "it overtook the step");
    run.strike(Fault::KillAll).await;
    run.gate.open();
    run.replace_and_finish(run.work.train(survivor)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retrained_step_takes_its_checkpoint_name_although_its_end_is_not_logged() {
    let mut run = Run::start(DeadWorkerPolicy::Wait, SMALL, "step::answered").await;
    let (place, client) = (Place::new(), run.trainer.client.clone());
    let save = |name| client.checkpoint(&place.url, name, CheckpointOptions::default());
    save("start").await.unwrap();
    let workers = run.one_step().await;
    save("step-1").await.unwrap();
    for worker in workers {
        worker.leave().await.unwrap();
    }
    restored(&mut run.cluster, 1, request(&place, "start")).await;

    run.gate.close();
    let _workers = run.one_step().await;
    run.gate.reached().await;
    let mut saving = std::pin::pin!(save("step-1"));
    let early = timeout(Duration::from_millis(500), &mut saving).await;
    assert!(early.is_err(), "it did not wait for the step: {early:?}");
    run.gate.open();
    saving.await.unwrap();
    assert_eq!(place.target.list().await.unwrap().len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_decided_step_outlives_its_workers_its_job_and_all_servers() {
    let mut run = Run::start(DeadWorkerPolicy::Abort, LARGE, "step::published").await;
    for worker in run.train_to_gate().await {
        kill(worker).await;
    }
    run.trainer.client.remove_job("ml").await.unwrap();
    run.strike(Fault::KillAll).await;
    run.work.has_steps(0).await.unwrap();
    run.gate.open();
    eventually("the step is applied", || run.work.has_steps(1)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_waits_for_a_prepared_step() {
    let mut run = Run::start(DeadWorkerPolicy::Wait, LARGE, "step::published").await;
    let [victim, survivor] = run.train_to_gate().await;
    kill(victim).await;
    change(&run.cluster, Change::Split(run.cluster.first_group().await)).await;
    // Time for a split that does not wait to finish.
    tokio::time::sleep(Duration::from_secs(4)).await;
    run.gate.open();
    settled(&run.cluster, "the split", |routing| routing.shards.len() == 3).await;
    run.cluster.options.shards = 3;
    run.replace_and_finish(survivor).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_abandoned_attempt_changes_no_row_and_blocks_no_split() {
    let mut run = Run::start(DeadWorkerPolicy::Wait, LARGE, "step::prepared").await;
    for worker in run.train_to_gate().await {
        kill(worker).await;
    }
    run.strike(Fault::KillAll).await;
    run.gate.open();
    run.strike(Fault::Split).await;
    run.work.has_steps(0).await.unwrap();
    run.replace_and_finish(run.train(1).await).await;
}
