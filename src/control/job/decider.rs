//! Has a BSP step prepared on all shards and decided in the meta log. See `meta::decisions` for the protocol.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_meta::decisions::is_abandoned;
use evershard_meta::state::serving;
use evershard_meta::steps::publication_of;
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::replica::MetaView;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::relay_step_request::Action;
use evershard_proto::v1::{
    DecideStep, ErrorKind, MetaJob, MetaOutcome, MetaState, PrepareStep, RecordArrival, RecordArrivals,
    ShardSum, Span, StepContributor, StepDecision, WorkerManifest,
};
use parking_lot::Mutex;
use prost::Message;

use super::StepRelay;
use super::coordinator::RECORD_WITHIN;

/// Bytes of sums in one decision, divided evenly among the shards. A sum within its share saves its shard a log entry.
const INLINE_BYTES_MAX: u32 = 512 << 10;
/// Keeps a batch of arrivals with full-size cursors within one log entry.
const BATCH_BYTES_MAX: usize = 1 << 20;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Logs the progress of steps in the meta group.
#[derive(new)]
pub(crate) struct StepDecider {
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    relay: Arc<StepRelay>,
    /// By job: a ballot that this process claimed and has not used for the job's next decision.
    #[new(default)]
    ballots: Mutex<HashMap<u64, u64>>,
}

impl StepDecider {
    pub(super) fn holds_ballot(&self, job: &MetaJob) -> bool {
        self.ballots.lock().get(&job.number) == Some(&job.ballot)
    }

    pub(super) async fn claim(&self, job: &MetaJob) -> Result<(), RequestError> {
        let ballot = self.record(Command::ClaimBallot(job.number)).await?.ballot;
        self.ballots.lock().insert(job.number, ballot);
        Ok(())
    }

    pub(super) fn forget_removed(&self, state: &MetaState) {
        self.ballots.lock().retain(|number, _| state.jobs.numbered(*number).is_some());
    }

    /// Makes one attempt to decide the job's step. `arrivals` are those not logged yet, and `workers` includes their manifests.
    pub(super) async fn decide(
        &self,
        state: &MetaState,
        job: &MetaJob,
        contributors: Vec<StepContributor>,
        mut arrivals: Vec<RecordArrival>,
        mut workers: &[&WorkerManifest],
    ) -> Result<(), RequestError> {
        let (step, ballot) = (job.step, job.ballot);
        let span = common_span(job, &contributors, &arrivals)?;
        let proposal = publication_of(job, contributors.clone());
        if arrivals.len() < contributors.len() {
            // An earlier arrival may be dead, and its parts lost. Until its lease ends, every retry would log the sums in vain.
            self.relay.send(state, step, workers, Some(&Action::Check(proposal.clone()))).await?;
            workers = &[];
        }
        // The ballot is returned only on success: after a failure, a decision with it may still be on its way.
        if self.ballots.lock().remove(&job.number) != Some(ballot) {
            return Err(RequestError::new(
                ErrorKind::Unavailable,
                "a newer attempt to commit the step has taken over",
            ));
        }
        let inline_bytes = INLINE_BYTES_MAX / (serving(state).count() as u32).max(1);
        let is_span = span.is_some();
        let prepare =
            Action::Prepare(PrepareStep { proposal: Some(proposal), ballot, inline_bytes, is_span });
        let sums = self.prepare(state, job, workers, &prepare).await?;
        fail::fail_point!("step::prepared");
        if arrivals.iter().map(Message::encoded_len).sum::<usize>() > BATCH_BYTES_MAX {
            self.record_arrivals(std::mem::take(&mut arrivals)).await?;
        }
        let decision = Some(StepDecision { job: job.number, step, ballot, sums, span });
        self.record(Command::DecideStep(DecideStep { decision, contributors, arrivals })).await?;
        self.ballots.lock().insert(job.number, ballot);
        Ok(())
    }

    /// Repeats the request until every shard has prepared the step, and returns the sums that belong in the decision.
    async fn prepare(
        &self,
        state: &MetaState,
        job: &MetaJob,
        mut workers: &[&WorkerManifest],
        prepare: &Action,
    ) -> Result<Vec<ShardSum>, RequestError> {
        let (began, mut failing_since) = (Instant::now(), None);
        while self.view.leads_meta() && !is_abandoned(&self.view.meta_state(), job.number, job.ballot) {
            match self.relay.send(state, job.step, workers, Some(prepare)).await {
                Ok(Some(reply)) => return Ok(reply.sums),
                Ok(None) => (workers, failing_since) = (&[], None),
                Err(error) => {
                    // Giving up repeats the work of all shards, so a failure is waited out for as long as that work took.
                    let since = *failing_since.get_or_insert_with(Instant::now);
                    if since.elapsed() + RETRY_PAUSE >= (since - began).min(RECORD_WITHIN) {
                        return Err(error);
                    }
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
        Err(RequestError::new(ErrorKind::Unavailable, "another leader or attempt has taken over"))
    }

    pub(super) async fn record_arrivals(&self, arrivals: Vec<RecordArrival>) -> Result<(), RequestError> {
        let largest = arrivals.iter().map(Message::encoded_len).fold(1, usize::max);
        for batch in arrivals.chunks(BATCH_BYTES_MAX.div_ceil(largest)) {
            self.record(Command::ArriveAll(RecordArrivals { arrivals: batch.to_vec() })).await?;
        }
        Ok(())
    }

    pub(super) async fn record(&self, command: Command) -> Result<MetaOutcome, RequestError> {
        self.proposer.propose_meta(command, Instant::now() + RECORD_WITHIN).await
    }
}

/// The span with which all contributors have arrived, or are about to. `None` for a step of gradients.
fn common_span(
    job: &MetaJob,
    contributors: &[StepContributor],
    arrivals: &[RecordArrival],
) -> Result<Option<Span>, RequestError> {
    let workers = contributors.iter().filter_map(|one| job.workers.get(one.rank as usize));
    let logged = workers.filter(|worker| worker.arrived).map(|worker| &worker.arriving_span);
    let mut spans = logged.chain(arrivals.iter().map(|arrival| &arrival.span));
    let first = spans.next().cloned().flatten();
    if spans.all(|span| *span == first) {
        return Ok(first);
    }
    let what = format!("the workers commit different spans of steps at clock {}", job.step);
    Err(RequestError::new(ErrorKind::Internal, what))
}
