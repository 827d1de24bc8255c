//! Reads and changes the records of local state, on the meta leader. See `meta::local_state` for the protocol.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_meta::schedule_progress::schedule_of;
use evershard_meta::{jobs, local_state};
use evershard_node::error::RequestError;
use evershard_node::group::{Proposer, expect_job_room, expect_short_name};
use evershard_node::replica::MetaView;
use evershard_proto::cluster_version::CLUSTER_VERSION_RELEASES;
use evershard_proto::namespace::{Scope, split};
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    ErrorKind, MarkWritesRequest, MetaJob, ReadLocalStateReply, SetLocalStateRequest, WatchLocalStateReply,
    WatchLocalStateRequest,
};
use parking_lot::Mutex;
use prost::Message;

use super::coordinator::{JobCoordinator, RECORD_WITHIN, WAIT_MAX};
use super::holds::Holds;

/// A reader that still waits repeats its request within this time.
const REQUEST_LASTS: Duration = Duration::from_secs(5);

#[derive(new)]
pub struct LocalStates {
    holds: Holds,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    jobs: Arc<JobCoordinator>,
    /// By job: the highest clock that a reader waits for, and when it last asked.
    #[new(default)]
    requests: Mutex<HashMap<u64, (u64, Instant)>>,
}

impl LocalStates {
    /// Returns a rank's record when a checkpoint or reader waits for its state, or after the time that the worker asked for.
    pub async fn watch(&self, request: WatchLocalStateRequest) -> Result<WatchLocalStateReply, RequestError> {
        let (worker, rank) = (RequestError::need_worker(request.worker)?, request.rank);
        self.view.expect_current().await?;
        let until = Instant::now() + Duration::from_millis(request.wait_ms.into()).min(WAIT_MAX);
        let has_cluster_schedule =
            self.view.meta_state().cluster_schedule.as_ref().and_then(schedule_of).is_some();
        let look = |job: &MetaJob| {
            let has_reader = rank == 0 && self.has_reader(job);
            let wanted = (has_reader || self.holds.wants_local_state(job.number, rank))
                && local_state::unsaved(job).any(|unsaved| unsaved == rank);
            let state = local_state::find(job, rank).cloned();
            let is_scheduled = has_cluster_schedule || schedule_of(job).is_some();
            (
                wanted,
                WatchLocalStateReply { state, clock: local_state::clock_of(job, rank), wanted, is_scheduled },
            )
        };
        if request.after_fencing
            && let Some(job) = local_state::handed_over(&self.view.meta_state(), &worker, rank)
        {
            return Ok(look(job).1);
        }
        self.jobs.watch_job(&worker, until, look).await
    }

    /// The record of rank 0. Unless `wanted` is 0, the workers are asked for the state of that clock or a later one.
    pub async fn read(&self, name: &str, wanted: u64) -> Result<ReadLocalStateReply, RequestError> {
        expect_short_name(name)?;
        self.view.expect_current().await?;
        self.view.await_handover(&Scope::of(name)).await?;
        let state = self.view.meta_state();
        let Some(job) = jobs::find_job(&state, name) else {
            let what = format!("job {:?} does not exist", split(name).1);
            return Err(RequestError::new(ErrorKind::UnknownJob, what));
        };
        let clock = local_state::clock_of(job, 0);
        if wanted > 0 {
            let mut requests = self.requests.lock();
            requests.retain(|_, (_, asked)| asked.elapsed() < REQUEST_LASTS);
            let earlier = requests.get(&job.number).map_or(0, |request| request.0);
            requests.insert(job.number, (wanted.max(earlier).min(clock), Instant::now()));
        }
        Ok(ReadLocalStateReply { state: local_state::find(job, 0).cloned(), clock, mirrored: None })
    }

    /// See `evershard_meta::write_marks`. The request has the job's stored name.
    pub async fn mark_writes(&self, mark: MarkWritesRequest) -> Result<(), RequestError> {
        expect_short_name(&mark.job)?;
        self.view.expect_current().await?;
        if self.view.meta_state().cluster_version < CLUSTER_VERSION_RELEASES {
            let what = format!("marks between writes need cluster version {CLUSTER_VERSION_RELEASES}");
            return Err(RequestError::new(ErrorKind::Invalid, what));
        }
        self.proposer.propose_meta(Command::MarkWrites(mark), Instant::now() + RECORD_WITHIN).await.map(drop)
    }

    /// Whether a reader waits for a newer state than the cluster has.
    fn has_reader(&self, job: &MetaJob) -> bool {
        let Some((wanted, asked)) = self.requests.lock().get(&job.number).copied() else { return false };
        let usable = wanted..=local_state::clock_of(job, 0);
        let mut stored = local_state::find(job, 0).into_iter().flat_map(|state| &state.clocks);
        asked.elapsed() < REQUEST_LASTS && !stored.any(|clock| usable.contains(clock))
    }

    pub async fn set(&self, request: SetLocalStateRequest) -> Result<(), RequestError> {
        let worker = RequestError::need_worker(request.worker)?;
        let (new, state) = (request.state.clone().unwrap_or_default(), self.view.meta_state());
        if !request.after_fencing || local_state::handed_over(&state, &worker, new.rank).is_none() {
            self.jobs.renew_worker_here(&worker)?;
        }
        local_state::check(&new).map_err(|what| RequestError::new(ErrorKind::Invalid, what))?;
        let job = request.worker.and_then(|worker| state.jobs.numbered(worker.job));
        expect_job_room(
            &state,
            job.map_or(0, |job| local_state::replaced_bytes(job, &new)),
            new.encoded_len(),
        )?;
        let deadline = Instant::now() + RECORD_WITHIN;
        self.proposer.propose_meta(Command::SetLocalState(request), deadline).await.map(drop)
    }
}
