//! Checkpoints of a namespace: created, restored, and made on a schedule. The servers do the work.
//!
//! Invariant: a call is made again only while no node has begun on it. Once one has, its error is the answer: nobody can tell from here
//! whether a second try would find the first one's work.
//!
//! Not here: what is in a checkpoint, looking at one (`evershardctl checkpoint`).

use std::collections::HashMap;
use std::time::{Duration, Instant};

use evershard_proto::v1::checkpoint_service_client::CheckpointServiceClient;
use evershard_proto::v1::create_checkpoint_event::Event as CreateEvent;
use evershard_proto::v1::restore_checkpoint_event::Event as RestoreEvent;
use evershard_proto::v1::{
    CreateCheckpointRequest, CreateJobRequest, JobDefinition, RestoreCheckpointRequest,
};

pub use evershard_proto::v1::{CheckpointDone, CheckpointSchedule, RestoreDone, RestorePlan};

use crate::Error;
use crate::client::{Client, Inner, require_namespaces};
use crate::error::detail_of;
use crate::job::{Job, call};
use crate::options::check_namespace;

/// For a node to begin: the stream that it opens has no deadline.
const BEGIN_WITHIN: Duration = Duration::from_secs(30);

/// How a checkpoint is created.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CheckpointOptions {
    /// Whatever you want to find again in `evershardctl checkpoint show`.
    pub metadata: HashMap<String, String>,
    /// All rows, although there is a checkpoint to build upon.
    pub base: bool,
    /// How long to wait for workers to end their step; by default 60 seconds.
    pub hold_within: Option<Duration>,
}

/// How a checkpoint is restored.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestoreOptions {
    /// Only these tables, beside everything else; empty: everything.
    pub tables: Vec<String>,
    /// Shards afterwards; 0: as many as now.
    pub shards: u32,
    /// Replicas of each afterwards; 0: as many as now.
    pub replicas: u32,
}

fn failed(status: &tonic::Status) -> Error {
    let detail = detail_of(status);
    Error::refused(detail.kind(), detail.message)
}

fn broken_off(what: &str) -> Error {
    Error::refused(
        evershard_proto::v1::ErrorKind::Unavailable,
        format!("the node ended the call without a {what}"),
    )
}

impl Client {
    /// Creates a checkpoint of the client's namespace, exact at one point between two steps of every job. Returns when all of it is at the
    /// target: `url` is a directory or bucket as every node sees it.
    ///
    /// # Errors
    /// [`Error::Refused`]: CONFLICT when there is one of that name, INVALID for a name or URL; UNAVAILABLE when workers did not end their
    /// step, or a shard or the target does not answer. There is no checkpoint then.
    pub async fn checkpoint(
        &self,
        url: &str,
        name: &str,
        options: CheckpointOptions,
    ) -> Result<CheckpointDone, Error> {
        let hold_ms = options.hold_within.unwrap_or_default().as_millis();
        let request = CreateCheckpointRequest {
            url: url.into(),
            name: name.into(),
            metadata: options.metadata,
            base: options.base,
            hold_within_ms: u32::try_from(hold_ms).unwrap_or(u32::MAX),
            forwarded: false,
        };
        let inner: &Inner = &self.inner;
        let deadline = Instant::now() + inner.options.deadline;
        let mut events = inner
            .jobs
            .ask("create a checkpoint", deadline, BEGIN_WITHIN, |channel| {
                let request = request.clone();
                async move { CheckpointServiceClient::new(channel).create_checkpoint(request).await }
            })
            .await?;
        while let Some(event) = events.message().await.map_err(|status| failed(&status))? {
            if let Some(CreateEvent::Done(done)) = event.event {
                return Ok(done);
            }
        }
        Err(broken_off("checkpoint"))
    }

    /// Replaces the namespace's tables and jobs, or some tables, with a checkpoint. Nothing changes until all rows are
    /// verified. After a full restore, workers must join again and table handles stay valid. After one of some tables,
    /// open those again to write to them; handles that have only read follow.
    ///
    /// # Errors
    /// [`Error::Refused`]: INVALID, CORRUPT, CONFLICT when the cluster has what the checkpoint has nothing for; UNAVAILABLE.
    pub async fn restore(
        &self,
        url: &str,
        name: &str,
        options: RestoreOptions,
    ) -> Result<RestoreDone, Error> {
        self.restore_from(None, url, name, options).await
    }

    /// Restores a checkpoint of `namespace` into the client's own, which forks it. `None` is the client's own.
    ///
    /// # Errors
    /// As [`Client::restore`]. The client needs the read role in `namespace`.
    pub async fn restore_from(
        &self,
        namespace: Option<&str>,
        url: &str,
        name: &str,
        options: RestoreOptions,
    ) -> Result<RestoreDone, Error> {
        if let Some(source) = namespace {
            check_namespace(source)?;
            require_namespaces(&self.routing().await?)?;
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
        let inner: &Inner = &self.inner;
        let deadline = Instant::now() + inner.options.deadline;
        let mut events = inner
            .jobs
            .ask("restore a checkpoint", deadline, BEGIN_WITHIN, |channel| {
                let request = request.clone();
                async move { CheckpointServiceClient::new(channel).restore_checkpoint(request).await }
            })
            .await?;
        while let Some(event) = events.message().await.map_err(|status| failed(&status))? {
            if let Some(RestoreEvent::Done(done)) = event.event {
                // The groups that this client knows may be no more. The restore is done, whether or not a node tells of them now.
                let _ = self.routing().await;
                let _ = inner.refresh_numbers().await;
                return Ok(done);
            }
        }
        Err(broken_off("result"))
    }
}

impl Job {
    /// Has checkpoints of the namespace made while this job gets on, by the servers, in the place of the job's schedule of before. One
    /// with an empty URL ends it.
    ///
    /// # Errors
    /// [`Error::Refused`] with INVALID; [`Error::Unavailable`].
    pub async fn set_checkpoints(&self, schedule: CheckpointSchedule) -> Result<(), Error> {
        let definition = JobDefinition { checkpoints: Some(schedule), ..self.definition().clone() };
        call(self.inner(), "schedule checkpoints", |mut client| {
            let request = CreateJobRequest { definition: Some(definition.clone()), resize: false };
            async move { client.create_job(request).await }
        })
        .await
        .map(|_| ())
    }
}
