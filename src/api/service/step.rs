//! Steps of jobs that sum their gradients: workers' parts are taken in, and a published step goes through the log.
//!
//! A step walks: parts from every worker -> every worker tells all its checksums -> the publication, by whichever worker comes
//! first -> the sums -> one entry a key range -> apply -> every worker that waits is answered. From cluster version 7,
//! `decided_step` takes over after the checksums.
//!
//! Invariants:
//! - a step is proposed for a publication alone, and only when all of its parts are here;
//! - "applied" is said from the replicated state of a leader that serves, never from what was proposed;
//! - a call that its step's end overtakes hears that the step is applied, also when the others are in the next one;
//! - a step that takes long to apply is told from one whose parts are not all here;
//! - whoever proposes goes on although the client that came first is gone;
//! - parts of a published step that is whole here are displaced by those of a later incarnation only when it is on its way.
//!
//! Not here: who contributes (the meta group), what is kept (`ingest::step_buffer`), sums (`apply::step_sum`).

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use evershard_meta::splits::is_half;
use evershard_meta::state::find_group;
use evershard_meta::steps::undecided_publication;
use evershard_node::NodeParts;
use evershard_node::peer::RecoveryEpoch;
use evershard_node::replica::{Replicas, ShardReplica};
use evershard_proto::limits::WORKERS_MAX;
use evershard_proto::push_body::{Operation, checksum_of};
use evershard_proto::step_entry::StepEntry;
use evershard_proto::v1::{
    ContributeReply, ContributeRequest, ErrorKind, GroupStanding, StepPublication, StepReply, StepRequest,
    WorkerIdentity,
};
use evershard_shard::ingest::{Spill, StepPart, StepRefusal};
use evershard_telemetry::metric_definitions as metric;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::client_budget::countable;
use super::parameter::checked;
use super::summed::{LOOK_EVERY, PROPOSE_WITHIN, Summed, attempt};
use super::write_access::leading;
use super::{ReadPool, RequestError, WriteAccess, hold};
use crate::access::Tenant;

/// A call waits no longer than this for its step.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// What the smallest part takes of the bound.
const PART_BYTES_MIN: usize = 1024;

/// A step that is this node's to propose.
struct Taken {
    replica: Arc<ShardReplica>,
    term: u64,
    publication: StepPublication,
    contributions: Vec<Vec<StepPart>>,
}

fn refused(group: u64, refusal: &StepRefusal) -> RequestError {
    let kind = match refusal {
        StepRefusal::Fenced { .. } => ErrorKind::Fenced,
        StepRefusal::Over { .. } => ErrorKind::Invalid,
        StepRefusal::OldTerm { .. } => ErrorKind::Unavailable,
    };
    RequestError::new(kind, refusal.to_string()).in_group(group)
}

/// Whether a replica's state has the whole of a worker's step.
fn has_applied(replica: &ShardReplica, worker: &WorkerIdentity, step: u64) -> bool {
    replica.machine.step_progress(worker.job).is_some_and(|known| known.has(step))
}

/// What the buffer said of a step that was not applied when its call looked; `None` when it is by now. A thread may stand still between
/// the two for so long that the other workers end the step and contribute to the next one: the buffer knows that one only.
fn unless_applied<T>(
    group: u64,
    told: Result<T, StepRefusal>,
    is_applied: impl Fn() -> bool,
) -> Result<Option<T>, RequestError> {
    match told {
        Ok(told) => Ok(Some(told)),
        Err(StepRefusal::Over { .. }) if is_applied() => Ok(None),
        Err(refusal) => Err(refused(group, &refusal)),
    }
}

/// Serves the BSP steps of the shards that this node leads. Cheap to clone.
#[derive(Clone)]
pub(super) struct StepHandler {
    pub(super) replicas: Arc<Replicas>,
    pub(super) recovery: RecoveryEpoch,
    pub(super) writes: WriteAccess,
    pub(super) read_pool: Arc<ReadPool>,
    pub(super) tasks: TaskTracker,
    pub(super) stop: CancellationToken,
    /// What the node keeps of steps that are not complete.
    step_budget: Arc<Semaphore>,
    /// Takes the parts that exceed `step_budget`.
    spill: Arc<Spill>,
}

impl StepHandler {
    pub(super) fn new(
        node: &NodeParts,
        writes: WriteAccess,
        read_pool: Arc<ReadPool>,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        let (replicas, recovery) = (node.replicas.clone(), node.recovery.clone());
        let step_budget = Arc::new(Semaphore::new(countable(node.config.step_buffer_bytes)));
        let spill = Arc::new(Spill::new(node.config.data.clone()));
        StepHandler { replicas, recovery, writes, read_pool, tasks, stop, step_budget, spill }
    }

    /// Whether a worker may contribute, as far as this node knows. A group that a restore has made takes nothing until the node knows
    /// that it serves, and by then it knows whom the restore has fenced: what they were at is of a state that is no more, and must not
    /// be taken for a step that the job is at.
    pub(super) fn check_worker(
        &self,
        tenant: &Tenant,
        group: u64,
        worker: &WorkerIdentity,
    ) -> Result<(), RequestError> {
        tenant.check_job(worker.job)?;
        if worker.rank >= WORKERS_MAX {
            // Something is kept for each.
            let what = format!("no job has a worker {}: ranks are below {WORKERS_MAX}", worker.rank);
            return Err(RequestError::new(ErrorKind::Invalid, what).in_group(group));
        }
        let state = (self.writes.known)();
        if find_group(&state, group).is_some_and(|known| known.standing() == GroupStanding::Building)
            && !is_half(&state, group)
        {
            let what = format!("group {group} does not serve yet: a checkpoint is being restored");
            return Err(RequestError::new(ErrorKind::UnknownGroup, what).in_group(group).retry_soon());
        }
        let job = state.jobs.numbered(worker.job);
        let known = job.and_then(|job| job.workers.get(worker.rank as usize));
        match known {
            Some(known) if known.epoch > worker.epoch => {
                let fenced = StepRefusal::Fenced { job: worker.job, rank: worker.rank, epoch: known.epoch };
                Err(refused(group, &fenced))
            }
            _ => Ok(()),
        }
    }

    /// Has a published step applied before what `worker` contributes displaces what a former incarnation of it did: everybody who was to
    /// tell of the step may be gone, and other shards may have applied it.
    fn save_published(
        &self,
        replica: &Arc<ShardReplica>,
        term: u64,
        worker: &WorkerIdentity,
        step: u64,
    ) -> Result<(), RequestError> {
        if !replica.steps.has_former(term, worker, step) {
            return Ok(());
        }
        let group = replica.listed.group;
        self.writes.push_gate.check(group)?;
        let state = (self.writes.known)();
        let Some(job) = state.jobs.numbered(worker.job) else { return Ok(()) };
        if job.workers.get(worker.rank as usize).is_none_or(|known| known.epoch < worker.epoch) {
            // Then what was published before it joined may not be known either.
            let what = format!("epoch {} of worker {} is not known here yet", worker.epoch, worker.rank);
            return Err(RequestError::new(ErrorKind::Unavailable, what).in_group(group).retry_soon());
        }
        if let Some(publication) = undecided_publication(job) {
            self.begin_step(replica, term, publication);
        }
        Ok(())
    }

    /// Proposes a published step, if all of it is here and nobody does so already.
    fn begin_step(&self, replica: &Arc<ShardReplica>, term: u64, publication: &StepPublication) {
        let Some(contributions) = replica.steps.take_parts(term, publication) else { return };
        let (replica, publication) = (Arc::clone(replica), publication.clone());
        let taken = Taken { replica, term, publication, contributions };
        let handler = self.clone();
        self.tasks.spawn(async move { handler.propose(taken).await });
    }

    /// Takes in a part of a worker's step.
    pub(super) async fn contribute(
        &self,
        tenant: &Tenant,
        request: &ContributeRequest,
    ) -> Result<ContributeReply, RequestError> {
        let (group, worker) = (request.group, RequestError::need_worker(request.worker)?);
        let (replica, term) = leading(&self.replicas, group)?;
        self.check_worker(tenant, group, &worker)?;
        self.writes.push_gate.check(group)?;
        let invalid = |what: &str| RequestError::new(ErrorKind::Invalid, what).in_group(group);
        let body = checked(&replica, &request.body, Some(request), |body| {
            self.writes.check_part(tenant, (&replica, term), body, (worker.job, request.resent))?;
            hold::check_held(&replica, worker.job, body)
        });
        let body = replica.confirm_refusal(term, body).await?;
        if body
            .sections()
            .any(|section| !matches!(section.operation, Operation::Gradient | Operation::Record))
        {
            return Err(invalid("a push in a synchronous (BSP) step must contain only gradients"));
        }
        let place = body.seq.checked_sub(1).and_then(|place| u32::try_from(place).ok());
        let place =
            place.ok_or_else(|| invalid("the sequence number of a step's part must be from 1 to 2^32"))?;
        let step = body.clock;
        let is_applied = || has_applied(&replica, &worker, step);
        if is_applied() {
            // Nobody will ask for it.
            return Ok(ContributeReply {});
        }
        self.save_published(&replica, term, &worker, step)?;
        let checksum = checksum_of(&request.body);
        let has = replica.steps.has(term, &worker, step, (place, checksum));
        if unless_applied(group, has, is_applied)?.unwrap_or(true) {
            return Ok(ContributeReply {});
        }
        let cost = u32::try_from(request.body.len().max(PART_BYTES_MIN)).unwrap_or(u32::MAX);
        let part = match Arc::clone(&self.step_budget).try_acquire_many_owned(cost) {
            Ok(held) => StepPart::new(request.body.clone(), held),
            Err(_) => self.spill(request.body.clone()).await.map_err(|error| {
                let what =
                    format!("the step exceeds step_buffer_bytes and cannot be spilled to disk: {error}");
                RequestError::new(ErrorKind::Exhausted, what).in_group(group).retry_soon()
            })?,
        };
        let put = replica.steps.put(term, &worker, step, place, part);
        if unless_applied(group, put, is_applied)?.is_some() {
            metrics::counter!(metric::STEP_PUSHES_TOTAL).increment(1);
            metrics::counter!(metric::STEP_BYTES_TOTAL).increment(request.body.len() as u64);
        }
        Ok(ContributeReply {})
    }

    async fn spill(&self, body: Bytes) -> io::Result<StepPart> {
        let spill = Arc::clone(&self.spill);
        tokio::time::timeout(WAIT_MAX, tokio::task::spawn_blocking(move || spill.write(&body))).await??
    }

    /// Says how far a step is; with a publication, gets it applied.
    pub(super) async fn step(
        &self,
        tenant: &Tenant,
        request: StepRequest,
    ) -> Result<StepReply, RequestError> {
        let (group, worker) = (request.group, RequestError::need_worker(request.worker)?);
        let until = Instant::now() + Duration::from_millis(request.wait_ms.into()).min(WAIT_MAX);
        if let Some(publication) = &request.publication
            && !is_of(publication, &worker, request.step)
        {
            let what = "the publication is not of this job and step";
            return Err(RequestError::new(ErrorKind::Invalid, what).in_group(group));
        }
        self.check_worker(tenant, group, &worker)?;
        loop {
            let (replica, term) = leading(&self.replicas, group)?;
            let mut changes = replica.steps.watch();
            if has_applied(&replica, &worker, request.step) {
                let applied_index = replica.reader.applied();
                return Ok(StepReply { applied: true, applied_index, ..StepReply::default() });
            }
            self.save_published(&replica, term, &worker, request.step)?;
            let missing = replica.steps.missing(term, &worker, request.step, &request.parts);
            let is_applied = || has_applied(&replica, &worker, request.step);
            // Applied meanwhile: the next look says so.
            let Some(missing) = unless_applied(group, missing, is_applied)? else { continue };
            if !missing.is_empty() {
                return Ok(StepReply { missing, ..StepReply::default() });
            }
            if let Some(publication) = &request.publication {
                self.writes.push_gate.check(group)?;
                if let Some(why) = replica.steps.failure(term, worker.job, request.step) {
                    return Err(RequestError::new(ErrorKind::Internal, why).in_group(group));
                }
                self.begin_step(&replica, term, publication);
            }
            let now = Instant::now();
            if now >= until || request.publication.is_none() {
                // Without a word of it the worker would think that parts of others are lost, and have the step published without them, while
                // this shard applies it with them. It may have been applied since this looked.
                let under_way = replica.steps.is_given_away(term, worker.job, request.step) || is_applied();
                return Ok(StepReply { under_way, ..StepReply::default() });
            }
            let look = LOOK_EVERY.min(until - now);
            // That nothing changed meanwhile is fine: it is looked again.
            let _ = tokio::time::timeout(look, changes.changed()).await;
        }
    }

    async fn propose(&self, taken: Taken) {
        let Taken { replica, term, publication, contributions } = taken;
        let (job, step) = (publication.job, publication.step);
        let proposing = async {
            let summed = Summed::of(&self.read_pool, &replica, &publication, contributions).await?;
            let deadline = Instant::now() + PROPOSE_WITHIN;
            while Instant::now() < deadline {
                let known = replica.machine.step_progress(job).unwrap_or_default();
                if known.has(step) {
                    summed.note_non_finite();
                    return Ok(());
                }
                // Parts that an earlier leader got through stay, and fix how the others are cut.
                let (first, of) = known.begun(step).unwrap_or((0, summed.parts));
                summed.propose(first..of, StepEntry { job, step, ballot: None }).await?;
            }
            Err(RequestError::new(ErrorKind::Unavailable, format!("step {step} of job {job} took too long")))
        };
        if attempt(&self.stop, &replica, term, &publication, proposing).await.is_some() {
            replica.steps.finish(term, job, step, Ok(()));
        }
    }
}

/// Whether a worker at `step` may tell of a publication. It need not be in it: those who are may be gone.
pub(super) fn is_of(publication: &StepPublication, worker: &WorkerIdentity, step: u64) -> bool {
    let contributors = &publication.contributors;
    (publication.job, publication.step) == (worker.job, step)
        && !contributors.is_empty()
        && contributors.array_windows().all(|[first, next]| first.rank < next.rank)
}

#[cfg(test)]
mod tests {
    use evershard_shard::ingest::StepBuffer;

    use super::*;

    #[test]
    fn a_call_that_its_steps_end_overtakes_is_told_no_error() {
        let buffer = StepBuffer::default();
        let worker = |rank| WorkerIdentity { job: 1, rank, epoch: 1 };
        let missing = |term, rank, step| buffer.missing(term, &worker(rank), step, &[]);
        assert_eq!(unless_applied(9, missing(3, 0, 47), || false).unwrap(), Some(vec![]));
        // The call of worker 0 has seen that step 47 is not applied; until it comes here it is, and worker 1 has gone on.
        missing(3, 1, 48).unwrap();
        assert_eq!(unless_applied(9, missing(3, 0, 47), || true).unwrap(), None);
        let kind = |told, is_applied: bool| unless_applied(9, told, || is_applied).unwrap_err().kind();
        assert_eq!(kind(missing(3, 0, 47), false), ErrorKind::Invalid, "this shard never had it");
        assert_eq!(kind(missing(2, 0, 47), true), ErrorKind::Unavailable, "who leads now is to say it");
    }
}
