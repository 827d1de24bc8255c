//! Answers a worker's pull with the result of its BSP step, before that step commits.
//!
//! ```text
//! each worker:  parts, announcement, pull
//! the leader:   waits for the announced parts of all workers -> sums them, once -> updates copies of the pulled rows
//! ```
//!
//! The step commits as always, and reuses the sum. If the result cannot be known early, the pull waits until it is applied.
//! Waiting pulls have a memory budget of their own, so they never hold up the parts that they wait for.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use derive_new::new;
use evershard_meta::decisions::certain_contributors;
use evershard_meta::steps::publication_of;
use evershard_node::replica::ShardReplica;
use evershard_proto::limits::SHARDS_MAX;
use evershard_proto::v1::{
    AnnounceStepRequest, AnnouncedParts, Consistency, ContributeReply, ErrorKind, PullAfterStepRequest,
    PullManyReply, ShardPull, ShardRows, StepPublication, WorkerIdentity,
};
use evershard_shard::apply::StepParts;
use evershard_shard::ingest::AnnouncedStep;
use evershard_storage::mutants::Mutant;
use evershard_telemetry::metric_definitions as metric;
use futures_util::future::join_all;
use prost::Message;
use tokio::sync::OwnedSemaphorePermit;

use super::early_rows::Changes;
use super::pull::{INLINE_BYTES_MAX, check_limits, reply_of};
use super::pull_reply::check_sections;
use super::step::StepHandler;
use super::summed::{LOOK_EVERY, sum_of};
use super::write_access::leading;
use super::{ParameterHandler, RequestError};

/// The client asks again after this long.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// An upper estimate of the memory that waiting for one shard takes, besides the request.
const WAITING_BYTES: usize = 4 << 10;

/// Where a shard's answer comes from.
pub(super) enum Source {
    /// The stored rows, and the step's sum for those that lack it.
    Sum(Arc<AnnouncedStep>, Arc<StepParts>),
    Applied {
        waited: bool,
    },
}

/// The calls of one client.
#[derive(new)]
pub(super) struct EarlyPulls<'a> {
    steps: &'a StepHandler,
    service: &'a ParameterHandler,
}

impl EarlyPulls<'_> {
    /// Fails with the first shard's error, after it has told the others.
    pub(super) fn announce(&self, request: &AnnounceStepRequest) -> Result<ContributeReply, RequestError> {
        let (worker, step) = (RequestError::need_worker(request.worker)?, request.step);
        if request.shards.len() > SHARDS_MAX as usize {
            return Err(RequestError::new(ErrorKind::TooLarge, "an announcement lists too many shards"));
        }
        let workers = self.publication(&worker, step).map(|known| known.contributors.len());
        let tell = |parts: &AnnouncedParts| -> Result<(), RequestError> {
            let (replica, term) = leading(&self.steps.replicas, parts.group)?;
            self.steps.check_worker(&self.service.tenant, parts.group, &worker)?;
            let is_applied = replica.machine.step_progress(worker.job).is_some_and(|known| known.has(step));
            if let Some(workers) = workers.filter(|_| !is_applied) {
                replica.machine.overlap.note(replica.reader.applied());
                replica.steps.announce(term, &worker, step, *parts, workers);
            }
            Ok(())
        };
        let told = Vec::from_iter(request.shards.iter().map(tell));
        told.into_iter().find_map(Result::err).map_or(Ok(ContributeReply {}), Err)
    }

    /// The memory that a pull reserves until it is answered.
    pub(super) fn admit(&self, request: &PullAfterStepRequest) -> Result<OwnedSemaphorePermit, RequestError> {
        self.service.budget.admit_early(request.encoded_len() + request.shards.len() * WAITING_BYTES)
    }

    /// Waits until each shard can answer, or has failed.
    pub(super) async fn wait(
        &self,
        request: &PullAfterStepRequest,
    ) -> Result<Vec<Result<Source, RequestError>>, RequestError> {
        let worker = RequestError::need_worker(request.worker)?;
        check_limits(&request.shards, self.service.puller.asked_bytes(&request.shards))?;
        let mut waits = Vec::new();
        for pull in &request.shards {
            check_sections(pull)?;
            if pull.want_exists || pull.consistency != i32::from(Consistency::Leader) {
                let what = "a pull after a step is answered by the leader, and cannot ask which rows exist";
                return Err(RequestError::new(ErrorKind::Invalid, what));
            }
            waits.push(self.wait_for_shard(pull.group, &worker, request.step));
        }
        Ok(join_all(waits).await)
    }

    pub(super) async fn read(
        &self,
        shards: Vec<ShardPull>,
        sources: Vec<Result<Source, RequestError>>,
    ) -> PullManyReply {
        let mut reads = Vec::new();
        for (pull, source) in shards.into_iter().zip(sources) {
            reads.push(async move { self.read_shard(pull, source?).await });
        }
        reply_of(join_all(reads).await)
    }

    /// The step as it will be decided, unless one of its workers dies.
    fn publication(&self, worker: &WorkerIdentity, step: u64) -> Option<StepPublication> {
        let state = (self.steps.writes.known)();
        let job = state.jobs.numbered(worker.job)?;
        let contributors = certain_contributors(job)?;
        let is_known = contributors.get(worker.rank as usize)?.epoch == worker.epoch;
        is_known.then(|| StepPublication { step, ..publication_of(job, contributors) })
    }

    async fn wait_for_shard(
        &self,
        group: u64,
        worker: &WorkerIdentity,
        step: u64,
    ) -> Result<Source, RequestError> {
        let (until, mut waited) = (Instant::now() + WAIT_MAX, false);
        while Instant::now() < until {
            let (replica, term) = leading(&self.steps.replicas, group)?;
            self.steps.check_worker(&self.service.tenant, group, worker)?;
            let mut changes = replica.steps.watch();
            let progress = replica.machine.step_progress(worker.job).unwrap_or_default();
            if progress.has(step) {
                return Ok(Source::Applied { waited });
            }
            let publication = self.publication(worker, step);
            if let Some(announced) = publication.and_then(|known| replica.steps.announced(term, known)) {
                return self.sum(&replica, announced).await;
            }
            waited = true;
            let _ = tokio::time::timeout(LOOK_EVERY, changes.changed()).await;
        }
        Err(not_yet(group, step))
    }

    async fn sum(&self, replica: &ShardReplica, step: Arc<AnnouncedStep>) -> Result<Source, RequestError> {
        let add = || async {
            let (mut parts, mut schemas) = (step.parts.clone(), replica.machine.rows().schemas());
            if Mutant::EarlyRowsOfOneRank.is_on() {
                parts.truncate(1);
                // The commit then makes its own sum, so that only the early rows are wrong.
                schemas = Arc::new((*schemas).clone());
            }
            let sum =
                sum_of(&self.steps.read_pool, replica, &step.publication, parts, (&schemas, true)).await?;
            Ok::<_, RequestError>((sum, schemas))
        };
        let sum = Arc::clone(&step.sum.get_or_try_init(add).await?.0);
        Ok(Source::Sum(step, sum))
    }

    async fn read_shard(&self, pull: ShardPull, source: Source) -> Result<ShardRows, RequestError> {
        let (step, sum) = match source {
            Source::Sum(step, sum) => (step, sum),
            Source::Applied { waited } => return Ok(ShardRows { waited, ..self.read_plainly(pull).await? }),
        };
        let mut changes = self.changes(&pull, (&step, &sum), false).await?;
        if changes.is_none() {
            changes = self.changes(&pull, (&step, &sum), true).await?;
        }
        let Some(changes) = changes else {
            let group = pull.group;
            // This reports an error that lasts, such as a dropped table.
            self.read_plainly(pull).await?;
            return Err(not_yet(group, step.publication.step));
        };
        // Only now, so that these rows have all parts of the step that the changes leave out.
        let stored = self.read_stored(&pull, changes.index).await?;
        metrics::counter!(metric::EARLY_PULLS_TOTAL).increment(1);
        Ok(changes.onto(stored))
    }

    /// With `between_entries`, it waits for the entry that is being applied, and no other can overtake it.
    async fn changes(
        &self,
        pull: &ShardPull,
        (step, sum): (&Arc<AnnouncedStep>, &Arc<StepParts>),
        between_entries: bool,
    ) -> Result<Option<Changes>, RequestError> {
        let group = pull.group;
        let machine = Arc::clone(&self.steps.replicas.shard(group)?.machine);
        let bytes = self.service.puller.asked_bytes(std::slice::from_ref(pull));
        let is_cold = machine.rows().may_lack_rows();
        let (pull, step, sum) = (pull.clone(), Arc::clone(step), Arc::clone(sum));
        let compute = move || {
            let _applier = between_entries.then(|| machine.lock_applier());
            Changes::of(&machine, (&step.publication, &sum), &pull, is_cold)
        };
        let computed = if is_cold {
            self.service.cold_pool.run_in(self.service.budget.admit_cold(bytes, group)?, compute).await
        } else {
            self.steps.read_pool.run_unless(bytes <= INLINE_BYTES_MAX && !between_entries, compute).await
        };
        computed.map_err(|error| error.in_group(group))
    }

    /// Usually the log has not grown since the client's copy. A pull without keys then proves that no row has changed.
    async fn read_stored(&self, pull: &ShardPull, applied: u64) -> Result<ShardRows, RequestError> {
        if let Some(oldest) = pull.newer_than.iter().copied().min().filter(|oldest| *oldest >= applied.max(1))
        {
            let empty = ShardPull { counts: vec![0; pull.counts.len()], keys: Bytes::new(), ..pull.clone() };
            let reply = self.read_plainly(empty).await?;
            if reply.index <= oldest {
                return Ok(ShardRows { marks: vec![0; pull.keys.len() / 8].into(), ..reply });
            }
        }
        self.read_plainly(pull.clone()).await
    }

    async fn read_plainly(&self, pull: ShardPull) -> Result<ShardRows, RequestError> {
        self.service.puller.pull_shard(&self.service.tenant, pull, true).await
    }
}

/// This kind has the client ask the same node again.
fn not_yet(group: u64, step: u64) -> RequestError {
    RequestError::new(ErrorKind::Exhausted, format!("the result of step {step} is not known yet"))
        .in_group(group)
}
