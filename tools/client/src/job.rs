//! Jobs: made, looked at, joined.
//!
//! Not here: what a worker does in one (`worker`).

use std::time::{Duration, Instant};

use evershard_proto::JOB_NUMBER_METADATA;
use evershard_proto::limits::{CURSOR_BYTES_MAX, TABLE_NAME_BYTES_MAX, WORKERS_MAX};
use evershard_proto::v1::job_service_client::JobServiceClient;
use evershard_proto::v1::{
    CreateJobRequest, ErrorKind, JobDefinition, JobDescription, JoinJobRequest, ListJobsRequest,
    RemoveJobRequest,
};
use tonic::{Request, Response, Status};

pub use evershard_proto::v1::{Aggregation, DeadWorkerPolicy};

use crate::Error;
use crate::client::{Client, Inner};
use crate::unary::Asked;
use crate::worker::Worker;

/// How long one node is waited for, beyond what it was asked to wait.
pub(crate) const PATIENCE: Duration = Duration::from_secs(6);
/// How long after its lease a killed worker may still be listed as live.
const EXPIRY_DELAY: Duration = Duration::from_secs(3);
const RESIZE_PAUSE: Duration = Duration::from_millis(250);
/// What may be said of a job with as many workers as there can be: a cursor of each, and whom it waits for.
const REPLY_BYTES_MAX: usize = WORKERS_MAX as usize * CURSOR_BYTES_MAX * 2;

/// How the workers of a job go together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JobOptions {
    /// Ranks are 0 to `workers - 1`.
    pub workers: u32,
    /// How many steps the fastest may be ahead of the slowest: `Some(0)` all step together, and what they push is summed before
    /// it is applied; `None` nobody waits.
    pub staleness: Option<u32>,
    /// What becomes of the others when a worker dies.
    pub dead_worker: DeadWorkerPolicy,
    /// A worker that was not heard of for this long is dead.
    pub lease: Duration,
    /// What becomes of a step's gradients. By default they are summed with a staleness of `Some(0)`, and applied apart otherwise.
    pub aggregation: Option<Aggregation>,
}

impl Default for JobOptions {
    fn default() -> Self {
        JobOptions {
            workers: 1,
            staleness: Some(0),
            dead_worker: DeadWorkerPolicy::Continue,
            lease: Duration::from_secs(10),
            aggregation: None,
        }
    }
}

/// A job of a cluster; cheap to clone.
#[derive(Debug, Clone)]
pub struct Job {
    client: Client,
    definition: JobDefinition,
}

impl Client {
    /// Creates a job, or finds it as defined. A job that differs only in `workers` is resized if its workers have stopped; this waits
    /// for the leases of killed workers to expire.
    ///
    /// # Errors
    /// [`Error::Refused`]: CONFLICT when it exists with another definition, INVALID for one that makes no sense.
    pub async fn job(&self, name: &str, options: JobOptions) -> Result<Job, Error> {
        let lease_ms = u32::try_from(options.lease.as_millis())
            .map_err(|_| Error::invalid(format!("a lease of {:?} is too long", options.lease)))?;
        let by_default = if options.staleness == Some(0) { Aggregation::Sum } else { Aggregation::Apart };
        let definition = JobDefinition {
            name: name.into(),
            workers: options.workers,
            staleness: options.staleness.unwrap_or(0),
            asynchronous: options.staleness.is_none(),
            dead_worker: options.dead_worker as i32,
            lease_ms,
            aggregation: options.aggregation.unwrap_or(by_default) as i32,
            checkpoints: None,
        };
        let create = |resize| {
            let request = CreateJobRequest { definition: Some(definition.clone()), resize };
            call(&self.inner, "create a job", move |mut client| {
                let request = request.clone();
                async move { client.create_job(request).await }
            })
        };
        let conflicts = |result: &Result<_, Error>| matches!(result, Err(Error::Refused(refusal)) if refusal.kind == ErrorKind::Conflict);
        let mut created = create(false).await;
        if conflicts(&created) && self.can_resize_to(&definition).await? {
            let until = Instant::now() + (options.lease + EXPIRY_DELAY).min(self.inner.options.deadline);
            created = create(true).await;
            while conflicts(&created) && Instant::now() < until {
                tokio::time::sleep(RESIZE_PAUSE).await;
                created = create(true).await;
            }
        }
        created?;
        Ok(Job { client: self.clone(), definition })
    }

    async fn can_resize_to(&self, asked: &JobDefinition) -> Result<bool, Error> {
        let known = self.jobs(Some(&asked.name)).await?.pop().and_then(|job| job.definition);
        Ok(known.is_some_and(|known| {
            JobDefinition { workers: asked.workers, checkpoints: None, ..known } == *asked
        }))
    }

    /// The jobs there are, or the one of a name.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn jobs(&self, name: Option<&str>) -> Result<Vec<JobDescription>, Error> {
        let request = ListJobsRequest { name: name.unwrap_or_default().into(), with_cursors: true };
        let listed = call(&self.inner, "list jobs", |mut client| {
            let request = request.clone();
            async move { client.list_jobs(request).await }
        });
        Ok(listed.await?.jobs)
    }

    /// Removes a job; its workers are fenced. Retries never remove a newer job of the same name.
    ///
    /// # Errors
    /// [`Error::Refused`]: UNKNOWN_JOB, INVALID for a name that is too long; [`Error::Unavailable`].
    pub async fn remove_job(&self, name: &str) -> Result<(), Error> {
        if name.len() > TABLE_NAME_BYTES_MAX {
            let problem = format!("a name has at most {TABLE_NAME_BYTES_MAX} bytes, not {}", name.len());
            return Err(Error::invalid(problem));
        }
        let listed = call(&self.inner, "remove a job", |mut client| {
            let request = ListJobsRequest { name: name.into(), with_cursors: false };
            async move { client.list_jobs(request).await }
        });
        let jobs = listed.await?.jobs;
        // An empty name lists every job.
        let job = jobs.iter().find(|job| job.definition.as_ref().is_some_and(|known| known.name == name));
        let Some(number) = job.map(|job| job.number) else {
            return Err(Error::refused(ErrorKind::UnknownJob, format!("there is no job {name:?}")));
        };
        call(&self.inner, "remove a job", |mut client| {
            let mut request = Request::new(RemoveJobRequest { name: name.into() });
            request.metadata_mut().insert(JOB_NUMBER_METADATA, number.into());
            async move { client.remove_job(request).await }
        })
        .await
        .map(|_| ())
    }
}

impl Job {
    pub(crate) fn inner(&self) -> &Inner {
        &self.client.inner
    }

    /// The job's definition.
    #[must_use]
    pub fn definition(&self) -> &JobDefinition {
        &self.definition
    }

    /// Takes a rank, as a new incarnation of its worker: whoever had it is fenced. `rank` may be one more than the ranks there
    /// are: then the job has one more worker.
    ///
    /// # Errors
    /// [`Error::Refused`]: UNKNOWN_JOB, JOB_ABORTED, INVALID; [`Error::Unavailable`].
    pub async fn worker(&self, rank: u32) -> Result<Worker, Error> {
        let nonce = crate::nonce::nonce();
        let request = JoinJobRequest {
            job: self.definition.name.clone(),
            rank,
            nonce: nonce.to_vec().into(),
            name: format!("process {}", std::process::id()),
        };
        let joined = call(&self.client.inner, "join a job", |mut client| {
            let request = request.clone();
            async move { client.join_job(request).await }
        });
        let joined = joined.await?;
        // It may come back because a checkpoint was restored: then other groups have the rows.
        let inner = &self.client.inner;
        inner.routing.refresh_until(Client::deadline(inner)).await?;
        inner.refresh_numbers().await?;
        Worker::new(&self.client, joined)
    }
}

/// Asks the job service of whichever node answers for it, within the client's deadline.
pub(crate) async fn call<T, F>(
    inner: &Inner,
    operation: &str,
    ask: impl Fn(JobServiceClient<Asked>) -> F,
) -> Result<T, Error>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    call_within(inner, operation, inner.options.deadline, ask).await
}

/// The same within another time.
pub(crate) async fn call_within<T, F>(
    inner: &Inner,
    operation: &str,
    within: Duration,
    ask: impl Fn(JobServiceClient<Asked>) -> F,
) -> Result<T, Error>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let ask = |channel: Asked| ask(JobServiceClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX));
    inner.jobs.ask(operation, Instant::now() + within, PATIENCE, ask).await
}
