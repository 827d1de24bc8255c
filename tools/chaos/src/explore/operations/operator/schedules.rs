//! Schedules through faults, and two jobs of one name that share a target: a job and its restored copy, or its successor.
//!
//! Each schedule saves every step and keeps only its last checkpoint, so a checkpoint's step identifies its job.

use std::time::Duration;

use evershard::{CheckpointSchedule, Client, Job, JobOptions, RestoreOptions, definition};
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::explore::finding::{Outcome, Stop};
use crate::explore::operations::backups::is_in_the_way;
use crate::explore::operations::faults::{Faulty, hold};
use crate::explore::operations::target::listing;
use crate::explore::operations::tenants::limits::drop_all;
use crate::explore::turn::Turn;
use crate::explore::world::{POWER, connect};

/// Of the job and its table.
const NAME: &str = "model";
/// Outlasts every fault.
const WORKER_LEASE: Duration = Duration::from_mins(10);
/// A schedule that is not paused takes its checkpoint within this time.
const DRILL_LASTS: Duration = Duration::from_secs(2);
/// Together they outlast a schedule's pause after a failure.
const RESTARTS_MAX: u32 = 6;
const RESTART_EVERY: Duration = Duration::from_secs(4);

/// A namespace that only one operation uses.
pub(super) struct Project<'a> {
    turn: &'a Turn<'a>,
    pub(super) namespace: String,
}

impl<'a> Project<'a> {
    /// Also returns a client of the history's cluster.
    pub(super) async fn new(turn: &'a Turn<'a>) -> Outcome<(Self, Client)> {
        let namespace = turn.world.unique_name("project");
        let client = turn.world.connect_to(&namespace).await?;
        Ok((Project { turn, namespace }, client))
    }

    pub(super) async fn start_other_cluster(&self) -> Outcome<(Cluster, Client)> {
        let world = self.turn.world;
        let cluster = world.cluster.start_another(&world.dir.join(&self.namespace)).await?;
        let client = connect(&cluster, &world.settings, &self.namespace).await?;
        Ok((cluster, client))
    }

    fn schedule(&self) -> CheckpointSchedule {
        CheckpointSchedule { url: self.turn.world.url.clone(), every_ms: 0, every_steps: 1, keep_last: 1 }
    }

    /// Creates or continues the job, which must be at step `from`.
    async fn train(&self, client: &Client, from: u64, to: u64) -> Outcome {
        let table = client.create_table(definition::sparse(NAME, 1, definition::sgd(1.0))).await?;
        let job = open_job(client).await?;
        if from == 0 {
            job.set_checkpoints(self.schedule()).await?;
        }
        let (mut worker, mut row) = (job.worker(0).await?, [0.0]);
        for step in from..to {
            worker.pull(&table, &[0], &mut row).await?;
            if (worker.clock(), row) != (step, [step as f32]) {
                let what = format_args!("expected step {step}, found {row:?} at step {}", worker.clock());
                return Err(Stop::wrong("schedule", what));
            }
            worker.push(&table, &[0], &[-1.0]).await?;
            worker.tick(&[]).await?;
        }
        self.turn.progress();
        Ok(worker.leave().await?)
    }

    /// The names and steps of the checkpoints, the newest last.
    async fn saved(&self) -> Outcome<(Vec<String>, Vec<u64>)> {
        let listed = listing(self.turn, &self.namespace).await?.into_iter();
        Ok(listed.filter_map(|one| Some((one.name, *one.steps.get(NAME)?))).unzip())
    }

    /// Waits until the newest checkpoint is of `step`, and returns its name.
    async fn await_saved(&self, step: u64) -> Outcome<String> {
        loop {
            let (mut names, steps) = self.saved().await?;
            if let Some(name) = names.pop().filter(|_| steps.last() == Some(&step)) {
                self.turn.progress();
                return Ok(name);
            }
            self.turn
                .wait_for(format_args!("a checkpoint of step {step} after {steps:?} in {}", self.namespace))
                .await;
        }
    }

    async fn restore(&self, client: &Client, step: u64) -> Outcome {
        let world = self.turn.world;
        loop {
            let (from, name) = (world.now(), self.await_saved(step).await?);
            match client.restore(&world.url, &name, RestoreOptions::default()).await {
                Ok(_) => return Ok(()),
                Err(error) if is_in_the_way(&error) || world.was_disturbed(from).await => {
                    self.turn.wait_for(format_args!("the restore of {name}: {error}")).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    pub(super) async fn remove(&self, client: &Client) {
        self.turn.until(async || drop_all(client).await.map_err(|error| error.to_string())).await;
    }
}

async fn open_job(client: &Client) -> Outcome<Job> {
    Ok(client.job(NAME, JobOptions { lease: WORKER_LEASE, ..JobOptions::default() }).await?)
}

/// Keeps a worker in a job during the next steps. Once their faults are over, the job's first step must get a checkpoint,
/// also from a schedule that `is_hourly` if the meta leader keeps restarting.
pub(super) async fn live(turn: &Turn<'_>, is_hourly: bool) -> Outcome<bool> {
    let (project, client) = Project::new(turn).await?;
    client.create_table(definition::sparse(NAME, 1, definition::sgd(1.0))).await?;
    let hourly = CheckpointSchedule { every_ms: 3_600_000, every_steps: 0, ..project.schedule() };
    let job = open_job(&client).await?;
    job.set_checkpoints(if is_hourly { hourly } else { project.schedule() }).await?;
    let mut worker = job.worker(0).await?;
    hold(turn, Duration::ZERO).await;
    worker.tick(&[]).await?;
    for _ in 0..RESTARTS_MAX {
        if !is_hourly || !project.saved().await?.1.is_empty() {
            break;
        }
        sleep(RESTART_EVERY).await;
        let (world, _power) = (turn.world, turn.world.lock(POWER).await);
        if let Some(leader) = world.look().await.meta_leader() {
            let _faulty = Faulty::new(world);
            world.cluster.kill(leader).await?;
            world.cluster.start_node(leader).await?;
        }
    }
    project.await_saved(1).await?;
    worker.leave().await?;
    project.remove(&client).await;
    Ok(true)
}

/// Restores another cluster's job, and leaves it idle while that cluster is down. Its schedule must continue there afterwards.
pub(super) async fn idle_copy(turn: &Turn<'_>, outage_seconds: u64) -> Outcome<bool> {
    let (project, copy) = Project::new(turn).await?;
    let (other, production) = project.start_other_cluster().await?;
    project.train(&production, 0, 1).await?;
    project.restore(&copy, 1).await?;
    turn.begin();
    other.kill(1).await?;
    for _ in 0..outage_seconds {
        sleep(Duration::from_secs(1)).await;
        turn.progress();
    }
    other.start_node(1).await?;
    project.train(&production, 1, 2).await?;
    project.await_saved(2).await?;
    drop((production, other));
    project.remove(&copy).await;
    Ok(true)
}

/// Another cluster restores a running job and trains it further. Only the original may write checkpoints.
pub(super) async fn drill(turn: &Turn<'_>) -> Outcome<bool> {
    let (project, production) = Project::new(turn).await?;
    project.train(&production, 0, 1).await?;
    let (other, drill) = project.start_other_cluster().await?;
    project.restore(&drill, 1).await?;
    turn.begin();
    project.train(&drill, 1, 3).await?;
    hold(turn, DRILL_LASTS).await;
    let (_, steps) = project.saved().await?;
    drop((drill, other));
    if steps != [1] {
        let what = format_args!("production saved step 1, but after a drill its target has {steps:?}");
        return Err(Stop::wrong("schedule", what));
    }
    project.train(&production, 1, 2).await?;
    project.await_saved(2).await?;
    project.remove(&production).await;
    Ok(true)
}

/// Restores the job of a cluster that was killed, while it ran or after it `had_stopped`. The copy trains, and must leave the
/// target alone until its schedule is set again.
pub(super) async fn take_over(turn: &Turn<'_>, had_stopped: bool) -> Outcome<bool> {
    let (project, successor) = Project::new(turn).await?;
    let (other, lost) = project.start_other_cluster().await?;
    project.train(&lost, 0, 1).await?;
    project.await_saved(1).await?;
    let worker = if had_stopped { None } else { Some(open_job(&lost).await?.worker(0).await?) };
    sleep(DRILL_LASTS).await;
    drop((other, worker, lost));
    turn.begin();
    project.restore(&successor, 1).await?;
    project.train(&successor, 1, 2).await?;
    hold(turn, DRILL_LASTS).await;
    let (_, steps) = project.saved().await?;
    if steps != [1] {
        return Err(Stop::wrong(
            "schedule",
            format_args!("a job saved step 1, but its restored copy left {steps:?}"),
        ));
    }
    open_job(&successor).await?.set_checkpoints(project.schedule()).await?;
    project.train(&successor, 2, 3).await?;
    project.await_saved(3).await?;
    project.remove(&successor).await;
    Ok(true)
}

/// Removes a finished job, and trains another under its name. The first one's last checkpoint must remain.
pub(super) async fn reuse_name(turn: &Turn<'_>) -> Outcome<bool> {
    let (project, client) = Project::new(turn).await?;
    project.train(&client, 0, 4).await?;
    project.await_saved(4).await?;
    turn.begin();
    project.remove(&client).await;
    // The second checkpoint begins after the first one's prune.
    for step in 0..2 {
        project.train(&client, step, step + 1).await?;
        project.await_saved(step + 1).await?;
    }
    let (_, steps) = project.saved().await?;
    if !steps.contains(&4) {
        let what = format_args!("a removed job saved step 4, but its namesake left only {steps:?}");
        return Err(Stop::wrong("schedule", what));
    }
    project.remove(&client).await;
    Ok(true)
}
