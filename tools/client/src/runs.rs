//! Recovery points, discarded runs and forgotten ids. For the Python package and `evershardctl`; not a stable interface.

use std::time::Duration;

use evershard_proto::cluster_version::{CLUSTER_VERSION_RELEASES, CLUSTER_VERSION_TEXT_KEY};
use evershard_proto::v1::run_service_client::RunServiceClient;
use evershard_proto::v1::{
    FinishForgettingRequest, KeepRecoveryPointsRequest, ListForgettingsRequest, ListKeptRequest,
    MarkWritesRequest, RemoveDiscardedRunRequest, TextKey,
};
pub use evershard_proto::v1::{
    ForgetReply, ForgetRequest, ListForgettingsReply, ListKeptReply, RecoveryStatus, SwapRunRequest,
};

use crate::job_call::PATIENCE;
use crate::local_state::LocalStates;
use crate::{Client, Error};

/// The servers wait for a mirror to be stored, or for a recovery point.
const SLOW_PATIENCE: Duration = Duration::from_secs(30);

/// Whether all servers are known to have the calls of this cluster version.
async fn is_served(client: &Client, version: u32) -> Result<bool, Error> {
    let is_known = client.inner.routing.known().is_some_and(|it| it.routing.cluster_version >= version);
    Ok(is_known || client.admin().confirmed_routing().await?.cluster_version >= version)
}

/// Makes the cluster keep recovery points of the worker's job and `tables`, and waits up to `wait` for the first.
pub async fn keep_recovery_points(
    states: &LocalStates,
    tables: Vec<String>,
    wait: Duration,
) -> Result<RecoveryStatus, Error> {
    let wait_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
    let request = &KeepRecoveryPointsRequest { worker: Some(states.worker), tables, wait_ms };
    let ask =
        |channel| async move { RunServiceClient::new(channel).keep_recovery_points(request.clone()).await };
    let inner = &states.client.inner;
    inner.jobs.ask("keep recovery points", inner.deadline() + wait, PATIENCE + wait, ask).await
}

/// Sets a run aside, brings back the discarded one, or both.
pub async fn swap(client: &Client, request: &SwapRunRequest) -> Result<(), Error> {
    let ask = |channel| async move { RunServiceClient::new(channel).swap_run(request.clone()).await };
    let inner = &client.inner;
    inner.jobs.ask("set a run aside", inner.deadline() + SLOW_PATIENCE, SLOW_PATIENCE, ask).await?;
    inner.untie(Some(request.job)).await;
    client.admin().confirmed_routing().await.map(drop)
}

/// Removes the discarded run that has this name and job.
pub async fn remove_discarded(client: &Client, name: &str, job: u64) -> Result<(), Error> {
    let request = &RemoveDiscardedRunRequest { name: name.to_owned(), job };
    let ask =
        |channel| async move { RunServiceClient::new(channel).remove_discarded_run(request.clone()).await };
    client.inner.jobs.ask("remove a discarded run", client.inner.deadline(), PATIENCE, ask).await.map(drop)
}

/// The namespace's discarded runs and recovery points.
pub async fn list_kept(client: &Client) -> Result<ListKeptReply, Error> {
    let ask = |channel| async move { RunServiceClient::new(channel).list_kept(ListKeptRequest {}).await };
    client.inner.jobs.ask("list the discarded runs", client.inner.deadline(), PATIENCE, ask).await
}

/// The cluster's key for stored text, which is `proposed` if it has had none. `None` below cluster version 16.
pub async fn text_key(client: &Client, proposed: Vec<u8>) -> Result<Option<Vec<u8>>, Error> {
    if !is_served(client, CLUSTER_VERSION_TEXT_KEY).await? {
        return Ok(None);
    }
    let request = &TextKey { key: proposed.into() };
    let ask = |channel| async move { RunServiceClient::new(channel).get_text_key(request.clone()).await };
    let reply = client.inner.jobs.ask("get the key for text", client.inner.deadline(), PATIENCE, ask).await?;
    Ok(Some(reply.key.into()))
}

/// Keeps a checkpoint from having a later direct write of the job without the earlier ones. While the job is at `awaited_clock`,
/// checkpoints wait for the next call of the worker with this `epoch`. It does nothing below cluster version 16.
pub async fn mark_writes(client: &Client, job: &str, epoch: u64, awaited_clock: u64) -> Result<(), Error> {
    if !is_served(client, CLUSTER_VERSION_RELEASES).await? {
        return Ok(());
    }
    let request = &MarkWritesRequest { job: job.to_owned(), epoch, awaited_clock };
    let ask = |channel| async move { RunServiceClient::new(channel).mark_writes(request.clone()).await };
    client.inner.jobs.ask("mark a run's writes", client.inner.deadline(), PATIENCE, ask).await.map(drop)
}

/// Records that ids are forgotten. The caller then removes their rows, and calls [`finish_forgetting`].
pub async fn forget(client: &Client, request: &ForgetRequest) -> Result<ForgetReply, Error> {
    if !is_served(client, CLUSTER_VERSION_RELEASES).await? {
        return Err(Error::invalid(format!(
            "forgetting ids needs cluster version {CLUSTER_VERSION_RELEASES}: upgrade the servers, and run \
             `evershardctl cluster raise-version`"
        )));
    }
    let ask = |channel| async move { RunServiceClient::new(channel).forget(request.clone()).await };
    let inner = &client.inner;
    inner.jobs.ask("record forgotten ids", inner.deadline() + SLOW_PATIENCE, SLOW_PATIENCE, ask).await
}

/// The namespace's records of forgotten ids, or those of one `table`. Unless `id` is 0, only that one, and in full.
pub async fn list_forgettings(client: &Client, table: &str, id: u64) -> Result<ListForgettingsReply, Error> {
    if !is_served(client, CLUSTER_VERSION_RELEASES).await? {
        return Ok(ListForgettingsReply::default());
    }
    let request = &ListForgettingsRequest { table: table.to_owned(), id };
    let ask = |channel| async move { RunServiceClient::new(channel).list_forgettings(request.clone()).await };
    client.inner.jobs.ask("list the forgotten ids", client.inner.deadline(), PATIENCE, ask).await
}

/// Records that the namespace no longer has the old rows of a record's ids.
pub async fn finish_forgetting(client: &Client, id: u64) -> Result<(), Error> {
    let request = FinishForgettingRequest { id };
    let ask = |channel| async move { RunServiceClient::new(channel).finish_forgetting(request).await };
    client.inner.jobs.ask("record removed rows", client.inner.deadline(), PATIENCE, ask).await.map(drop)
}
