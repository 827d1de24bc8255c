//! Requests that use schedules, on the meta leader: the whole cluster's schedule, and the checkpoint that a job returns to.

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_checkpoint::manifest::Content;
use evershard_config::ServerConfig;
use evershard_meta::jobs;
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::replica::MetaView;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    ClusterScheduleRequest, ErrorKind, JobDefinition, JobDescription, MetaJob, RestoreCheckpointRequest,
    RewindJobRequest, RewindPoint,
};

use super::retention::Owner;
use super::rewind::{self, resumable};
use super::{
    CheckpointScheduler, RECORD_WITHIN, lane_of, name_of, newest_scheduled, numbered, slug, with_schedule,
};
use crate::backup::target::open_target;
use crate::job::Histories;

const CONFIRM_WITHIN: Duration = Duration::from_secs(1);

#[derive(new)]
pub struct ScheduleRequests {
    config: Arc<ServerConfig>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    scheduler: Arc<CheckpointScheduler>,
    histories: Arc<Histories>,
}

impl ScheduleRequests {
    /// Describes the whole cluster's schedule, after setting it if the request has one.
    pub async fn of_cluster(&self, request: ClusterScheduleRequest) -> Result<JobDescription, RequestError> {
        self.view.expect_current().await?;
        if let Some(new) = request.schedule {
            if !new.url.is_empty() {
                if new.every_steps > 0 || new.every_ms < jobs::CHECKPOINT_EVERY_MS_MIN {
                    let what =
                        "the cluster's schedule needs an interval of at least a second, and none in steps";
                    return Err(RequestError::new(ErrorKind::Invalid, what));
                }
                self.scheduler.check_target("the cluster", &Scope::all(), &new).await?;
            }
            let deadline = Instant::now() + RECORD_WITHIN;
            let command = match request.retention {
                None => Command::SetClusterSchedule(new),
                retention => {
                    let new = JobDefinition { checkpoints: Some(new), retention, ..Default::default() };
                    Command::SetClusterRetention(new)
                }
            };
            self.proposer.propose_meta(command, deadline).await?;
        }
        if let Some(is_on) = request.archive_for_schedules {
            let deadline = Instant::now() + RECORD_WITHIN;
            self.proposer.propose_meta(Command::SetArchiveForSchedules(is_on), deadline).await?;
        }
        let state = self.view.meta_state();
        let mut described = jobs::describe(&state.cluster_schedule.clone().unwrap_or_default(), false);
        described.is_archive_for_schedules = state.is_archive_for_schedules;
        self.scheduler.annotate(&mut described);
        Ok(described)
    }

    /// The location and name of the newest checkpoint of the job's schedule from which it can resume.
    pub async fn last_complete(&self, job: &MetaJob) -> Result<RestoreCheckpointRequest, RequestError> {
        let (url, found) = self.last_scheduled(job).await?;
        Ok(RestoreCheckpointRequest { url, name: found.name.to_string(), ..Default::default() })
    }

    async fn last_scheduled(&self, job: &MetaJob) -> Result<(String, Content), RequestError> {
        let name = name_of(job);
        let refused =
            |why: &str| RequestError::new(ErrorKind::Invalid, format!("cannot restore job {name:?}: {why}"));
        let (_, schedule) = with_schedule(job).ok_or_else(|| refused("it has no checkpoint schedule"))?;
        let url = lane_of(job, schedule).0.location(&schedule.url);
        let target = open_target(&self.config, &url).await?;
        let owner = Owner::of(&self.view.meta_state(), job);
        let fits = |content: &Content| owner.owns(content) && resumable(job, &owner, content).is_some();
        let made = numbered(&target, &slug(name)).await?;
        let found = newest_scheduled(&target, &fits, &made).await?;
        Ok((url, found.ok_or_else(|| refused("its schedule has made no complete checkpoint"))?))
    }

    /// If the last checkpoint in a job's history was deleted, replaces it with the last one of its schedule. A target that
    /// fails or is slow changes nothing.
    pub async fn confirm_last_checkpoint(&self, number: u64) {
        let confirming = async {
            let (url, name) = self.histories.last_checkpoint(number)?;
            let target = open_target(&self.config, &url).await.ok()?;
            if !target.has(&name.parse().ok()?).await.ok()? {
                let job = self.view.meta_state().jobs.numbered(number)?.clone();
                let instead = self.last_scheduled(&job).await;
                if !instead.as_ref().is_err_and(|error| error.kind().is_transient()) {
                    self.histories.replace_checkpoint(number, &name, instead.ok());
                }
            }
            Some(())
        };
        let _ = tokio::time::timeout(CONFIRM_WITHIN, confirming).await;
    }

    /// Finds the checkpoint of a rewind. Those of the whole cluster count if the caller `may_read_all` namespaces.
    pub async fn rewind_point(
        &self,
        job: &MetaJob,
        request: &RewindJobRequest,
        may_read_all: bool,
    ) -> Result<RewindPoint, RequestError> {
        rewind::find_point(&self.config, &self.view.meta_state(), job, request, may_read_all).await
    }
}
