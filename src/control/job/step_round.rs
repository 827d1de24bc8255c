//! One attempt to complete a BSP step, on the meta leader, with one call per worker, two per node and two meta log entries.
//!
//! ```text
//! step: Observe
//! step: Claim
//! step: Observe
//! step: Decide
//! step: Observe
//! step: Apply
//! step: Finish
//! ```
//!
//! Workers send their gradients to the shard leaders, which buffer them without logging. In `tick`, they send the checksums to
//! the meta leader, which verifies and logs the arrivals every 100 ms while workers are missing.
//!
//! - `Decide`: each shard leader sums the contributors' parts in rank order. It returns a sum that fits its share of 512 KiB,
//!   and logs a larger one without applying it. One meta entry records the remaining arrivals, the contributors and the returned
//!   sums. From here on the step needs no worker and no buffer.
//! - `Apply`: each shard logs its returned sum, or one short entry per prepared key range, and applies it. The workers then
//!   get their answers.
//! - `Finish`: a meta entry advances clocks and cursors. Calls that depend on them wait for it (`StepDriver::settle`).
//! - `Observe` derives each next phase from the meta state, so a new leader continues a decided step without its workers.
//!
//! After any failure the round ends. The workers then resend what the shards lack, and start another. Each attempt has a
//! *ballot* from the meta log, and only a job's latest can be decided. A leader keeps its ballot from step to step, so `Claim` runs
//! only at first and after a failure. Shards replace or discard sums of older ballots. `meta::decisions` has the commands.
//!
//! Data stored at cluster version 5 or 6 can hold a step that was published without a decision. `ApplyPublished` ends it.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_meta::decisions::contributors;
use evershard_meta::steps::{expected_arrivals, needs_decision};
use evershard_node::error::RequestError;
use evershard_node::replica::{MetaView, Replicas};
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::relay_step_request::Action;
use evershard_proto::v1::{
    MetaJob, MetaState, RecordArrival, RecordStepDone, StepContributor, StepDecision, WorkerManifest,
};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::coordinator::{LOOK_EVERY, live};
use super::holds::Recording;
use super::{Holds, StepDecider, StepRelay};
use crate::phases::{Next, Protocol, drive};

/// Arrivals are logged after this long even if others are missing, so that job status shows the stragglers.
const LINGER: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub(super) term: u64,
    pub(super) job: u64,
    pub(super) step: u64,
}

#[derive(Default)]
pub(super) struct Outcome {
    /// Empty unless the round has ended the step.
    pub(super) contributors: Vec<StepContributor>,
    pub(super) applied: HashMap<u64, u64>,
    /// A failure that resending parts cannot fix.
    pub(super) error: Option<RequestError>,
}

/// By rank.
type Arrivals = BTreeMap<u32, (RecordArrival, WorkerManifest)>;

/// Where workers meet a round.
#[derive(Default)]
pub(super) struct Inbox {
    /// Not logged yet, and how many of them wake the round.
    pending: Mutex<(Arrivals, usize)>,
    wake: Notify,
    pub(super) outcome: watch::Sender<Arc<Outcome>>,
    /// This round is making the decision, so no worker can have its answer yet.
    is_unanswered: AtomicBool,
}

impl Inbox {
    pub(super) fn is_unanswered(&self) -> bool {
        self.is_unanswered.load(Ordering::SeqCst)
    }

    pub(super) fn has_arrivals(&self) -> bool {
        !self.pending.lock().0.is_empty()
    }

    pub(super) fn add(&self, arrival: Option<(u32, (RecordArrival, WorkerManifest))>) {
        let (pending, wake_at) = &mut *self.pending.lock();
        pending.extend(arrival);
        if pending.len() >= *wake_at {
            self.wake.notify_one();
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    /// Waits until the meta state or the arrivals call for another phase.
    Observe,
    /// This node takes the job's next ballot.
    Claim,
    /// The shards confirm the parts of some workers, whose arrivals are then logged.
    Record,
    /// All have arrived. The shards sum their parts, and the meta group logs the decision.
    Decide,
    /// The shards apply the decision.
    Apply,
    /// The meta group logs the end of the step.
    Finish,
    /// Both, for a step without a decision.
    ApplyPublished,
}

/// Runs rounds.
#[derive(new)]
pub(crate) struct Rounds {
    replicas: Arc<Replicas>,
    holds: Holds,
    view: Arc<MetaView>,
    relay: Arc<StepRelay>,
    decider: Arc<StepDecider>,
}

impl Rounds {
    pub(super) fn states(&self) -> Option<watch::Receiver<Arc<MetaState>>> {
        self.replicas.meta().map(|meta| meta.machine.watch())
    }

    pub(super) async fn run(&self, key: Key, inbox: &Inbox) -> Result<Arc<Outcome>, RequestError> {
        let Some(states) = self.states() else {
            return Ok(Arc::default());
        };
        let state = states.borrow().clone();
        let round = Round {
            parts: self,
            key,
            inbox,
            states,
            state,
            verified: BTreeMap::new(),
            due: None,
            batch: None,
            applied: Arc::default(),
        };
        drive(round, Phase::Observe, std::future::pending()).await
    }
}

/// Arrivals that are due to be logged.
struct Batch {
    arrivals: Arrivals,
    is_last: bool,
    /// The contributors, if the step can be decided with these.
    all: Option<Vec<StepContributor>>,
    /// A checkpoint waits for this.
    _recording: Recording,
}

struct Round<'a> {
    parts: &'a Rounds,
    key: Key,
    inbox: &'a Inbox,
    states: watch::Receiver<Arc<MetaState>>,
    /// As last observed.
    state: Arc<MetaState>,
    /// The workers whose parts the shards have confirmed.
    verified: BTreeMap<u32, WorkerManifest>,
    /// When the pending arrivals are logged at the latest.
    due: Option<Instant>,
    batch: Option<Batch>,
    /// The result of `Apply`.
    applied: Arc<Outcome>,
}

impl Protocol for Round<'_> {
    const NAME: &'static str = "step";
    type Phase = Phase;
    type Output = Arc<Outcome>;

    async fn perform(&mut self, phase: Phase) -> Result<Next<Self>, RequestError> {
        let state = Arc::clone(&self.state);
        let ended = match (phase, find_job(&state, self.key)) {
            (Phase::Observe, _) => {
                return Ok(self.observe().await?.map_or(Next::Done(Arc::default()), Next::Phase));
            }
            (Phase::Apply, job) => return self.apply(job).await.map(Next::Phase),
            (Phase::Finish, _) => return self.finish().await.map(Next::Done),
            (_, None) => Some(Outcome::default()),
            (Phase::Claim, Some(job)) => self.parts.decider.claim(job).await.map(|()| None)?,
            (Phase::Record | Phase::Decide, Some(job)) => self.log_batch(job).await.map(|()| None)?,
            (Phase::ApplyPublished, Some(job)) => self.apply_published(job).await?,
        };
        Ok(ended.map(Arc::new).map_or(Next::Phase(Phase::Observe), Next::Done))
    }
}

fn find_job(state: &MetaState, key: Key) -> Option<&MetaJob> {
    state.jobs.numbered(key.job).filter(|job| job.step == key.step)
}

fn find_decision(state: &MetaState, key: Key) -> Option<&StepDecision> {
    state.decisions.iter().find(|decision| (decision.job, decision.step) == (key.job, key.step))
}

impl Round<'_> {
    /// `None` if the round has nothing left to do.
    async fn observe(&mut self) -> Result<Option<Phase>, RequestError> {
        let Rounds { view, holds, decider, .. } = self.parts;
        while view.leading_meta()? == self.key.term {
            let hold_over = holds.over();
            let state = self.states.borrow_and_update().clone();
            self.state = Arc::clone(&state);
            if find_decision(&state, self.key).is_some() {
                return Ok(Some(Phase::Apply));
            }
            let Some(job) = find_job(&state, self.key) else { break };
            self.verified.retain(|_, one| one.worker.is_some_and(|worker| live(&state, &worker).is_ok()));
            if job.publication.is_some() {
                return Ok(Some(Phase::ApplyPublished));
            }
            if needs_decision(state.cluster_version, job) && !decider.holds_ballot(job) {
                return Ok(Some(Phase::Claim));
            }
            if self.inbox.outcome.is_closed() {
                break;
            }
            self.batch = self.take_batch(job);
            if let Some(batch) = &self.batch {
                return Ok(Some(if batch.all.is_some() { Phase::Decide } else { Phase::Record }));
            }
            let pause =
                self.due.and_then(|due| due.checked_duration_since(Instant::now())).unwrap_or(LOOK_EVERY);
            tokio::select! {
                Ok(()) = self.states.changed() => {}
                () = self.inbox.wake.notified() => {}
                () = hold_over => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
        Ok(None)
    }

    fn take_batch(&mut self, job: &MetaJob) -> Option<Batch> {
        let (pending, wake_at) = &mut *self.inbox.pending.lock();
        let is_awaited = |worker| live(&self.state, &worker).is_ok_and(|(_, known)| !known.arrived);
        pending.retain(|_, (_, one)| one.worker.is_some_and(is_awaited));
        let first = pending.keys().next();
        *wake_at = first.map_or(1, |rank| expected_arrivals(job, *rank));
        self.due = first.map(|_| self.due.unwrap_or_else(|| Instant::now() + LINGER));
        let is_last = pending.len() >= *wake_at;
        let all = contributors(job, |rank| pending.contains_key(&rank))
            .filter(|_| needs_decision(self.state.cluster_version, job));
        let is_due = is_last || all.is_some() || self.due.is_some_and(|due| due <= Instant::now());
        let recording = is_due.then(|| self.parts.holds.record(self.key.job))??;
        Some(Batch { arrivals: std::mem::take(pending), is_last, all, _recording: recording })
    }

    async fn log_batch(&mut self, job: &MetaJob) -> Result<(), RequestError> {
        let Some(Batch { arrivals, is_last, all, _recording }) = self.batch.take() else { return Ok(()) };
        let (arrivals, manifests): (_, Vec<_>) =
            arrivals.into_iter().map(|(rank, (arrival, one))| (arrival, (rank, one))).unzip();
        // A shard may have changed leaders since the earlier batches.
        let earlier = self.verified.values().filter(|_| is_last);
        let workers: Vec<_> = manifests.iter().map(|(_, one)| one).chain(earlier).collect();
        let Rounds { relay, decider, .. } = self.parts;
        if let Some(all) = all {
            self.inbox.is_unanswered.store(true, Ordering::SeqCst);
            decider.decide(&self.state, job, all, arrivals, &workers).await?;
        } else {
            relay.send(&self.state, self.key.step, &workers, None).await?;
            decider.record_arrivals(arrivals).await?;
        }
        self.verified.extend(manifests);
        self.due = None;
        Ok(())
    }

    /// Returns the next phase, which is `Observe` while some shards are still applying the step.
    async fn apply(&mut self, job: Option<&MetaJob>) -> Result<Phase, RequestError> {
        let Some(decision) = find_decision(&self.state, self.key) else { return Ok(Phase::Observe) };
        fail::fail_point!("step::published");
        let commit = Action::Commit(decision.clone());
        let Some(reply) = self.parts.relay.send(&self.state, decision.step, &[], Some(&commit)).await? else {
            return Ok(Phase::Observe);
        };
        fail::fail_point!("step::applied");
        let contributors = job.and_then(|job| job.publication.clone()).unwrap_or_default().contributors;
        self.applied = Arc::new(Outcome { contributors, applied: reply.applied, error: None });
        self.inbox.is_unanswered.store(false, Ordering::SeqCst);
        self.inbox.outcome.send_replace(Arc::clone(&self.applied));
        Ok(Phase::Finish)
    }

    async fn finish(&self) -> Result<Arc<Outcome>, RequestError> {
        fail::fail_point!("step::answered");
        if let Some(&StepDecision { job, step, ballot, .. }) = find_decision(&self.state, self.key) {
            self.parts.decider.record(Command::StepDone(RecordStepDone { job, step, ballot })).await?;
        }
        Ok(Arc::clone(&self.applied))
    }

    async fn apply_published(&self, job: &MetaJob) -> Result<Option<Outcome>, RequestError> {
        let Key { job: number, step, .. } = self.key;
        let Some((publication, any)) = job.publication.as_ref().zip(self.verified.values().next()) else {
            return Ok(Some(Outcome::default()));
        };
        fail::fail_point!("step::published");
        let apply = Action::Publication(publication.clone());
        let Some(reply) = self.parts.relay.send(&self.state, step, &[any], Some(&apply)).await? else {
            return Ok(None);
        };
        self.parts.decider.record(Command::StepDone(RecordStepDone { job: number, step, ballot: 0 })).await?;
        // Another publication may have replaced this one meanwhile.
        let stands = |job: &MetaJob| (job.number, job.publications) == (number, publication.number);
        if !self.states.borrow().jobs.iter().any(stands) {
            return Ok(Some(Outcome::default()));
        }
        Ok(Some(Outcome {
            contributors: publication.contributors.clone(),
            applied: reply.applied,
            error: None,
        }))
    }
}
