//! Registers: a few rows and blocks of tensors that several clients assign and read all the time, in the history of which everything must have
//! an order.
//!
//! Each client visits every register by itself, so that one whose shard has no leader keeps nobody from the others.
//! What clients do goes into the `record`; the `audit` takes it out again, a second later, and judges it (`linearizability`). Reads that followers
//! may answer have no place in that order: they are held against `freshness` as they come.
//!
//! Invariant: each value is assigned once, under one number however often it is sent. So each read names the assignment that it saw.

mod audit;
mod freshness;
mod record;
mod row;
mod visitor;

use std::sync::Arc;
use std::time::Duration;

use evershard::{ClientOptions, Error, definition};
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;

use crate::checks::Checks;
use crate::endpoints::Endpoints;
use audit::audit;
use freshness::Freshness;
use record::Record;
use row::FLOATS;
use visitor::{Place, Visitor};

/// Registers that are rows. Few, so that clients meet; enough for several shards.
const ROWS: usize = 6;
/// Those behind them are dense tensors of a block each, read by version.
const BLOCKS: usize = 2;
const REGISTERS: usize = ROWS + BLOCKS;
/// With one client there is no order to get wrong; many at once leave more orders open than say anything.
const CLIENTS_MIN: u64 = 2;
const CLIENTS_MAX: u64 = 4;
const DEADLINE: Duration = Duration::from_secs(20);

/// Lets clients use registers of a table and of tensors of their own until `stop`. The task ends when the last answer was judged.
pub(super) async fn start(
    endpoints: &Endpoints,
    table: &str,
    clients: u64,
    seed: u64,
    checks: &Arc<Checks>,
    stop: &CancellationToken,
) -> Result<JoinHandle<()>, Error> {
    let definition = definition::sparse(table, FLOATS as u32, None);
    let (record, freshness) = (Arc::new(Record::new(REGISTERS)), Arc::new(Freshness::new(REGISTERS)));
    let mut visitors = JoinSet::new();
    for client in 0..clients.clamp(CLIENTS_MIN, CLIENTS_MAX) {
        let options = ClientOptions { deadline: DEADLINE, ..ClientOptions::default() };
        let connection = endpoints.connect(options).await?;
        let table = connection.create_table(definition.clone()).await?;
        let tensors = (ROWS..REGISTERS).map(|register| {
            definition::dense(&format!("{}-{register}", definition.name), &[FLOATS as u64], None)
        });
        let tensors = connection.create_tensors(tensors.collect()).await?.into_iter();
        let rows = std::iter::repeat_n(table, ROWS).map(Place::Row);
        let blocks = tensors.map(|tensor| Place::Block { tensor, version: None, copy: [0.0; FLOATS] });
        for (register, place) in rows.chain(blocks).enumerate() {
            let (record, freshness) = (Arc::clone(&record), Arc::clone(&freshness));
            let visitor = Visitor::new(client, register, place, record, freshness, seed);
            let (checks, stop) = (Arc::clone(checks), stop.clone());
            visitors.spawn(async move { visitor.visit(&checks, &stop).await });
        }
    }
    Ok(tokio::spawn(audit(visitors, record, Arc::clone(checks))))
}
