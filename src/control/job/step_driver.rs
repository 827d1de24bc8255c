//! Completes a BSP step on the meta leader, with one call per worker, two per node and two meta log entries.
//!
//! The driver collects arrivals, has the step prepared and decided (`decider`), has it applied, and logs its end. After any
//! failure it stops and releases the workers, who resend what the shards lack and start another round. A decided step is
//! also resumed without them.
//!
//! Below cluster version 7 the arrivals themselves publish the step, and after a failure the workers end it (`steps`).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_proto::limits::CURSOR_BYTES_MAX;
use evershard_proto::shard_command::CLUSTER_VERSION_ELASTIC_JOBS;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::relay_step_request::Action;
use evershard_proto::v1::{
    ArriveAtStepRequest, ErrorKind, FinishStepReply, FinishStepRequest, MetaJob, MetaState, RecordArrival,
    RecordStepDone, StepContributor, StepDecision, WorkerIdentity, WorkerManifest,
};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::coordinator::{LOOK_EVERY, WAIT_MAX, live};
use super::{Holds, JobCoordinator, StepDecider, StepRelay};
use crate::error::RequestError;
use crate::meta::decisions::contributors;
use crate::meta::steps::{expected_arrivals, needs_decision};
use crate::node::group::expect_short;
use crate::node::replica::{MetaView, Replicas};
use crate::process::ticker::sleep_unless;

/// Arrivals are logged after this long even if others are missing, so that job status shows the stragglers.
const LINGER: Duration = Duration::from_millis(100);
/// Paces the retries while a step cannot be completed, such as until a dead worker's lease ends.
const AFTER_FAILURE: Duration = Duration::from_millis(50);
/// How often the meta leader looks for steps that no worker is waiting for.
const RESUME_EVERY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Key {
    term: u64,
    job: u64,
    step: u64,
}

#[derive(Default)]
struct Outcome {
    /// Empty unless the round has ended the step.
    contributors: Vec<StepContributor>,
    applied: HashMap<u64, u64>,
    /// A failure that resending parts cannot fix.
    error: Option<RequestError>,
}

/// A step that is being driven. Dropping it hands the step back to its workers.
struct Round {
    /// Not logged yet, by rank.
    pending: BTreeMap<u32, (RecordArrival, WorkerManifest)>,
    /// The number of pending arrivals that wakes the driver.
    wake_at: usize,
    wake: Arc<Notify>,
    outcome: watch::Sender<Arc<Outcome>>,
}

/// Ends BSP steps on behalf of their workers.
#[derive(new)]
pub(crate) struct StepDriver {
    replicas: Arc<Replicas>,
    holds: Holds,
    view: Arc<MetaView>,
    jobs: Arc<JobCoordinator>,
    relay: Arc<StepRelay>,
    decider: Arc<StepDecider>,
    #[new(default)]
    rounds: Mutex<HashMap<Key, Round>>,
}

impl StepDriver {
    pub(crate) async fn finish(
        self: &Arc<Self>,
        request: FinishStepRequest,
    ) -> Result<FinishStepReply, RequestError> {
        let term = self.view.leading_meta()?;
        let ArriveAtStepRequest { worker, step, cursor, progress, wait_ms, .. } =
            request.arrival.unwrap_or_default();
        let identity = RequestError::need_worker(worker)?;
        self.jobs.check_progress(&progress)?;
        expect_short("a cursor", cursor.len(), CURSOR_BYTES_MAX)?;
        if request
            .manifest
            .as_ref()
            .is_none_or(|parts| !parts.groups.is_sorted() || parts.groups.len() != parts.checksums.len())
        {
            return Err(RequestError::new(
                ErrorKind::Invalid,
                "the manifest needs sorted groups and one checksum for each",
            ));
        }
        let state = self.view.meta_state();
        if state.cluster_version < CLUSTER_VERSION_ELASTIC_JOBS || live(&state, &identity)?.0.step != step {
            return Ok(FinishStepReply::default());
        }
        let arrival = RecordArrival { worker, step, cursor, stuck: false, progress };
        let manifest = WorkerManifest { worker, manifest: request.manifest };
        let until = Instant::now() + Duration::from_millis(wait_ms.into()).min(WAIT_MAX);
        let round =
            self.join(Key { term, job: identity.job, step }, Some((identity.rank, (arrival, manifest))));
        let Some(outcome) = self.wait(round, &identity, until).await? else {
            return Ok(FinishStepReply { waiting: true, ..Default::default() });
        };
        let own = (identity.rank, identity.epoch);
        if outcome.contributors.binary_search_by_key(&own, |one| (one.rank, one.epoch)).is_err() {
            return Ok(FinishStepReply::default());
        }
        Ok(FinishStepReply { done: true, waiting: false, applied: outcome.applied.clone() })
    }

    /// Drives a step for a worker whose arrival is logged. Returns when the round ends, however it does, or at `until`.
    pub(super) async fn await_step(
        self: &Arc<Self>,
        term: u64,
        worker: &WorkerIdentity,
        step: u64,
        until: Instant,
    ) -> Result<(), RequestError> {
        let round = self.join(Key { term, job: worker.job, step }, None);
        self.wait(round, worker, until).await?.and_then(|outcome| outcome.error.clone()).map_or(Ok(()), Err)
    }

    /// Runs until `stop`. On the meta leader, completes decided steps and ends the attempts of failed rounds and former leaders.
    pub(crate) async fn resume(self: Arc<Self>, stop: CancellationToken) {
        while sleep_unless(&stop, RESUME_EVERY).await {
            let Some(term) = self.view.ready_term() else { continue };
            let state = self.view.meta_state();
            self.decider.forget_removed(&state);
            let unsettled =
                state.jobs.iter().filter(|job| job.ballot != 0 && !self.decider.holds_ballot(job));
            let decided = state.decisions.iter().map(|decision| (decision.job, decision.step));
            for (job, step) in decided.chain(unsettled.map(|job| (job.number, job.step))) {
                self.join(Key { term, job, step }, None);
            }
        }
    }

    async fn wait(
        &self,
        mut round: watch::Receiver<Arc<Outcome>>,
        worker: &WorkerIdentity,
        until: Instant,
    ) -> Result<Option<Arc<Outcome>>, RequestError> {
        loop {
            self.jobs.renew_worker_here(worker)?;
            let look = until.saturating_duration_since(Instant::now()).min(LOOK_EVERY);
            if tokio::time::timeout(look, round.changed()).await.is_ok() {
                return Ok(Some(Arc::clone(&round.borrow())));
            }
            if Instant::now() >= until {
                return Ok(None);
            }
        }
    }

    fn join(
        self: &Arc<Self>,
        key: Key,
        arrival: Option<(u32, (RecordArrival, WorkerManifest))>,
    ) -> watch::Receiver<Arc<Outcome>> {
        let mut rounds = self.rounds.lock();
        let round = rounds.entry(key).or_insert_with(|| {
            let wake = Arc::<Notify>::default();
            tokio::spawn(Arc::clone(self).run(key, Arc::clone(&wake)));
            Round { pending: BTreeMap::new(), wake_at: 0, wake, outcome: watch::Sender::default() }
        });
        round.pending.extend(arrival);
        if round.pending.len() >= round.wake_at {
            round.wake.notify_one();
        }
        round.outcome.subscribe()
    }

    async fn run(self: Arc<Self>, key: Key, wake: Arc<Notify>) {
        let outcome = match self.drive(key, &wake).await {
            Ok(outcome) => outcome,
            Err(error) => {
                tracing::debug!(
                    job = key.job, step = key.step, %error,
                    "an attempt to commit a step failed; its workers will retry"
                );
                tokio::time::sleep(AFTER_FAILURE).await;
                let error = match error.kind() {
                    ErrorKind::Exhausted => Some(error.retry_soon()),
                    ErrorKind::Internal => Some(error),
                    _ => None,
                };
                Outcome { error, ..Outcome::default() }
            }
        };
        if let Some(round) = self.rounds.lock().remove(&key) {
            round.outcome.send_replace(Arc::new(outcome));
        }
    }

    async fn drive(&self, key: Key, wake: &Notify) -> Result<Outcome, RequestError> {
        let Some(mut states) = self.replicas.meta().map(|meta| meta.machine.watch()) else {
            return Ok(Outcome::default());
        };
        let mut verified: BTreeMap<u32, WorkerManifest> = BTreeMap::new();
        let mut due = None;
        while self.view.leading_meta()? == key.term {
            let hold_over = self.holds.over();
            let state = states.borrow_and_update().clone();
            let job = state.jobs.iter().find(|job| (job.number, job.step) == (key.job, key.step));
            if let Some(decision) =
                state.decisions.iter().find(|one| (one.job, one.step) == (key.job, key.step))
            {
                let Some(outcome) = self.commit(&state, job, decision).await? else { continue };
                return Ok(outcome);
            }
            let Some(job) = job else { break };
            let status = |one: &WorkerManifest| {
                one.worker.and_then(|worker| live(&state, &worker).ok()).map(|(_, worker)| worker)
            };
            verified.retain(|_, one| status(one).is_some());
            if let Some(publication) = &job.publication {
                let Some(any) = verified.values().next() else { break };
                fail::fail_point!("step::published");
                let apply = Action::Publication(publication.clone());
                let Some(reply) = self.relay.send(&state, key.step, &[any], Some(&apply)).await? else {
                    continue;
                };
                let done = RecordStepDone { job: key.job, step: key.step, ballot: 0 };
                self.decider.record(Command::StepDone(done)).await?;
                // Another publication may have replaced this one meanwhile.
                let stands = |job: &MetaJob| (job.number, job.publications) == (key.job, publication.number);
                if !states.borrow().jobs.iter().any(stands) {
                    break;
                }
                let contributors = publication.contributors.clone();
                return Ok(Outcome { contributors, applied: reply.applied, error: None });
            }
            let needs_decision = needs_decision(state.cluster_version, job);
            if needs_decision && !self.decider.holds_ballot(job) {
                self.decider.claim(job).await?;
                continue;
            }
            let batch = {
                let mut rounds = self.rounds.lock();
                let Some(round) = rounds.get_mut(&key).filter(|round| !round.outcome.is_closed()) else {
                    break;
                };
                round.pending.retain(|_, (_, one)| status(one).is_some_and(|worker| !worker.arrived));
                let first = round.pending.keys().next();
                round.wake_at = first.map_or(1, |rank| expected_arrivals(job, *rank));
                due = first.map(|_| due.unwrap_or_else(|| Instant::now() + LINGER));
                let is_last = round.pending.len() >= round.wake_at;
                let all =
                    contributors(job, |rank| round.pending.contains_key(&rank)).filter(|_| needs_decision);
                let is_due = is_last || all.is_some() || due.is_some_and(|due| due <= Instant::now());
                is_due
                    .then(|| self.holds.record(key.job))
                    .flatten()
                    .map(|recording| (std::mem::take(&mut round.pending), is_last, all, recording))
            };
            if let Some((batch, is_last, all, _recording)) = batch {
                let (arrivals, manifests): (_, Vec<_>) =
                    batch.into_iter().map(|(rank, (arrival, one))| (arrival, (rank, one))).unzip();
                // A shard may have changed leaders since the earlier batches.
                let earlier = verified.values().filter(|_| is_last);
                let workers: Vec<_> = manifests.iter().map(|(_, one)| one).chain(earlier).collect();
                if let Some(all) = all {
                    self.decider.decide(&state, job, all, arrivals, &workers).await?;
                } else {
                    self.relay.send(&state, key.step, &workers, None).await?;
                    self.decider.record_arrivals(arrivals).await?;
                }
                verified.extend(manifests);
                due = None;
                continue;
            }
            let pause = due.and_then(|due| due.checked_duration_since(Instant::now())).unwrap_or(LOOK_EVERY);
            tokio::select! {
                Ok(()) = states.changed() => {}
                () = wake.notified() => {}
                () = hold_over => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
        Ok(Outcome::default())
    }

    /// Has the shards apply a decided step, and logs its end. Returns `None` while some are still applying it.
    async fn commit(
        &self,
        state: &MetaState,
        job: Option<&MetaJob>,
        decision: &StepDecision,
    ) -> Result<Option<Outcome>, RequestError> {
        fail::fail_point!("step::published");
        let commit = Action::Commit(decision.clone());
        let Some(reply) = self.relay.send(state, decision.step, &[], Some(&commit)).await? else {
            return Ok(None);
        };
        fail::fail_point!("step::applied");
        let done = RecordStepDone { job: decision.job, step: decision.step, ballot: decision.ballot };
        self.decider.record(Command::StepDone(done)).await?;
        let publication = job.and_then(|job| job.publication.clone()).unwrap_or_default();
        Ok(Some(Outcome { contributors: publication.contributors, applied: reply.applied, error: None }))
    }
}
