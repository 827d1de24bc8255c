//! Jobs: made, looked at, joined.
//!
//! Not here: what a worker does in one (`worker`).

use std::time::{Duration, Instant};

use evershard_proto::JOB_NUMBER_METADATA;
use evershard_proto::limits::TABLE_NAME_BYTES_MAX;
use evershard_proto::push_body::Encoding;
use evershard_proto::v1::{
    CheckpointSchedule, CreateJobRequest, ErrorKind, JobDefinition, JobDescription, JoinJobRequest,
    ListJobsRequest, RemoveJobRequest, Retention,
};
use futures_util::future::BoxFuture;
use tonic::Request;

pub use evershard_proto::v1::{Aggregation, DeadWorkerPolicy};

use crate::Error;
use crate::context::{Client, Inner};
use crate::job_call::call;
use crate::worker::Worker;

/// How long after its lease a killed worker may still be listed as live.
const EXPIRY_DELAY: Duration = Duration::from_secs(3);
const RESIZE_PAUSE: Duration = Duration::from_millis(250);

/// Options for [`Client::job`], which control how the workers synchronize.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JobOptions {
    /// The number of workers. Ranks are 0 to `workers - 1`.
    pub workers: u32,
    /// How many steps the fastest worker may be ahead of the slowest. With `Some(0)`, the default, workers
    /// run in lockstep. With `None`, they do not wait for each other's steps.
    pub staleness: Option<u32>,
    /// What the other workers do when a worker dies. By default they wait for it if `staleness` is `Some(0)`, and
    /// otherwise continue. An existing job then keeps its policy.
    pub dead_worker: Option<DeadWorkerPolicy>,
    /// A worker is declared dead after this long without contact. Defaults to 10 seconds.
    pub lease: Duration,
    /// How a step's gradients are combined. Defaults to [`Aggregation::Sum`] if `staleness` is `Some(0)`, and
    /// otherwise to [`Aggregation::Apart`].
    pub aggregation: Option<Aggregation>,
}

impl Default for JobOptions {
    fn default() -> Self {
        JobOptions {
            workers: 1,
            staleness: Some(0),
            dead_worker: None,
            lease: Duration::from_secs(10),
            aggregation: None,
        }
    }
}

/// What happens if the job exists with another lease. For the Python package; not a stable interface.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OtherLease {
    /// The call fails.
    Conflicts,
    /// The job keeps it.
    Stays,
    /// The job gets the new one.
    IsReplaced,
}

/// A handle to a job, which coordinates the workers of a training run; cheap to clone.
#[derive(Debug, Clone)]
pub struct Job {
    client: Client,
    definition: JobDefinition,
}

pub(crate) fn create<'a>(
    client: &'a Client,
    name: &'a str,
    options: JobOptions,
    sums: Encoding,
    other_lease: OtherLease,
) -> BoxFuture<'a, Result<Job, Error>> {
    Box::pin(async move {
        let inner = &*client.inner;
        let bf16_sums = sums == Encoding::Bf16;
        if !bf16_sums && sums != Encoding::F32 {
            return Err(Error::invalid(format!("sums are f32 or bf16, not {}", sums.name())));
        }
        let lease_ms = u32::try_from(options.lease.as_millis())
            .map_err(|_| Error::invalid(format!("a lease of {:?} is too long", options.lease)))?;
        let by_default = if options.staleness == Some(0) { Aggregation::Sum } else { Aggregation::Apart };
        let policy =
            if options.staleness == Some(0) { DeadWorkerPolicy::Wait } else { DeadWorkerPolicy::Continue };
        let mut definition = JobDefinition {
            name: name.into(),
            workers: options.workers,
            staleness: options.staleness.unwrap_or(0),
            asynchronous: options.staleness.is_none(),
            dead_worker: options.dead_worker.unwrap_or(policy) as i32,
            lease_ms,
            aggregation: options.aggregation.unwrap_or(by_default) as i32,
            checkpoints: None,
            retention: None,
            bf16_sums,
        };
        let mut created = ask_to_create(inner, &definition, CreateJobRequest::default()).await;
        if conflicts(&created)
            && let Some(known) = list(inner, Some(name)).await?.pop().and_then(|job| job.definition)
        {
            if options.dead_worker.is_none() {
                definition.dead_worker = known.dead_worker;
            }
            if can_become(&known, &definition, other_lease) {
                if other_lease == OtherLease::Stays {
                    definition.lease_ms = known.lease_ms;
                }
                created = change(inner, &known, &definition).await;
            }
        }
        created?;
        Ok(Job { client: client.clone(), definition })
    })
}

async fn ask_to_create(
    inner: &Inner,
    definition: &JobDefinition,
    flags: CreateJobRequest,
) -> Result<(), Error> {
    let request = CreateJobRequest { definition: Some(definition.clone()), ..flags };
    let created = call(inner, "create a job", |mut client| {
        let request = request.clone();
        async move { client.create_job(request).await }
    });
    created.await.map(drop)
}

fn conflicts(result: &Result<(), Error>) -> bool {
    matches!(result, Err(Error::Refused(refusal)) if refusal.kind == ErrorKind::Conflict)
}

fn can_become(known: &JobDefinition, asked: &JobDefinition, other_lease: OtherLease) -> bool {
    let lease_ms = if other_lease == OtherLease::Conflicts { known.lease_ms } else { asked.lease_ms };
    let workers = asked.workers;
    JobDefinition { workers, lease_ms, checkpoints: None, retention: None, ..known.clone() } == *asked
}

/// Gives an existing job the lease and the number of workers that are asked for.
async fn change(inner: &Inner, known: &JobDefinition, asked: &JobDefinition) -> Result<(), Error> {
    if known.lease_ms != asked.lease_ms {
        let same_size = JobDefinition { workers: known.workers, ..asked.clone() };
        let flags = CreateJobRequest { replaces_lease: true, ..Default::default() };
        let replaced = ask_to_create(inner, &same_size, flags).await;
        // Another rank may have made both changes meanwhile.
        if known.workers == asked.workers || !conflicts(&replaced) {
            replaced?;
        }
    }
    let longest_lease = Duration::from_millis(known.lease_ms.max(asked.lease_ms).into());
    let until = Instant::now() + (longest_lease + EXPIRY_DELAY).min(inner.options.deadline);
    let resize = known.workers != asked.workers;
    loop {
        let created = ask_to_create(inner, asked, CreateJobRequest { resize, ..Default::default() }).await;
        if !resize || !conflicts(&created) || Instant::now() >= until {
            return created;
        }
        tokio::time::sleep(RESIZE_PAUSE).await;
    }
}

pub(crate) fn list<'a>(
    inner: &'a Inner,
    name: Option<&'a str>,
) -> BoxFuture<'a, Result<Vec<JobDescription>, Error>> {
    Box::pin(async move {
        let request = ListJobsRequest {
            name: name.unwrap_or_default().into(),
            with_cursors: true,
            with_history: false,
        };
        let listed = call(inner, "list jobs", |mut client| {
            let request = request.clone();
            async move { client.list_jobs(request).await }
        });
        Ok(listed.await?.jobs)
    })
}

pub(crate) fn remove<'a>(inner: &'a Inner, name: &'a str) -> BoxFuture<'a, Result<(), Error>> {
    Box::pin(async move {
        if name.len() > TABLE_NAME_BYTES_MAX {
            let problem = format!("a name has at most {TABLE_NAME_BYTES_MAX} bytes, not {}", name.len());
            return Err(Error::invalid(problem));
        }
        let listed = call(inner, "remove a job", |mut client| {
            let request = ListJobsRequest { name: name.into(), ..Default::default() };
            async move { client.list_jobs(request).await }
        });
        let jobs = listed.await?.jobs;
        // An empty name lists every job.
        let job = jobs.iter().find(|job| job.definition.as_ref().is_some_and(|known| known.name == name));
        let Some(number) = job.map(|job| job.number) else {
            return Err(Error::refused(ErrorKind::UnknownJob, format!("there is no job {name:?}")));
        };
        inner.admin.check_seat().await?;
        call(inner, "remove a job", |mut client| {
            let mut request = Request::new(RemoveJobRequest { name: name.into() });
            request.metadata_mut().insert(JOB_NUMBER_METADATA, number.into());
            async move { client.remove_job(request).await }
        })
        .await?;
        inner.untie(Some(number)).await;
        Ok(())
    })
}

impl Job {
    /// The job's definition.
    #[must_use]
    pub fn definition(&self) -> &JobDefinition {
        &self.definition
    }

    /// Joins the job as `rank`. Any previous worker with that rank is fenced: the servers reject its calls
    /// and pushes. If `rank` equals the current number of ranks, the job grows by one worker.
    ///
    /// # Errors
    /// [`Error::Refused`] with `UnknownJob`, `JobAborted` or `Invalid`. [`Error::Unavailable`] on a timeout.
    pub async fn worker(&self, rank: u32) -> Result<Worker, Error> {
        let nonce = crate::nonce::nonce();
        let request = JoinJobRequest {
            job: self.definition.name.clone(),
            rank,
            nonce: nonce.to_vec().into(),
            name: process_name(),
            seating: self.client.inner.admin.seat.get(),
        };
        let joined = call(&self.client.inner, "join a job", |mut client| {
            let request = request.clone();
            async move { client.join_job(request).await }
        });
        let joined = joined.await?;
        // It may come back because a checkpoint was restored: then other groups have the rows.
        let inner = &self.client.inner;
        remember(&mut inner.joined.lock(), &self.definition.name);
        inner.routing.refresh_until(inner.deadline()).await?;
        inner.refresh_numbers().await?;
        let worker = Worker::new(&self.client, joined)?;
        inner.parent().inner.tie_to(&self.definition.name, worker.identity()).await;
        Ok(worker)
    }

    /// Replaces the job's checkpoint schedule. The servers then checkpoint the namespace as the job advances.
    /// An empty URL disables the schedule.
    ///
    /// # Errors
    /// [`Error::Refused`] with `Invalid` for an invalid schedule. [`Error::Unavailable`] on a timeout.
    pub async fn set_checkpoints(&self, schedule: CheckpointSchedule) -> Result<(), Error> {
        self.set_checkpoints_with(schedule, Retention::default()).await
    }

    /// Like [`Job::set_checkpoints`], with more rules for what the schedule keeps.
    ///
    /// # Errors
    /// As [`Job::set_checkpoints`].
    pub async fn set_checkpoints_with(
        &self,
        schedule: CheckpointSchedule,
        retention: Retention,
    ) -> Result<(), Error> {
        let retention = Some(retention).filter(|rules| *rules != Retention::default());
        let definition =
            JobDefinition { checkpoints: Some(schedule), retention, ..self.definition().clone() };
        call(&self.client.inner, "schedule checkpoints", |mut client| {
            let request = CreateJobRequest { definition: Some(definition.clone()), ..Default::default() };
            async move { client.create_job(request).await }
        })
        .await
        .map(|_| ())
    }
}

fn remember(joined: &mut Vec<String>, job: &str) {
    const JOINED_MAX: usize = 64;
    joined.retain(|name| name != job);
    joined.push(job.to_owned());
    joined.drain(..joined.len().saturating_sub(JOINED_MAX));
}

/// Tells operators where a worker runs. Host names have at most 64 bytes, so it fits a worker's name.
fn process_name() -> String {
    let host =
        std::fs::read_to_string("/proc/sys/kernel/hostname").map(|host| format!(" on {}", host.trim()));
    format!("process {}{}", std::process::id(), host.unwrap_or_default())
}
