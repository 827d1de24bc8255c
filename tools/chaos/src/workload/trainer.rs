//! One client: pushes, remembers what was acknowledged, and now and then reads its own rows.

use std::time::Duration;

use evershard::{Client, ClientOptions, Error, StatsSnapshot, Table, TableDefinition};
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::batch::{Batch, own_ids, shared_ids};
use super::ledger::Ledger;
use super::settle::{self, Settled};
use crate::checks::{Checks, Promise};
use crate::endpoints::Endpoints;

/// Between two pushes: the cluster's machine has other things to do as well.
const PAUSE: Duration = Duration::from_millis(4);
/// Own rows are read after so many pushes.
const READ_EVERY: u64 = 8;

/// A client with a session of its own.
#[derive(Debug)]
pub(super) struct Trainer {
    number: u64,
    client: Client,
    table: Table,
    random: Mutex<StdRng>,
    ledger: Mutex<Ledger>,
}

impl Trainer {
    pub(super) async fn connect(
        endpoints: &Endpoints,
        definition: TableDefinition,
        number: u64,
        seed: u64,
    ) -> Result<Self, Error> {
        let options = ClientOptions { deadline: Duration::from_secs(20), ..ClientOptions::default() };
        let client = endpoints.connect(options).await?;
        let table = client.create_table(definition).await?;
        let mut ledger = Ledger::default();
        ledger.expect(own_ids(number).chain(shared_ids()));
        let random = StdRng::seed_from_u64(seed.wrapping_add(number));
        Ok(Trainer { number, client, table, random: Mutex::new(random), ledger: Mutex::new(ledger) })
    }

    /// Pushes until it is told to stop; the last push is followed to its end.
    pub(super) async fn train(&self, checks: &Checks, stop: &CancellationToken) {
        while !stop.is_cancelled() {
            self.push(checks).await;
            if self.ledger.lock().pushes.is_multiple_of(READ_EVERY) {
                self.read(checks).await;
            }
            sleep(PAUSE).await;
        }
    }

    /// One push, however long it takes.
    pub(super) async fn push(&self, checks: &Checks) {
        let batch = Batch::draw(&mut self.random.lock(), self.number);
        self.ledger.lock().begin(&batch);
        let settled = settle::push(&self.table, &batch).await;
        match &settled {
            Settled::Applied => {}
            Settled::Refused(why) => {
                checks.broken(Promise::Sums, format!("client {}: a push was refused: {why}", self.number));
            }
            Settled::Torn { unknown, why, .. } if unknown.is_empty() => {
                let what = format!("client {}: a part of a push was refused: {why}", self.number);
                checks.broken(Promise::Sums, what);
            }
            Settled::Torn { unknown, why, .. } => {
                let ids = unknown.len();
                let what =
                    format!("client {}: the push outcome of {ids} rows is unknown: {why}", self.number);
                checks.unknown(Promise::Sums, what);
            }
        }
        self.ledger.lock().settle(&batch, &settled);
    }

    /// Nobody else pushes to its own rows: they are exactly what it was told, whoever answers.
    async fn read(&self, checks: &Checks) {
        let ids: Vec<u64> = own_ids(self.number).collect();
        // No answer is no wrong answer; whether there are answers again, `liveness` asks.
        let Ok(rows) = self.table.pull_vec(&ids).await else { return };
        match self.ledger.lock().first_wrong(&ids, &rows) {
            Some(wrong) => checks.broken(Promise::Reads, format!("client {}: {wrong}", self.number)),
            None => checks.held(Promise::Reads),
        }
    }

    /// Acknowledged so far.
    pub(super) fn pushes(&self) -> u64 {
        self.ledger.lock().pushes
    }

    pub(super) fn ledger(&self) -> Ledger {
        self.ledger.lock().clone()
    }

    /// The longest gap begins anew.
    pub(super) fn stats(&self) -> StatsSnapshot {
        self.client.stats(true)
    }
}
