//! Lets workers wait for the round that completes their BSP step, and starts it if there is none (`step_round`).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_meta::steps::{check_span, job_sums_steps};
use evershard_node::error::RequestError;
use evershard_node::replica::MetaView;
use evershard_process::ticker::sleep_unless;
use evershard_proto::limits::JOBS_MAX;
use evershard_proto::v1::{
    ArriveAtStepRequest, ErrorKind, FinishStepReply, FinishStepRequest, MetaJob, RecordArrival, StepDecision,
    WorkerIdentity, WorkerManifest,
};
use evershard_storage::mutants::Mutant;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::coordinator::{LOOK_EVERY, WAIT_MAX, live};
use super::step_round::{Inbox, Key, Outcome, Rounds};
use super::{JobCoordinator, StepDecider};

/// Paces the retries while a step cannot be completed, such as until a dead worker's lease ends.
const AFTER_FAILURE: Duration = Duration::from_millis(50);
/// How often the meta leader looks for steps that no worker is waiting for.
const RESUME_EVERY: Duration = Duration::from_secs(1);
/// Shorter than a client waits for one node.
const SETTLE_WITHIN: Duration = Duration::from_secs(1);

/// Ends BSP steps on behalf of their workers.
#[derive(new)]
pub struct StepDriver {
    view: Arc<MetaView>,
    jobs: Arc<JobCoordinator>,
    decider: Arc<StepDecider>,
    rounds: Arc<Rounds>,
    /// Of the rounds that run.
    #[new(default)]
    inboxes: Mutex<HashMap<Key, Arc<Inbox>>>,
    #[new(default)]
    arrived: Notify,
}

impl StepDriver {
    pub async fn finish(
        self: &Arc<Self>,
        request: FinishStepRequest,
    ) -> Result<FinishStepReply, RequestError> {
        let term = self.view.leading_meta()?;
        let ArriveAtStepRequest { worker, step, cursor, progress, wait_ms, span, .. } =
            request.arrival.unwrap_or_default();
        let identity = RequestError::need_worker(worker)?;
        check_span(self.view.meta_state().cluster_version, step, span.as_ref())
            .map_err(|what| RequestError::new(ErrorKind::Invalid, what))?;
        self.jobs.check_progress(&progress)?;
        self.jobs.check_cursor(&identity, &cursor)?;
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
        if live(&self.view.meta_state(), &identity)?.0.step < step {
            self.settle(worker).await?;
        }
        let state = self.view.meta_state();
        if live(&state, &identity)?.0.step != step {
            return Ok(FinishStepReply::default());
        }
        let arrival = RecordArrival { worker, step, cursor, stuck: false, progress, span };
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

    /// Returns when the meta state shows the end of every step that the worker's job has been answered for. It must precede
    /// every call that depends on the job's clocks, cursors or offsets.
    pub async fn settle(self: &Arc<Self>, worker: Option<WorkerIdentity>) -> Result<(), RequestError> {
        let number = RequestError::need_worker(worker)?.job;
        if self.view.meta_state().jobs.numbered(number).is_some_and(|job| !job_sums_steps(job)) {
            return Ok(());
        }
        self.settle_where(|job| job == number).await
    }

    /// The same for a listing, which must also work while a step cannot end. It then shows that step as in progress.
    pub async fn settle_all(self: &Arc<Self>) {
        let _ = self.settle_where(|_| true).await;
    }

    async fn settle_where(self: &Arc<Self>, is_meant: impl Fn(u64) -> bool) -> Result<(), RequestError> {
        // A deposed leader does not know what its successor has answered.
        self.view.expect_current().await?;
        let term = self.view.leading_meta()?;
        let mut states = self.rounds.states().ok_or_else(|| RequestError::not_leader(0, None))?;
        let state = states.borrow().clone();
        let keys = state.decisions.iter().map(|one| Key { term, job: one.job, step: one.step });
        let is_unanswered =
            |key: &Key| self.inboxes.lock().get(key).is_some_and(|inbox| inbox.is_unanswered());
        let open: Vec<Key> = keys.filter(|key| is_meant(key.job) && !is_unanswered(key)).collect();
        if open.is_empty() || Mutant::AnswerUnsettled.is_on() {
            return Ok(());
        }
        for key in &open {
            self.join(*key, None);
        }
        let is_open = |one: &StepDecision| open.contains(&Key { term, job: one.job, step: one.step });
        let ended = states.wait_for(|state| !state.decisions.iter().any(is_open));
        if matches!(tokio::time::timeout(SETTLE_WITHIN, ended).await, Ok(Ok(_))) {
            return Ok(());
        }
        let what = "the job's last step is still being applied: try again";
        Err(RequestError::new(ErrorKind::Unavailable, what).retry_soon())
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

    /// Returns when a worker has come to the end of this step, and that is not logged yet.
    pub(super) async fn await_arrival(&self, job: u64, step: u64) {
        loop {
            let arrived = self.arrived.notified();
            let key = self.view.led_meta_term().map(|term| Key { term, job, step });
            if key.is_some_and(|key| self.inboxes.lock().get(&key).is_some_and(|inbox| inbox.has_arrivals()))
            {
                return;
            }
            arrived.await;
        }
    }

    /// Runs until `stop`. On the meta leader, completes decided steps and ends the attempts of failed rounds and former leaders.
    pub(crate) async fn resume(self: Arc<Self>, stop: CancellationToken) {
        while sleep_unless(&stop, RESUME_EVERY).await {
            let Some(term) = self.view.ready_term() else { continue };
            let state = self.view.meta_state();
            self.decider.forget_removed(&state);
            let is_unsettled = |job: &&MetaJob| {
                job.ballot != 0 && job.publication.is_none() && !self.decider.holds_ballot(job)
            };
            let unsettled = state.jobs.iter().filter(is_unsettled).take(JOBS_MAX);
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
        let mut inboxes = self.inboxes.lock();
        let is_new = !inboxes.contains_key(&key);
        let inbox = inboxes.entry(key).or_default();
        let outcome = inbox.outcome.subscribe();
        inbox.add(arrival);
        self.arrived.notify_waiters();
        if is_new {
            tokio::spawn(Arc::clone(self).run(key, Arc::clone(inbox)));
        }
        outcome
    }

    async fn run(self: Arc<Self>, key: Key, inbox: Arc<Inbox>) {
        let outcome = match self.rounds.run(key, &inbox).await {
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
                Arc::new(Outcome { error, ..Outcome::default() })
            }
        };
        self.inboxes.lock().remove(&key);
        inbox.outcome.send_replace(outcome);
    }
}
