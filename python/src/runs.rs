//! Discarded runs, and the rules about runs that the Python half shares with `evershardctl`.

use evershard::runs::{self, SwapRunRequest};
use evershard::{Client, Error};
use pyo3::prelude::*;

/// See [`evershard_proto::run::shared_table`].
#[pyfunction(name = "_shared_table")]
pub(crate) fn shared_table(
    run: &str,
    own: Vec<String>,
    jobs: Vec<(String, Option<Vec<String>>)>,
) -> Option<(String, String)> {
    evershard_proto::run::shared_table(run, &own, &jobs).map(|(table, job)| (table.into(), job.into()))
}

/// Sets the run with this job aside, with `tables` and its local state. It drops one that has not trained.
pub(crate) async fn discard(
    client: &Client,
    name: String,
    job: u64,
    tables: Vec<String>,
    stopped_epoch: u64,
) -> Result<(), Error> {
    runs::swap(client, &SwapRunRequest { name, job, tables, stopped_epoch, returning_job: 0 }).await
}

/// The name, step and bytes of each discarded run.
pub(crate) async fn discarded(client: &Client) -> Result<Vec<(String, u64, u64)>, Error> {
    let kept = runs::list_kept(client).await?;
    Ok(kept.discarded.into_iter().map(|run| (run.name, run.step, run.bytes)).collect())
}

pub(crate) type Forgetting = (u64, bool, Vec<u8>);

/// The id of each record that covers the table, and whether it is finished. Unless `id` is 0, only that one, with the bytes of its ids.
pub(crate) async fn forgettings(client: &Client, table: &str, id: u64) -> Result<Vec<Forgetting>, Error> {
    let listed = evershard::runs::list_forgettings(client, table, id).await?;
    Ok(listed
        .forgettings
        .into_iter()
        .map(|record| (record.id, record.is_finished, record.ids.into()))
        .collect())
}
