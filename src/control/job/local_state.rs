//! Reads and changes the records of local state, on the meta leader. See `meta::local_state` for the protocol.

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_proto::shard_command::CLUSTER_VERSION_WHOLE_JOBS;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    ErrorKind, MetaJob, SetLocalStateRequest, WatchLocalStateReply, WatchLocalStateRequest,
};
use prost::Message;

use super::coordinator::{JobCoordinator, RECORD_WITHIN, WAIT_MAX};
use super::holds::Holds;
use crate::error::RequestError;
use crate::meta::local_state;
use crate::node::group::{Proposer, VersionGate, expect_job_room};
use crate::node::replica::MetaView;

#[derive(new)]
pub(crate) struct LocalStates {
    holds: Holds,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    versions: Arc<VersionGate>,
    jobs: Arc<JobCoordinator>,
}

impl LocalStates {
    /// Returns a rank's record when a checkpoint waits for its state, or after the time that the worker asked for.
    pub(crate) async fn watch(
        &self,
        request: WatchLocalStateRequest,
    ) -> Result<WatchLocalStateReply, RequestError> {
        let (worker, rank) = (RequestError::need_worker(request.worker)?, request.rank);
        self.view.expect_current().await?;
        let until = Instant::now() + Duration::from_millis(request.wait_ms.into()).min(WAIT_MAX);
        let look = |job: &MetaJob| {
            let wanted = self.holds.wants_local_state(job.number, rank)
                && local_state::unsaved(job).any(|unsaved| unsaved == rank);
            let state = local_state::find(job, rank).cloned();
            (wanted, WatchLocalStateReply { state, clock: local_state::clock_of(job, rank), wanted })
        };
        self.jobs.watch_job(&worker, until, look).await
    }

    pub(crate) async fn set(&self, request: SetLocalStateRequest) -> Result<(), RequestError> {
        self.jobs.renew_worker_here(&RequestError::need_worker(request.worker)?)?;
        let (new, state) = (request.state.clone().unwrap_or_default(), self.view.meta_state());
        local_state::check(&new).map_err(|what| RequestError::new(ErrorKind::Invalid, what))?;
        let job = state.jobs.iter().find(|job| Some(job.number) == request.worker.map(|worker| worker.job));
        expect_job_room(
            &state,
            job.map_or(0, |job| local_state::replaced_bytes(job, &new)),
            new.encoded_len(),
        )?;
        let deadline = Instant::now() + RECORD_WITHIN;
        self.versions.require_cluster_version(CLUSTER_VERSION_WHOLE_JOBS, deadline).await?;
        self.proposer.propose_meta(Command::SetLocalState(request), deadline).await.map(drop)
    }
}
