//! Requests that use schedules, on the meta leader: the whole cluster's schedule, and a job's last complete checkpoint.

use std::sync::Arc;
use std::time::Instant;

use derive_new::new;
use evershard_checkpoint::manifest::Content;
use evershard_config::ServerConfig;
use evershard_meta::jobs;
use evershard_node::error::RequestError;
use evershard_node::group::{Proposer, VersionGate};
use evershard_node::replica::MetaView;
use evershard_proto::namespace::Scope;
use evershard_proto::shard_command::CLUSTER_VERSION_IDENTITY;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{CheckpointSchedule, ErrorKind, JobDescription, MetaJob, RestoreCheckpointRequest};

use super::retention::Owner;
use super::{
    CheckpointScheduler, RECORD_WITHIN, lane_of, name_of, newest_scheduled, numbered, slug, steps_of,
    with_schedule,
};
use crate::backup::target::open_target;

#[derive(new)]
pub struct ScheduleRequests {
    config: Arc<ServerConfig>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    versions: Arc<VersionGate>,
    scheduler: Arc<CheckpointScheduler>,
}

impl ScheduleRequests {
    /// Describes the whole cluster's schedule, after setting it to `new`.
    pub async fn of_cluster(&self, new: Option<CheckpointSchedule>) -> Result<JobDescription, RequestError> {
        self.view.expect_current().await?;
        if let Some(new) = new {
            if !new.url.is_empty() {
                if new.every_steps > 0 || new.every_ms < jobs::CHECKPOINT_EVERY_MS_MIN {
                    let what =
                        "the cluster's schedule needs an interval of at least a second, and none in steps";
                    return Err(RequestError::new(ErrorKind::Invalid, what));
                }
                self.scheduler.check_target("the cluster", &Scope::all(), &new).await?;
            }
            let deadline = Instant::now() + RECORD_WITHIN;
            self.versions.require_cluster_version(CLUSTER_VERSION_IDENTITY, deadline).await?;
            self.proposer.propose_meta(Command::SetClusterSchedule(new), deadline).await?;
        }
        let mut described =
            jobs::describe(&self.view.meta_state().cluster_schedule.clone().unwrap_or_default(), false);
        self.scheduler.annotate(&mut described);
        Ok(described)
    }

    /// The location and name of the newest checkpoint of the job's schedule from which it can resume.
    pub async fn last_complete(&self, job: &MetaJob) -> Result<RestoreCheckpointRequest, RequestError> {
        let name = name_of(job);
        let refused =
            |why: &str| RequestError::new(ErrorKind::Invalid, format!("cannot restore job {name:?}: {why}"));
        let (_, schedule) = with_schedule(job).ok_or_else(|| refused("it has no checkpoint schedule"))?;
        let url = lane_of(job, schedule).0.location(&schedule.url);
        let target = open_target(&self.config, &url).await?;
        let owner = Owner::of(&self.view.meta_state(), job);
        let fits = |content: &Content| owner.owns(content) && can_resume(job, content);
        let made = numbered(&target, &slug(name)).await?;
        let found = newest_scheduled(&target, &fits, &made).await?;
        let found = found.ok_or_else(|| refused("its schedule has made no complete checkpoint"))?;
        Ok(RestoreCheckpointRequest { url, name: found.name.to_string(), ..Default::default() })
    }
}

/// Whether the job is complete in the checkpoint, and its last restore did not discard those steps.
fn can_resume(job: &MetaJob, content: &Content) -> bool {
    content.jobs.iter().filter(|then| then.name == name_of(job)).any(|then| {
        let is_ancestor = job.rollback.is_none_or(|back| {
            // Without an id, only the clock tells.
            let is_later = if job.id == 0 {
                content.created_ms > back.at_unix_ms
            } else {
                then.restore == back.at_unix_ms
            };
            is_later
                || (then.step <= back.step
                    && job.lineage.as_ref().is_none_or(|it| content.rank().state_ms <= it.state_ms))
        });
        !then.incomplete && then.step <= steps_of(job) && is_ancestor
    })
}
