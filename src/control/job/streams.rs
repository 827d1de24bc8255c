//! Serves the workers of jobs that train on a stream, on the meta leader. `meta::streams` has the commands.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_meta::stream_changes::Sent;
use evershard_meta::{steps, streams};
use evershard_node::error::RequestError;
use evershard_node::group::{Proposer, expect_short, expect_short_name};
use evershard_node::replica::MetaView;
use evershard_proto::limits::PARTITION_NAME_BYTES_MAX;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    AwaitDemandRequest, ErrorKind, JobDescription, MetaJob, MetaState, MetaWorker, SeekStreamRequest,
    SyncStreamReply, SyncStreamRequest, WorkerIdentity, WorkerState,
};
use parking_lot::Mutex;

use super::coordinator::{JobCoordinator, RECORD_WITHIN, WAIT_MAX, live};
use super::{Holds, StepDriver};

#[derive(new)]
pub struct Streams {
    holds: Holds,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    jobs: Arc<JobCoordinator>,
    driver: Arc<StepDriver>,
    /// What workers last reported, unless it is 0. They repeat it every second, so a new leader soon has it too.
    #[new(default)]
    held_back: Mutex<HashMap<WorkerIdentity, u64>>,
    /// By this leader's term and by worker.
    #[new(default)]
    sent: Mutex<HashMap<(u64, WorkerIdentity), Sent>>,
}

impl Streams {
    pub async fn sync(&self, request: SyncStreamRequest) -> Result<SyncStreamReply, RequestError> {
        let (worker, incremental) = (RequestError::need_worker(request.worker)?, request.incremental);
        let term = self.view.leading_meta()?;
        let reply = self.record(worker, request).await?;
        let Some(incremental) = incremental else { return Ok(reply) };
        let state = self.view.meta_state();
        // Otherwise another leader may have applied the request, and this state may lack it.
        if self.view.leading_meta()? != term {
            return Err(RequestError::not_leader(0, None));
        }
        let known = self.sent.lock().remove(&(term, worker));
        if known.is_none() {
            self.sent.lock().retain(|(of_term, other), _| *of_term == term && live(&state, other).is_ok());
        }
        let mut sent = known.unwrap_or_default();
        let reply =
            sent.reply(live(&state, &worker)?.0, &worker, incremental.token, evershard_process::random_id());
        self.sent.lock().insert((term, worker), sent);
        Ok(reply)
    }

    /// A request that changes nothing is not logged, so a quiet stream writes nothing.
    async fn record(
        &self,
        worker: WorkerIdentity,
        mut request: SyncStreamRequest,
    ) -> Result<SyncStreamReply, RequestError> {
        // A deposed leader could return a partition that the worker has released.
        self.view.expect_current().await?;
        self.jobs.renew_worker_here(&worker)?;
        let state = self.view.meta_state();
        let job = live(&state, &worker)?.0.clone();
        self.note_held_back(&state, worker, std::mem::take(&mut request.held_back));
        // Adding or leasing thousands of partitions would delay heartbeats.
        let prepare = move || (streams::prepare(&state, &job, &mut request), request);
        let (prepared, request) = tokio::task::spawn_blocking(prepare).await.map_err(|error| {
            RequestError::new(ErrorKind::Internal, format!("cannot sync the stream: {error}"))
        })?;
        if let Some(reply) = prepared.map_err(|(kind, what)| RequestError::new(kind, what))? {
            return Ok(reply);
        }
        let deadline = Instant::now() + RECORD_WITHIN;
        let outcome = self.proposer.propose_meta(Command::SyncStream(request), deadline).await?;
        Ok(outcome.stream.unwrap_or_default())
    }

    fn note_held_back(&self, state: &MetaState, worker: WorkerIdentity, offsets: u64) {
        let mut reports = self.held_back.lock();
        if offsets == 0 {
            reports.remove(&worker);
        } else if reports.insert(worker, offsets).is_none() {
            reports.retain(|other, _| live(state, other).is_ok());
        }
    }

    /// Adds what the live workers hold back.
    pub fn annotate(&self, job: &mut JobDescription) {
        let reports = self.held_back.lock();
        for worker in job.workers.iter_mut().filter(|worker| worker.state() == WorkerState::Live) {
            let identity = WorkerIdentity { job: job.number, rank: worker.rank, epoch: worker.epoch };
            worker.held_back = reports.get(&identity).copied().unwrap_or(0);
        }
    }

    /// Waits until an idle worker has to end an empty step. Otherwise it ends none, because steps age rows and schedules.
    pub async fn await_demand(&self, request: AwaitDemandRequest) -> Result<bool, RequestError> {
        let worker = RequestError::need_worker(request.worker)?;
        let until = Instant::now() + Duration::from_millis(request.wait_ms.into()).min(WAIT_MAX);
        let look = |job: &MetaJob| {
            let is_wanted = self.is_wanted(job, &worker, request.clock);
            (is_wanted, is_wanted)
        };
        // Arrivals are logged late, so the meta state does not show them in time.
        tokio::select! {
            biased;
            is_wanted = self.jobs.watch_job(&worker, until, look) => is_wanted,
            () = self.driver.await_arrival(worker.job, request.clock) => Ok(true),
        }
    }

    fn is_wanted(&self, job: &MetaJob, worker: &WorkerIdentity, clock: u64) -> bool {
        let mut live = job.workers.iter().filter(|other| other.state() == WorkerState::Live);
        if job.definition.as_ref().is_some_and(steps::sums_steps) {
            let barriers = job.workers.get(worker.rank as usize).map_or(0, |own| own.barriers_in_step);
            let waits = |other: &MetaWorker| other.arrived || other.barriers_in_step > barriers;
            job.step > clock || (job.step == clock && live.any(waits))
        } else {
            live.any(|other| other.clock > clock) || self.holds.awaits_tick(worker)
        }
    }

    pub async fn seek(&self, request: SeekStreamRequest) -> Result<(), RequestError> {
        self.view.require_cluster()?;
        expect_short_name(&request.job)?;
        expect_short("a partition's name", request.partition.len(), PARTITION_NAME_BYTES_MAX)?;
        let deadline = Instant::now() + RECORD_WITHIN;
        self.proposer.propose_meta(Command::SeekStream(request), deadline).await.map(drop)
    }
}
