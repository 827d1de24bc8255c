//! Completes a BSP step on the meta leader, with one call per worker, two per node and two meta log entries.
//!
//! The driver collects arrivals, verifies their parts on the shards, logs them as a batch, has the published step applied,
//! and logs its end. Each of these is what a worker would do by itself (`steps`). So the driver needs no recovery: after any
//! failure it stops, and the workers take over.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_proto::limits::CURSOR_BYTES_MAX;
use evershard_proto::shard_command::CLUSTER_VERSION_ELASTIC_JOBS;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    ArriveAtStepRequest, ErrorKind, FinishStepReply, FinishStepRequest, RecordArrival, RecordArrivals,
    RecordStepDone, StepContributor, WorkerManifest,
};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::coordinator::{LOOK_EVERY, RECORD_WITHIN, WAIT_MAX, live};
use super::{Holds, JobCoordinator, StepRelay};
use crate::error::RequestError;
use crate::group::Proposer;
use crate::group::expect_short;
use crate::meta::steps::expected_arrivals;
use crate::replica::{MetaView, Replicas};

/// Arrivals are logged after this long even if others are missing, so that job status shows the stragglers.
const LINGER: Duration = Duration::from_millis(100);
/// Keeps a batch with full-size cursors within one log entry.
const BATCH_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Key {
    term: u64,
    job: u64,
    step: u64,
}

struct Outcome {
    contributors: Vec<StepContributor>,
    applied: HashMap<u64, u64>,
}

/// A step that is being driven. Dropping it hands the step back to its workers.
struct Round {
    /// Not logged yet, by rank.
    pending: BTreeMap<u32, (RecordArrival, WorkerManifest)>,
    /// The number of pending arrivals that wakes the driver.
    wake_at: usize,
    wake: Arc<Notify>,
    outcome: watch::Sender<Option<Outcome>>,
}

/// Ends BSP steps on behalf of their workers.
#[derive(new)]
pub struct StepDriver {
    replicas: Arc<Replicas>,
    holds: Holds,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    jobs: Arc<JobCoordinator>,
    relay: Arc<StepRelay>,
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
        let mut outcome =
            self.join(Key { term, job: identity.job, step }, identity.rank, (arrival, manifest));
        let until = Instant::now() + Duration::from_millis(wait_ms.into()).min(WAIT_MAX);
        loop {
            self.jobs.renew_worker_here(&identity)?;
            let look = until.saturating_duration_since(Instant::now()).min(LOOK_EVERY);
            if tokio::time::timeout(look, outcome.changed()).await.is_ok() {
                break;
            }
            if Instant::now() >= until {
                return Ok(FinishStepReply { waiting: true, ..Default::default() });
            }
        }
        let outcome = outcome.borrow();
        let own = (identity.rank, identity.epoch);
        let counted = outcome
            .as_ref()
            .filter(|done| done.contributors.binary_search_by_key(&own, |one| (one.rank, one.epoch)).is_ok());
        Ok(counted
            .map(|done| FinishStepReply { done: true, waiting: false, applied: done.applied.clone() })
            .unwrap_or_default())
    }

    fn join(
        self: &Arc<Self>,
        key: Key,
        rank: u32,
        arrival: (RecordArrival, WorkerManifest),
    ) -> watch::Receiver<Option<Outcome>> {
        let mut rounds = self.rounds.lock();
        let round = rounds.entry(key).or_insert_with(|| {
            let wake = Arc::<Notify>::default();
            tokio::spawn(Arc::clone(self).run(key, Arc::clone(&wake)));
            Round { pending: BTreeMap::new(), wake_at: 0, wake, outcome: watch::Sender::new(None) }
        });
        round.pending.insert(rank, arrival);
        if round.pending.len() >= round.wake_at {
            round.wake.notify_one();
        }
        round.outcome.subscribe()
    }

    async fn run(self: Arc<Self>, key: Key, wake: Arc<Notify>) {
        let outcome = self.drive(key, &wake).await.unwrap_or_else(|error| {
            tracing::debug!(job = key.job, step = key.step, %error, "the workers end this step themselves");
            None
        });
        if let Some(round) = self.rounds.lock().remove(&key) {
            round.outcome.send_replace(outcome);
        }
    }

    async fn drive(&self, key: Key, wake: &Notify) -> Result<Option<Outcome>, RequestError> {
        let Some(mut states) = self.replicas.meta().map(|meta| meta.machine.watch()) else { return Ok(None) };
        let mut verified: BTreeMap<u32, WorkerManifest> = BTreeMap::new();
        let mut due = None;
        while self.view.leading_meta()? == key.term {
            let hold_over = self.holds.over();
            let state = states.borrow_and_update().clone();
            let Some(job) = state.jobs.iter().find(|job| (job.number, job.step) == (key.job, key.step))
            else {
                break;
            };
            let status = |one: &WorkerManifest| {
                one.worker.and_then(|worker| live(&state, &worker).ok()).map(|(_, worker)| worker)
            };
            verified.retain(|_, one| status(one).is_some());
            if let Some(publication) = &job.publication {
                let Some(any) = verified.values().next() else { break };
                let Some(applied) = self.relay.send(key.step, &[any], Some(publication)).await? else {
                    continue;
                };
                self.record(Command::StepDone(RecordStepDone { job: key.job, step: key.step })).await?;
                // Another publication may have replaced this one meanwhile.
                let stands = states
                    .borrow()
                    .jobs
                    .iter()
                    .any(|job| (job.number, job.publications) == (key.job, publication.number));
                return Ok(
                    stands.then(|| Outcome { contributors: publication.contributors.clone(), applied })
                );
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
                let is_due = is_last || due.is_some_and(|due| due <= Instant::now());
                is_due
                    .then(|| self.holds.record())
                    .flatten()
                    .map(|recording| (std::mem::take(&mut round.pending), is_last, recording))
            };
            if let Some((batch, is_last, _recording)) = batch {
                // A shard may have changed leaders since the earlier batches.
                let earlier = verified.values().filter(|_| is_last);
                let workers: Vec<_> = batch.values().map(|(_, one)| one).chain(earlier).collect();
                self.relay.send(key.step, &workers, None).await?;
                let (arrivals, manifests): (_, Vec<_>) =
                    batch.into_iter().map(|(rank, (arrival, one))| (arrival, (rank, one))).unzip();
                self.record_arrivals(arrivals).await?;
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
        Ok(None)
    }

    async fn record_arrivals(&self, arrivals: Vec<RecordArrival>) -> Result<(), RequestError> {
        let largest = arrivals.iter().map(prost::Message::encoded_len).fold(1, usize::max);
        for batch in arrivals.chunks(BATCH_BYTES_MAX.div_ceil(largest)) {
            self.record(Command::ArriveAll(RecordArrivals { arrivals: batch.to_vec() })).await?;
        }
        Ok(())
    }

    async fn record(&self, command: Command) -> Result<(), RequestError> {
        self.proposer.propose_meta(command, Instant::now() + RECORD_WITHIN).await.map(drop)
    }
}
