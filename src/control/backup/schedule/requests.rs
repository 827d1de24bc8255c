//! Requests that use schedules, on the meta leader: the whole cluster's schedule, and the checkpoint that a job returns to.

use std::sync::Arc;
use std::time::Instant;

use derive_new::new;
use evershard_checkpoint::manifest::{Content, JobEntry};
use evershard_config::ServerConfig;
use evershard_meta::{jobs, progress};
use evershard_node::error::RequestError;
use evershard_node::group::{Proposer, VersionGate};
use evershard_node::replica::MetaView;
use evershard_proto::namespace::Scope;
use evershard_proto::shard_command::{CLUSTER_VERSION_IDENTITY, CLUSTER_VERSION_RUNS};
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    ClusterScheduleRequest, ErrorKind, JobDefinition, JobDescription, MetaJob, RestoreCheckpointRequest,
    RewindJobRequest, RewindPoint,
};
use futures_util::stream::{self, StreamExt};

use super::retention::Owner;
use super::{
    CheckpointScheduler, RECORD_WITHIN, lane_of, name_of, newest_scheduled, numbered, slug, with_schedule,
};
use crate::backup::target::{open_target, target_error};

const MANIFESTS_AT_ONCE: usize = 8;

#[derive(new)]
pub struct ScheduleRequests {
    config: Arc<ServerConfig>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    versions: Arc<VersionGate>,
    scheduler: Arc<CheckpointScheduler>,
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
            let (version, command) = match request.retention {
                None => (CLUSTER_VERSION_IDENTITY, Command::SetClusterSchedule(new)),
                retention => {
                    let new = JobDefinition { checkpoints: Some(new), retention, ..Default::default() };
                    (CLUSTER_VERSION_RUNS, Command::SetClusterRetention(new))
                }
            };
            self.versions.require_cluster_version(version, deadline).await?;
            self.proposer.propose_meta(command, deadline).await?;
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
        let fits = |content: &Content| owner.owns(content) && resumable(job, &owner, content).is_some();
        let made = numbered(&target, &slug(name)).await?;
        let found = newest_scheduled(&target, &fits, &made).await?;
        let found = found.ok_or_else(|| refused("its schedule has made no complete checkpoint"))?;
        Ok(RestoreCheckpointRequest { url, name: found.name.to_string(), ..Default::default() })
    }

    /// Finds the newest resumable checkpoint, scheduled or manual, before a step of the run's current stage.
    pub async fn rewind_point(
        &self,
        job: &MetaJob,
        request: &RewindJobRequest,
    ) -> Result<RewindPoint, RequestError> {
        let refused = |why: &str| {
            RequestError::new(ErrorKind::Invalid, format!("run {:?} is unchanged: {why}", name_of(job)))
        };
        let url =
            Some(&request.url).filter(|url| !url.is_empty()).or(with_schedule(job).map(|(_, it)| &it.url));
        let url =
            url.ok_or_else(|| refused("it has no checkpoint schedule, so give the URL of its checkpoints"))?;
        let target = open_target(&self.config, &Scope::of(jobs::name_of(job)).location(url)).await?;
        let (owner, stage) =
            (Owner::of(&self.view.meta_state(), job), progress::position(job).map(|it| it.stage));
        let mut listed = target.list().await.map_err(|error| target_error(&error))?;
        listed.retain(|one| request.checkpoint.is_empty() || one.name.as_str() == request.checkpoint);
        let reads = Vec::from_iter(listed.iter().map(|one| target.get_manifest(&one.name)));
        let (mut reads, mut points) = (stream::iter(reads).buffer_unordered(MANIFESTS_AT_ONCE), Vec::new());
        while let Some(read) = reads.next().await {
            let content = match read {
                Ok(content) if owner.is_saved_in(&content) && !content.is_replayed() => content,
                Err(error) if error.is_of_the_store() => return Err(target_error(&error)),
                Ok(_) | Err(_) => continue,
            };
            let Some(then) = resumable(job, &owner, &content) else { continue };
            let (name, clock, position) = (content.name.to_string(), then.clock(), then.position());
            if position.is_none_or(|position| Some(position.stage) == stage) {
                let point =
                    RewindPoint { url: url.clone(), name, created_ms: content.created_ms, clock, position };
                // Older checkpoints have only the clock, which also counts the ends of epochs.
                points.push((position.map_or(clock, |position| position.step), content.rank(), point));
            }
        }
        points.sort_by_key(|(step, rank, _)| (*step, *rank));
        match (points.iter().rfind(|(step, ..)| *step < request.before_step), points.first()) {
            (Some((.., point)), _) => Ok(point.clone()),
            (None, Some((step, _, oldest))) => Err(refused(&format!(
                "no complete checkpoint is from before step {}. The oldest is {}, at {} {step}",
                request.before_step,
                oldest.name,
                if oldest.position.is_some() { "step" } else { "clock" }
            ))),
            (None, None) if !request.checkpoint.is_empty() => {
                Err(refused("the checkpoint was deleted meanwhile"))
            }
            (None, None) => {
                Err(refused(&format!("{} has no complete checkpoint of its current stage", target.url())))
            }
        }
    }
}

/// The job in a checkpoint, if it is complete there and no restore has discarded those steps.
fn resumable<'a>(job: &MetaJob, owner: &Owner, content: &'a Content) -> Option<&'a JobEntry> {
    let then = owner.entry_in(content)?;
    (!then.incomplete && then.clock() <= progress::clock(job) && !owner.has_abandoned(content))
        .then_some(then)
}
