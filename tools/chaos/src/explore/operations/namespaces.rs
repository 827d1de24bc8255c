//! Two more namespaces that train, take checkpoints, restore them and fork each other.
//!
//! Each has one table and one BSP job, under a name that the default namespace uses too. Their exact state is checked
//! after each of these operations and after a restore of the default namespace, which in turn is checked after theirs.

use std::collections::BTreeMap;
use std::time::Duration;

use evershard::{
    CheckpointOptions, Client, Error, ErrorKind, JobOptions, RestoreOptions, ScanOptions, definition,
};
use tokio::time::sleep;

use super::backups::AFTERMATH;
use super::tables::{self, Reading};
use crate::explore::finding::{Outcome, Stop};
use crate::explore::world::Turn;

const NAMESPACES: [&str; 2] = ["red", "blue"];
/// Of the table and the job.
const NAME: &str = "job-bsp-cursors";
const IDS: u64 = 64;
/// Outlasts every fault, so a fenced worker is a finding.
const LEASE: Duration = Duration::from_secs(600);
const STEP_PAUSE: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Default, PartialEq)]
struct State {
    rows: BTreeMap<u64, f32>,
    clock: u64,
}

#[derive(Debug, Clone)]
struct Checkpoint {
    namespace: &'static str,
    name: String,
    state: State,
}

/// The model of the namespaces other than the default one.
#[derive(Debug, Default)]
pub(crate) struct Namespaces {
    states: BTreeMap<&'static str, State>,
    checkpoints: Vec<Checkpoint>,
    /// Steps of both, so that a step after a restore differs from the one that it replaces.
    steps: u64,
}

pub(crate) async fn train(turn: &Turn<'_>, pick: u32, steps: u32) -> Outcome<bool> {
    let _data = turn.world.data.read().await;
    let mut model = turn.world.namespaces.lock().await;
    turn.is_load.set(true);
    turn.begin();
    model.train(turn, NAMESPACES[pick as usize % 2], |done| done < steps || turn.repeats()).await?;
    model.check(turn).await?;
    Ok(true)
}

pub(crate) async fn checkpoint(turn: &Turn<'_>, pick: u32) -> Outcome<bool> {
    let _data = turn.world.data.read().await;
    let mut model = turn.world.namespaces.lock().await;
    turn.begin();
    model.checkpoint(turn, NAMESPACES[pick as usize % 2]).await?;
    model.check(turn).await?;
    Ok(true)
}

/// Restores a checkpoint into its own namespace or, with `fork`, into the other one.
pub(crate) async fn restore(turn: &Turn<'_>, pick: u32, fork: bool) -> Outcome<bool> {
    let world = turn.world;
    let _data = world.data.read().await;
    let mut model = world.namespaces.lock().await;
    if model.checkpoints.is_empty() {
        model.checkpoint(turn, NAMESPACES[0]).await?;
    }
    let count = model.checkpoints.len();
    let saved = model.checkpoints[count - 1 - pick as usize % count].clone();
    model.train(turn, saved.namespace, |done| done == 0).await?;
    let into = NAMESPACES[usize::from((saved.namespace == NAMESPACES[0]) == fork)];
    world.log(format_args!("    restoring {} of {} into {into}", saved.name, saved.namespace));
    let client = world.connect_to(into).await?;
    let from = fork.then_some(saved.namespace);
    turn.begin();
    while let Err(error) = client.restore_from(from, &world.url, &saved.name, RestoreOptions::default()).await
    {
        if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Internal) {
            return Err(error.into());
        }
        turn.wait_for(format_args!("the restore into {into}: {error}")).await;
    }
    model.states.insert(into, saved.state);
    world.note_structural_change();
    model.check(turn).await?;
    drop(model);
    tables::check_all(turn, Reading::Scan).await?;
    Ok(true)
}

impl Namespaces {
    pub(super) fn is_empty(&self) -> bool {
        self.states.is_empty()
    }

    /// Drops their tables and jobs. Their checkpoints stay.
    pub(super) async fn remove_all(&mut self, turn: &Turn<'_>) -> Outcome {
        for namespace in std::mem::take(&mut self.states).into_keys() {
            let client = turn.world.connect_to(namespace).await?;
            client.remove_job(NAME).await?;
            client.drop_table(NAME).await?;
        }
        Ok(())
    }

    /// Compares their rows, clocks and lists with the model.
    pub(super) async fn check(&self, turn: &Turn<'_>) -> Outcome {
        for (namespace, expected) in &self.states {
            let client = turn.world.connect_to(namespace).await?;
            // Without a meta leader, a node may still name the table that a restore replaced.
            let found = turn
                .until(async || read(&client).await.map_err(|error| format!("{namespace}: {error}")))
                .await;
            if found != *expected {
                return Err(Stop::wrong(namespace, format_args!("it has {found:?}, not {expected:?}")));
            }
            let (tables, jobs) = (client.routing().await?.tables.len(), client.jobs(None).await?.len());
            if (tables, jobs) != (1, 1) {
                return Err(Stop::wrong(namespace, format_args!("it lists {tables} tables and {jobs} jobs")));
            }
            turn.world.comparisons.update(|count| count + 1);
        }
        Ok(())
    }

    async fn train(
        &mut self,
        turn: &Turn<'_>,
        namespace: &'static str,
        continues: impl Fn(u32) -> bool,
    ) -> Outcome {
        let client = turn.world.connect_to(namespace).await?;
        let table = client.create_table(definition::sparse(NAME, 1, definition::sgd(1.0))).await?;
        let job = client.job(NAME, JobOptions { lease: LEASE, ..JobOptions::default() }).await?;
        let mut worker = job.worker(0).await?;
        let state = self.states.entry(namespace).or_default();
        for _ in (0..).take_while(|done| continues(*done)) {
            self.steps += 1;
            // Incremental checkpoints must carry removals, whichever namespace took the last checkpoint.
            if let Some(id) = state.rows.keys().nth(self.steps as usize % 8).copied() {
                table.remove(&[id]).await?;
                state.rows.remove(&id);
            }
            let ids: Vec<u64> = (self.steps % 7..IDS).step_by(7).collect();
            worker.push(&table, &ids, &vec![-1.0; ids.len()]).await?;
            worker.tick(&[]).await?;
            ids.into_iter().for_each(|id| *state.rows.entry(id).or_default() += 1.0);
            state.clock += 1;
            sleep(STEP_PAUSE).await;
        }
        worker.leave().await?;
        // This model allows no loss, so an unsafe recovery must wait for its survivor to catch up.
        turn.world.note_structural_change();
        Ok(())
    }

    /// Trains one step first. The checkpoint may fail only if the cluster was disturbed.
    async fn checkpoint(&mut self, turn: &Turn<'_>, namespace: &'static str) -> Outcome {
        self.train(turn, namespace, |done| done == 0).await?;
        let world = turn.world;
        let client = world.connect_to(namespace).await?;
        loop {
            let (name, from) = (world.unique_name("checkpoint"), world.now());
            let Err(error) = client.checkpoint(&world.url, &name, CheckpointOptions::default()).await else {
                self.checkpoints.push(Checkpoint { namespace, name, state: self.states[namespace].clone() });
                return Ok(());
            };
            world.look().await;
            if world.watch.borrow().last_disturbance + AFTERMATH <= from {
                return Err(error.into());
            }
            turn.wait_for(format_args!("a checkpoint of {namespace}: {error}")).await;
        }
    }
}

async fn read(client: &Client) -> Result<State, Error> {
    let jobs = client.jobs(Some(NAME)).await?;
    let clock = jobs.iter().flat_map(|job| &job.workers).map(|worker| worker.clock).sum();
    let (mut scan, mut rows) = (client.table(NAME).await?.scan(ScanOptions::default()), BTreeMap::new());
    while let Some(piece) = scan.next_piece().await? {
        rows.extend(piece.ids.into_iter().zip(piece.values));
    }
    Ok(State { rows, clock })
}
