//! Checkpoints of a namespace: created and restored. The servers do the work.
//!
//! Invariant: a call is made again only while no node has begun on it. Once one has, its error is the answer: nobody can tell from here
//! whether a second try would find the first one's work.
//!
//! Not here: what is in a checkpoint, looking at one (`evershardctl checkpoint`).

use std::collections::HashMap;
use std::time::Duration;

use evershard_proto::v1::checkpoint_service_client::CheckpointServiceClient;
use evershard_proto::v1::create_checkpoint_event::Event as CreateEvent;
use evershard_proto::v1::restore_checkpoint_event::Event as RestoreEvent;
use evershard_proto::v1::{
    CreateCheckpointEvent, CreateCheckpointRequest, ErrorKind, RestoreCheckpointEvent,
    RestoreCheckpointRequest, RestoreJobRequest,
};
use futures_util::future::BoxFuture;

pub use evershard_proto::v1::{CheckpointDone, CheckpointSchedule, RestoreDone, RestorePlan, Retention};

use crate::Error;
use crate::context::Inner;
use crate::error::detail_of;
use crate::options::check_namespace;
use crate::retry::{CHECKPOINT_RESTARTS_MAX, call_id};

/// For a node to begin: the stream that it opens has no deadline.
const BEGIN_WITHIN: Duration = Duration::from_secs(30);

/// Options for [`crate::Client::checkpoint`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CheckpointOptions {
    /// Labels to store with the checkpoint. `evershardctl checkpoint show` prints them.
    pub metadata: HashMap<String, String>,
    /// Writes a full checkpoint instead of an incremental one.
    pub base: bool,
    /// How long to wait for workers to finish their current step. Defaults to 60 seconds.
    pub hold_within: Option<Duration>,
}

/// Options for [`crate::Client::restore`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestoreOptions {
    /// Restores only these tables, and leaves other tables and jobs unchanged. If empty, restores everything.
    pub tables: Vec<String>,
    /// The number of shards after the restore. 0 keeps the current number.
    pub shards: u32,
    /// The number of replicas per shard after the restore. 0 keeps the current number.
    pub replicas: u32,
}

fn failed(status: &tonic::Status) -> Error {
    let detail = detail_of(status);
    Error::refused(detail.kind(), detail.message)
}

fn broken_off(what: &str) -> Error {
    Error::refused(ErrorKind::Unavailable, format!("the node ended the call without a {what}"))
}

pub(crate) fn create<'a>(
    inner: &'a Inner,
    url: &'a str,
    name: &'a str,
    options: CheckpointOptions,
) -> BoxFuture<'a, Result<CheckpointDone, Error>> {
    Box::pin(async move {
        let hold_ms = options.hold_within.unwrap_or_default().as_millis();
        let request = CreateCheckpointRequest {
            url: url.into(),
            name: name.into(),
            metadata: options.metadata,
            base: options.base,
            hold_within_ms: u32::try_from(hold_ms).unwrap_or(u32::MAX),
            forwarded: false,
            jobs: inner.joined.lock().clone(),
            nonce: call_id(),
        };
        for _ in 0..CHECKPOINT_RESTARTS_MAX {
            if let Ok(done) = create_once(inner, &request).await? {
                return Ok(done);
            }
        }
        create_once(inner, &request).await?
    })
}

/// The inner error means that the coordinator went down, or no longer leads.
async fn create_once(
    inner: &Inner,
    request: &CreateCheckpointRequest,
) -> Result<Result<CheckpointDone, Error>, Error> {
    let ask = |channel| async move {
        CheckpointServiceClient::new(channel).create_checkpoint(request.clone()).await
    };
    let mut events = inner.jobs.ask("create a checkpoint", inner.deadline(), BEGIN_WITHIN, ask).await?;
    loop {
        match events.message().await {
            Ok(Some(CreateCheckpointEvent { event: Some(CreateEvent::Done(done)) })) => return Ok(Ok(done)),
            Ok(Some(_)) => {}
            Ok(None) => return Ok(Err(broken_off("checkpoint"))),
            Err(status) => {
                let reason = evershard_proto::failure::detail_of(&status);
                let is_interrupted = reason.is_none_or(|reason| reason.kind() == ErrorKind::NotLeader);
                return if is_interrupted { Ok(Err(failed(&status))) } else { Err(failed(&status)) };
            }
        }
    }
}

pub(crate) fn restore<'a>(
    inner: &'a Inner,
    namespace: Option<&'a str>,
    url: &'a str,
    name: &'a str,
    options: RestoreOptions,
) -> BoxFuture<'a, Result<RestoreDone, Error>> {
    Box::pin(async move {
        if let Some(source) = namespace {
            check_namespace(source)?;
        }
        let request = RestoreCheckpointRequest {
            from_namespace: namespace.unwrap_or_default().to_owned(),
            url: url.into(),
            name: name.into(),
            tables: options.tables,
            shards: options.shards,
            replicas: options.replicas,
            ..RestoreCheckpointRequest::default()
        };
        let deadline = inner.deadline();
        let events = inner
            .jobs
            .ask("restore a checkpoint", deadline, BEGIN_WITHIN, |channel| {
                let request = request.clone();
                async move { CheckpointServiceClient::new(channel).restore_checkpoint(request).await }
            })
            .await?;
        await_restore(inner, events).await
    })
}

pub(crate) fn restore_job(
    inner: &Inner,
    request: RestoreJobRequest,
) -> BoxFuture<'_, Result<RestoreDone, Error>> {
    Box::pin(async move {
        let ask = |channel| {
            let request = request.clone();
            async move { CheckpointServiceClient::new(channel).restore_job(request).await }
        };
        let events = inner.jobs.ask("restore a job", inner.deadline(), BEGIN_WITHIN, ask).await?;
        await_restore(inner, events).await
    })
}

async fn await_restore(
    inner: &Inner,
    mut events: tonic::Streaming<RestoreCheckpointEvent>,
) -> Result<RestoreDone, Error> {
    while let Some(event) = events.message().await.map_err(|status| failed(&status))? {
        if let Some(RestoreEvent::Done(done)) = event.event {
            inner.untie(None).await;
            // The groups that this client knows may be no more. The restore is done, whether or not a node tells of them now.
            let _ = inner.admin.routing().await;
            let _ = inner.refresh_numbers().await;
            return Ok(done);
        }
    }
    Err(broken_off("result"))
}
