//! The only worker of a run, which keeps its local state as the Python package does.
//!
//! Each start adds its own `gain` to one row at every step, and its state repeats that row's value. So a state from another step
//! or another start does not match the table.

use std::time::{Duration, Instant};

use evershard::local_state::{self, LocalState, LocalStates};
use evershard::mirror::Mirror;
use evershard::{Client, Error, ErrorKind, Job, Table, Worker, definition, runs};
use evershard_proto::state_table::{DIM, Note, floats_of, state_ids};
use serde_json::{Value, json};

/// A state has two parts, and ends in the middle of a row.
const STATE_BYTES: usize = 280_000;
const STORED_WITHIN: Duration = Duration::from_mins(5);

/// Why a start has failed.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A call failed.
    #[error(transparent)]
    Call(#[from] Error),
    /// No node had the state.
    #[error("the state of clock {0} is lost")]
    Lost(u64),
    /// A stale or damaged state was loaded.
    #[error("the state of clock {0} does not belong to the table's value {1}")]
    Wrong(u64, f32),
}

/// One start.
#[derive(Debug)]
pub struct MirroredRun {
    /// Dropping it loses the host.
    pub worker: Worker,
    /// It outlives the worker, as a frozen process would.
    pub mirror: Mirror,
    /// Labels its copies.
    pub id: String,
    /// Of the row, at the worker's clock.
    pub value: f32,
    gain: f32,
    table: Table,
}

/// The state that belongs to a value of the row.
#[must_use]
pub fn state_of(value: f32) -> Vec<u8> {
    value.to_le_bytes().repeat(STATE_BYTES / 4)
}

impl MirroredRun {
    /// Joins on a new host, and checks the state that the cluster has. Each start needs another `gain`.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start(client: &Client, job: &Job, gain: u16) -> Result<Self, StartError> {
        let (name, id) = (&job.definition().name, format!("start{gain}"));
        let worker = job.worker(0).await?;
        let create =
            |name: &str, dim| client.create_table(definition::sparse(name, dim, definition::sgd(1.0)));
        let (table, stored) =
            (create(name, 1).await?, create(&format!("evershard.state.{name}"), DIM).await?);
        let description = json!({ "name": name, "tables": [name] }).to_string();
        let first_row = [Note::Description.ids().start];
        if stored.pull_vec(&first_row).await?[0] == 0.0 {
            stored.assign(&first_row, &floats_of(description.as_bytes())).await?;
        }
        let (clock, value, began) = (worker.clock(), table.pull_vec(&[0]).await?[0], Instant::now());
        while local_state::mirrored(client, name, 0).await?.is_some() && began.elapsed() < STORED_WITHIN {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let states = LocalStates::of(&worker);
        loop {
            let known = local_state::read(client, name, 0).await?.state.unwrap_or_default();
            let record: Value = serde_json::from_slice(&known.record).unwrap_or_default();
            let found = record["stored"].as_array().into_iter().flatten().find(|one| one[1] == clock);
            if clock > 0 {
                let digest = found.and_then(|one| one[3].as_str()).ok_or(StartError::Lost(clock))?;
                let ids = Vec::from_iter(state_ids(0, digest, STATE_BYTES as u64));
                if stored.pull_vec(&ids).await? != floats_of(&state_of(value)) {
                    return Err(StartError::Wrong(clock, value));
                }
            }
            let (before, kept) = (found.and_then(|one| one[0].as_str()).unwrap_or(""), Vec::from_iter(found));
            let record = json!({ "format": 2, "run": id, "since": clock, "before": before, "stored": kept });
            let (table, record, clocks) =
                (stored.name().to_owned(), record.to_string().into(), vec![clock; kept.len()]);
            match states.set(LocalState { version: known.version + 1, clocks, record, table, ..known }).await
            {
                // A node has stored a copy meanwhile.
                Err(error) if error.kind() == ErrorKind::Conflict && began.elapsed() < STORED_WITHIN => {}
                set => break set?,
            }
        }
        let mirror = Mirror::new(client.clone(), &states, 0, false);
        Ok(MirroredRun { worker, mirror, id, value, gain: gain.into(), table })
    }

    /// Does all of a step but its tick.
    ///
    /// # Errors
    /// A call failed.
    pub async fn prepare(&mut self) -> Result<(), Error> {
        self.worker.push(&self.table, &[0], &[-self.gain]).await?;
        self.mirror.put(&self.id, self.worker.clock() + 1, &state_of(self.value + self.gain), 2).await
    }

    /// Takes a step.
    ///
    /// # Errors
    /// A call failed.
    pub async fn step(&mut self) -> Result<(), Error> {
        self.prepare().await?;
        self.tick().await
    }

    /// Ends a step that was prepared.
    ///
    /// # Errors
    /// A call failed.
    pub async fn tick(&mut self) -> Result<(), Error> {
        self.worker.tick(format!("evershard.run step={}", self.worker.clock() + 1).as_bytes()).await?;
        self.value += self.gain;
        Ok(())
    }

    /// Takes a step whose state no node gets.
    ///
    /// # Errors
    /// A call failed.
    pub async fn step_without_mirror(&mut self) -> Result<(), Error> {
        self.worker.push(&self.table, &[0], &[-self.gain]).await?;
        self.tick().await
    }

    /// Uploads the state, and asks for recovery points. Returns whether there is one.
    ///
    /// # Errors
    /// A call failed.
    pub async fn keep_recovery_points(&self) -> Result<bool, Error> {
        self.upload().await?;
        let tables = vec![self.table.name().to_owned()];
        let status =
            runs::keep_recovery_points(&LocalStates::of(&self.worker), tables, Duration::from_secs(1))
                .await?;
        Ok(status.is_saved)
    }

    /// Makes the state of the last step durable.
    ///
    /// # Errors
    /// A call failed.
    pub async fn upload(&self) -> Result<(), Error> {
        if !self.mirror.store(&self.id, self.worker.clock(), None).await? {
            self.mirror.store(&self.id, self.worker.clock(), Some(&state_of(self.value))).await?;
        }
        Ok(())
    }
}
