//! A history that is one BSP job on a large cluster: a server dies, and a checkpoint is made and restored. All sums are exact.
//!
//! It also counts what a step and a joining worker cost, and writes that to `events.log`.

use std::time::Duration;

use evershard::{
    CheckpointOptions, Client, DeadWorkerPolicy, JobOptions, PullPart, PushPart, RestoreOptions, Table,
    Worker, definition,
};
use futures_util::future::try_join_all;
use tokio::time::{sleep, timeout};

use super::finding::{Outcome, Stop};
use super::model::Time;
use super::world::World;

const TABLES: [&str; 2] = ["users", "items"];
/// Each worker uses this many ids per table and step.
const BATCH: u64 = 16;
/// Ids per worker. With fewer than `BATCH`, workers share rows.
const IDS_PER_WORKER: u64 = 8;
/// The idle cluster's messages are counted for this long.
const IDLE: Duration = Duration::from_secs(1);

struct Rank {
    worker: Worker,
    tables: Vec<Table>,
}

/// Counters of the cluster at one moment.
struct Counts {
    at: Time,
    messages: u64,
    shard_entries: u64,
    meta_entries: u64,
}

struct WholeJob<'a> {
    world: &'a World,
    /// One connection per worker.
    clients: Vec<Client>,
    ranks: Vec<Rank>,
    /// The rows of every table, after the steps so far.
    expected: Vec<f32>,
}

/// Runs `steps` steps in each phase.
pub(super) async fn run(world: &World, steps: u64) -> Outcome {
    let patience = 10 * world.settings.heal_within;
    let outcome = timeout(patience, phases(world, steps)).await;
    outcome.unwrap_or_else(|_| Err(Stop::failed(format_args!("the job did not end within {patience:?}"))))
}

async fn phases(world: &World, steps: u64) -> Outcome {
    let (client, workers) = (world.client(), u64::from(world.setup.workers));
    for name in TABLES {
        client.create_table(definition::sparse(name, 1, definition::sgd(1.0))).await?;
    }
    let expected = vec![0.0; (workers * IDS_PER_WORKER) as usize];
    let mut job = WholeJob { world, clients: Vec::new(), ranks: Vec::new(), expected };
    job.log_leaders("at the start").await;

    let (idle, before) = job.idle_rate().await?;
    job.clients = try_join_all((0..workers).map(|_| world.connect())).await?;
    job.join().await?;
    job.log_cost("joining worker", workers, &before, idle).await?;
    job.train(1).await?;
    let (idle, before) = job.idle_rate().await?;
    job.train(steps).await?;
    job.log_cost("step", steps, &before, idle).await?;

    let victim = world.cluster.look().await.leader(0).ok_or_else(|| Stop::failed("shard 0 has no leader"))?;
    let kill = async {
        sleep(Duration::from_millis(20)).await;
        Ok::<_, Stop>(world.cluster.kill(victim).await?)
    };
    tokio::try_join!(job.train(steps), kill)?;
    job.log_leaders("after a server died").await;

    client.checkpoint(&world.url, "whole-job", CheckpointOptions::default()).await?;
    let saved = job.expected.clone();
    job.train(1).await?;
    job.compare().await?;
    client.restore(&world.url, "whole-job", RestoreOptions::default()).await?;
    job.expected = saved;
    job.join().await?;
    job.compare().await?;
    job.train(steps).await?;
    job.log_leaders("after the restore").await;
    job.compare().await
}

/// The ids and gradients of a rank's step. They are small integers, so every sum is exact.
fn batch(rank: u32, step: u64, rows: usize) -> (Vec<u64>, Vec<f32>) {
    let rank = u64::from(rank);
    let ids = (0..BATCH).map(|at| (rank * IDS_PER_WORKER + step * 5 + at) % rows as u64);
    ids.map(|id| (id, -((1 + (id + rank + step) % 3) as f32))).unzip()
}

impl Rank {
    /// Returns the rows that it pulled from each table.
    async fn step(&mut self, ids: &[u64], gradients: &[f32]) -> Outcome<Vec<Vec<f32>>> {
        let mut rows = vec![vec![0.0; ids.len()]; self.tables.len()];
        let pull = |(table, out)| PullPart::Rows { table, ids, out: Vec::as_mut_slice(out) };
        self.worker.pull_parts(&mut Vec::from_iter(self.tables.iter().zip(&mut rows).map(pull))).await?;
        let push = |table| PushPart::Rows { table, ids, gradients };
        self.worker.push_parts(&Vec::from_iter(self.tables.iter().map(push))).await?;
        self.worker.tick(b"").await?;
        Ok(rows)
    }
}

impl WholeJob<'_> {
    async fn join(&mut self) -> Outcome {
        let setup = &self.world.setup;
        let options = JobOptions {
            workers: setup.workers,
            dead_worker: Some(DeadWorkerPolicy::Wait),
            lease: Duration::from_secs(setup.lease_seconds),
            ..JobOptions::default()
        };
        let join = async |(rank, client): (u32, &Client)| {
            let worker = client.job("whole-job", options).await?.worker(rank).await?;
            Ok::<_, Stop>(Rank { worker, tables: try_join_all(TABLES.map(|name| client.table(name))).await? })
        };
        self.ranks = try_join_all((0..).zip(&self.clients).map(join)).await?;
        Ok(())
    }

    /// Every worker must pull exactly the sums of the earlier steps.
    async fn train(&mut self, steps: u64) -> Outcome {
        for _ in 0..steps {
            let expected = &self.expected;
            let step = async |rank: &mut Rank| {
                let (number, step) = (rank.worker.rank(), rank.worker.clock());
                let (ids, gradients) = batch(number, step, expected.len());
                let wanted = Vec::from_iter(ids.iter().map(|id| expected[*id as usize]));
                for (name, rows) in TABLES.iter().zip(rank.step(&ids, &gradients).await?) {
                    if rows != wanted {
                        let what = format!("rank {number} pulled {rows:?} in step {step}, not {wanted:?}");
                        return Err(Stop::wrong(name, what));
                    }
                }
                Ok((ids, gradients))
            };
            for (ids, gradients) in try_join_all(self.ranks.iter_mut().map(step)).await? {
                ids.iter().zip(gradients).for_each(|(id, gradient)| self.expected[*id as usize] -= gradient);
            }
        }
        Ok(())
    }

    async fn compare(&self) -> Outcome {
        let ids = Vec::from_iter(0..self.expected.len() as u64);
        for name in TABLES {
            let rows = self.world.client().table(name).await?.pull_vec(&ids).await?;
            if let Some(id) = (0..rows.len()).find(|id| rows[*id] != self.expected[*id]) {
                return Err(Stop::wrong(
                    name,
                    format_args!("row {id} is {}, not {}", rows[id], self.expected[id]),
                ));
            }
            self.world.comparisons.update(|count| count + 1);
        }
        Ok(())
    }

    /// Messages and time are read first if `is_end`, and else last, so that the poll itself is not counted.
    async fn counts(&self, is_end: bool) -> Outcome<Counts> {
        let now = || (self.world.now(), self.world.settings.host.messages().unwrap_or(0));
        let (before, look) = (now(), self.world.cluster.await_leaders().await?);
        let (at, messages) = if is_end { before } else { now() };
        let shard_entries = look.committed().map_err(Stop::failed)?.values().sum();
        Ok(Counts { at, messages, shard_entries, meta_entries: look.meta_committed().unwrap_or(0) })
    }

    /// Messages per second while no worker does anything, and the counts after that.
    async fn idle_rate(&self) -> Outcome<(f64, Counts)> {
        // Groups take a moment to fall asleep.
        sleep(IDLE).await;
        let before = self.counts(false).await?;
        sleep(IDLE).await;
        let messages = self.world.settings.host.messages().unwrap_or(0) - before.messages;
        Ok((messages as f64 / (self.world.now() - before.at).as_secs_f64(), self.counts(false).await?))
    }

    async fn log_cost(&self, unit: &str, count: u64, before: &Counts, idle_rate: f64) -> Outcome {
        let (now, count) = (self.counts(true).await?, count as f64);
        let seconds = (now.at - before.at).as_secs_f64();
        self.world.log(format_args!(
            "per {unit}: {:.0} messages, {:.1} shard entries, {:.1} meta entries ({seconds:.2} s in all, \
             {idle_rate:.0} idle messages per second)",
            ((now.messages - before.messages) as f64 - idle_rate * seconds) / count,
            (now.shard_entries - before.shard_entries) as f64 / count,
            now.meta_entries.saturating_sub(before.meta_entries) as f64 / count,
        ));
        Ok(())
    }

    async fn log_leaders(&self, when: &str) {
        let look = self.world.cluster.look().await;
        let led = Vec::from_iter(look.answering().into_iter().map(|node| look.led_by(node)));
        let (least, most) = (led.iter().min().unwrap_or(&0), led.iter().max().unwrap_or(&0));
        self.world.log(format_args!("leaders {when}: {least} to {most} on each of {} servers", led.len()));
    }
}
