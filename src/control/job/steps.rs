//! Steps that are summed, at the meta group's leader: workers arrive here, and hear here that their step is published or over.
//!
//! Invariants:
//! - no worker hears of a decided publication: it would have shards apply the step from their buffers. It waits for the driver;
//! - who comes to any other publication tells the shards of it before anything else, also when all who made it are gone.
//!   Some shards may have applied it, and another set takes its place only when one lacks parts of it.
//!
//! Not here: what the commands do (`meta::steps`), leases and clocks (`jobs`), the shards (`service::step`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_meta::{jobs, steps};
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::replica::MetaView;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    ArriveAtStepReply, ArriveAtStepRequest, CompleteStepRequest, ErrorKind, MetaJob, RecordArrival,
    RecordStepDone, WorkerIdentity,
};

use super::StepDriver;
use super::coordinator::{JobCoordinator, LOOK_EVERY, RECORD_WITHIN, WAIT_MAX, live};
use super::holds::{Holds, Recording};
use super::leases::Leases;

/// Whether the call of a worker that comes to the end of `step` is recorded, given whether one before was.
fn is_to_record(job: &MetaJob, step: u64, has_arrived: bool, is_stuck: bool) -> bool {
    if step != job.step {
        // What is over is not arrived at; what is to come is refused.
        return step > job.step;
    }
    if job.publication.is_some() { is_stuck && steps::lacks_contributors(job) } else { !has_arrived }
}

/// What a worker at `step`, whose commit has so many `steps`, is told; with neither a publication nor the step's end it waits.
fn reply(job: &MetaJob, worker: &WorkerIdentity, (step, steps): (u64, u64)) -> ArriveAtStepReply {
    if step < job.step {
        let counted = step + steps == job.step && job.last_contributors.contains(&worker.rank);
        return ArriveAtStepReply { over: true, counted, step: job.step, ..Default::default() };
    }
    ArriveAtStepReply {
        publication: steps::undecided_publication(job).cloned(),
        step: job.step,
        waits_for: jobs::waits_for(job, worker.rank),
        ..Default::default()
    }
}

/// Publishes and completes BSP steps.
#[derive(new)]
pub struct StepCoordinator {
    leases: Arc<Leases>,
    holds: Holds,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    jobs: Arc<JobCoordinator>,
    driver: Arc<StepDriver>,
}

impl StepCoordinator {
    /// Records that all which a worker contributes to its step is on the shards, and waits until the step is published or over,
    /// or for as long as it asked. Who asks again, hears of the publication as it is now.
    ///
    /// # Errors
    /// NOT_LEADER elsewhere; FENCED, JOB_ABORTED, UNKNOWN_JOB, INVALID; UNAVAILABLE.
    pub async fn arrive_here(&self, request: ArriveAtStepRequest) -> Result<ArriveAtStepReply, RequestError> {
        let term = self.view.leading_meta()?;
        let worker = RequestError::need_worker(request.worker)?;
        let is_new = {
            let state = self.view.meta_state();
            let (job, known) = live(&state, &worker)?;
            is_to_record(job, request.step, known.arrived, request.stuck)
        };
        self.leases.workers.renew(worker);
        let ArriveAtStepRequest { step, cursor, stuck, progress, span, .. } = request.clone();
        let commit = (step, steps::steps_of(span.as_ref()));
        steps::check_span(self.view.meta_state().cluster_version, step, span.as_ref())
            .map_err(|what| RequestError::new(ErrorKind::Invalid, what))?;
        self.jobs.check_progress(&progress)?;
        self.jobs.check_cursor(&worker, &cursor)?;
        let until = Instant::now() + Duration::from_millis(request.wait_ms.into()).min(WAIT_MAX);
        let recording = if is_new { self.record_when_not_held(&worker, until).await } else { None };
        if is_new && recording.is_none() {
            // Held for a checkpoint still: its worker asks again.
            let state = self.view.meta_state();
            return Ok(reply(live(&state, &worker)?.0, &worker, commit));
        }
        if is_new {
            let arrive =
                Command::Arrive(RecordArrival { worker: Some(worker), step, cursor, stuck, progress, span });
            self.proposer.propose_meta(arrive, Instant::now() + RECORD_WITHIN).await?;
        }
        drop(recording);
        let state = self.view.meta_state();
        let (job, _) = live(&state, &worker)?;
        if job.step == step && steps::needs_decision(state.cluster_version, job) {
            self.driver.await_step(term, &worker, step, until).await?;
            // Even if the step is over now. The worker asks the shards again, and so learns the indexes that its reads must see.
            return Ok(reply(job, &worker, commit));
        }
        let look = |job: &MetaJob| {
            let reply = reply(job, &worker, commit);
            (reply.over || reply.publication.is_some(), reply)
        };
        self.jobs.watch_job(&worker, until, look).await
    }

    /// Waits until no hold keeps an arrival from being recorded; `None` when that takes longer than the worker waits.
    async fn record_when_not_held(&self, worker: &WorkerIdentity, until: Instant) -> Option<Recording> {
        const PAUSE: Duration = Duration::from_millis(1);
        loop {
            let recording = self.holds.record(worker.job);
            if recording.is_some() || Instant::now() >= until {
                return recording;
            }
            self.leases.workers.renew(*worker);
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// A worker has seen its step applied by every shard.
    ///
    /// # Errors
    /// As [`Self::arrive_here`].
    pub async fn complete_step_here(&self, request: CompleteStepRequest) -> Result<(), RequestError> {
        self.view.leading_meta()?;
        let worker = RequestError::need_worker(request.worker)?;
        let is_first = {
            let state = self.view.meta_state();
            let (job, _) = live(&state, &worker)?;
            let lowest = job.publication.as_ref().and_then(|known| known.contributors.first());
            lowest.is_none_or(|lowest| lowest.rank == worker.rank)
        };
        self.leases.workers.renew(worker);
        // All of them come at once: one entry is enough, and if its worker does not come, any will do.
        let patience = if is_first { Duration::ZERO } else { LOOK_EVERY };
        let look = |job: &MetaJob| (job.step > request.step, job.step > request.step);
        if self.jobs.watch_job(&worker, Instant::now() + patience, look).await? {
            return Ok(());
        }
        let done = Command::StepDone(RecordStepDone { job: worker.job, step: request.step, ballot: 0 });
        self.proposer.propose_meta(done, Instant::now() + RECORD_WITHIN).await.map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::{MetaWorker, StepContributor, StepPublication, WorkerState};

    use super::*;

    /// At step 3, with workers of these epochs, which have not arrived.
    fn job(epochs: &[u64], contributors: &[(u32, u64)]) -> MetaJob {
        let worker = |epoch: &u64| MetaWorker {
            epoch: *epoch,
            state: WorkerState::Live.into(),
            ..MetaWorker::default()
        };
        let contributors: Vec<_> =
            contributors.iter().map(|(rank, epoch)| StepContributor { rank: *rank, epoch: *epoch }).collect();
        let publication =
            StepPublication { job: 1, step: 3, number: 1, contributors, aggregation: 1, bf16_sums: false };
        MetaJob {
            number: 1,
            step: 3,
            workers: epochs.iter().map(worker).collect(),
            publication: (!publication.contributors.is_empty()).then_some(publication),
            ..MetaJob::default()
        }
    }

    #[test]
    fn whoever_comes_to_a_published_step_tells_the_shards_of_it_and_takes_nobodys_place() {
        let (replacement, late) = ((0, 7), (1, 8));
        // Its only contributor was replaced, and another worker has joined: shards may have applied it.
        let orphaned = job(&[replacement.1, late.1], &[(0, 5)]);
        for (rank, epoch) in [replacement, late] {
            assert!(
                !is_to_record(&orphaned, 3, false, false),
                "worker {rank} would be published in its place"
            );
            let told = reply(&orphaned, &WorkerIdentity { job: 1, rank, epoch }, (3, 1));
            assert_eq!((told.publication, told.over), (orphaned.publication.clone(), false));
        }
        assert!(is_to_record(&orphaned, 3, false, true), "a shard lacks parts of it, and nobody has them");
        let held = job(&[5, late.1], &[(0, 5)]);
        assert!(!is_to_record(&held, 3, false, true), "its contributor sends them again");
    }

    #[test]
    fn an_arrival_is_recorded_once_and_for_no_step_that_is_over() {
        let job = job(&[5], &[]);
        assert!(is_to_record(&job, 3, false, false) && !is_to_record(&job, 3, true, true));
        assert!(is_to_record(&job, 4, false, false), "the log refuses it");
        assert!(!is_to_record(&job, 2, false, false));
    }
}
