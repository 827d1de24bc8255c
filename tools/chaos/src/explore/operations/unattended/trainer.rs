//! The only worker of a BSP job with local state. Its rows, cursor and state all follow from its clock.

use evershard::local_state::{self, LocalState, LocalStates};
use evershard::{Client, Error, Worker};

use super::Attempt;
use crate::explore::finding::Stop;
use crate::explore::model::encode;

pub(super) const DIM: usize = 4;
/// Each step adds 1 to these rows.
const IDS: [u64; 8] = [0, 1, 2, 3, 4, 5, 6, 7];

pub(super) fn state_table(job: &str) -> String {
    format!("evershard.state.{job}")
}

/// The ids and rows of a clock's state. Each overwrites the state of two steps before.
fn state_at(clock: u64) -> ([u64; 8], Vec<f32>) {
    let ids = IDS.map(|id| 2 * id + clock % 2);
    (ids, encode(&ids, DIM, 1000.0 + clock as f32))
}

/// Writes the state of the last of `clocks`, and records that the table has all of them.
pub(super) async fn upload(
    client: &Client,
    job: &str,
    states: &LocalStates,
    clocks: &[u64],
) -> Result<(), Error> {
    if let Some((ids, rows)) = clocks.last().copied().map(state_at) {
        client.table(&state_table(job)).await?.assign(&ids, &rows).await?;
    }
    record(client, job, states, clocks).await
}

/// Sets the next version of the record, so only fencing can refuse it.
pub(super) async fn record(
    client: &Client,
    job: &str,
    states: &LocalStates,
    clocks: &[u64],
) -> Result<(), Error> {
    let version = local_state::read(client, job, 0).await?.state.map_or(0, |state| state.version) + 1;
    let (table, clocks) = (state_table(job), clocks.to_vec());
    states.set(LocalState { version, clocks, table, ..LocalState::default() }).await
}

pub(super) struct Trainer {
    /// Also the name of its table.
    pub(super) job: &'static str,
    pub(super) client: Client,
    pub(super) worker: Worker,
}

impl Trainer {
    /// Uploads each state before the step that leads to it, so no checkpoint waits.
    pub(super) async fn train_to(&mut self, end: u64) -> Attempt {
        for clock in self.worker.clock()..end {
            upload(&self.client, self.job, &LocalStates::of(&self.worker), &[clock, clock + 1]).await?;
            self.step().await?;
            self.expect_at(clock + 1).await?;
        }
        Ok(())
    }

    /// Keeps only the current state, and then ends a step. Only a restore can bring back the earlier state.
    pub(super) async fn step_without_upload(&mut self) -> Result<(), Error> {
        let clock = self.worker.clock();
        record(&self.client, self.job, &LocalStates::of(&self.worker), &[clock]).await?;
        let (ids, rows) = state_at(clock + 1);
        self.client.table(&state_table(self.job)).await?.assign(&ids, &vec![0.0; rows.len()]).await?;
        self.step().await
    }

    async fn step(&mut self) -> Result<(), Error> {
        let (table, cursor) = (self.client.table(self.job).await?, (self.worker.clock() + 1).to_le_bytes());
        self.worker.push(&table, &IDS, &encode(&IDS, DIM, -1.0)).await?;
        self.worker.tick(&cursor).await
    }

    /// The cluster has the clock, rows and local state of this step.
    pub(super) async fn expect_at(&self, clock: u64) -> Attempt {
        let (ids, expected_state) = state_at(clock);
        let (mut rows, mut state) = (vec![0.0; IDS.len() * DIM], vec![0.0; ids.len() * DIM]);
        self.worker.pull(&self.client.table(self.job).await?, &IDS, &mut rows).await?;
        self.client.table(&state_table(self.job)).await?.pull(&ids, &mut state).await?;
        let record = local_state::read(&self.client, self.job, 0).await?;
        let (own, cursor) = (self.worker.clock(), self.worker.cursor());
        if (own, record.clock) == (clock, clock)
            && cursor == clock.to_le_bytes()
            && rows == encode(&IDS, DIM, clock as f32)
            && state == expected_state
            && record.state.as_ref().is_some_and(|state| state.clocks.contains(&clock))
        {
            return Ok(());
        }
        let what = format!(
            "job {} should be at step {clock}, but has clock {own}, cursor {cursor:?}, rows {rows:?}, state \
             {state:?} and {record:?}",
            self.job
        );
        Err(Stop::wrong("unattended", what).into())
    }
}
