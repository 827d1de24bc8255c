//! Requests that use schedules, on the meta leader: the whole cluster's schedule, and the checkpoint that a job returns to.

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_checkpoint::manifest::Content;
use evershard_config::ServerConfig;
use evershard_meta::{jobs, namespaces, recoveries, table_restore};
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::replica::MetaView;
use evershard_proto::namespace::{Scope, split};
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    ClusterScheduleRequest, ErrorKind, JobDefinition, JobDescription, MetaJob, MetaState,
    RestoreCheckpointRequest, RewindJobRequest, RewindPoint,
};

use super::due::steps_of;
use super::recovery;
use super::retention::Owner;
use super::rewind::{self, resumable};
use super::{CheckpointScheduler, RECORD_WITHIN, name_of, newest_scheduled, numbered, slug, with_schedule};
use crate::backup::target::open_target;
use crate::job::Histories;

const CONFIRM_WITHIN: Duration = Duration::from_secs(1);

fn cannot_restore(job: &MetaJob, why: &str) -> RequestError {
    RequestError::new(ErrorKind::Invalid, format!("cannot restore job {:?}: {why}", name_of(job)))
}

/// Why a job must not return to this checkpoint unless somebody asks for it.
fn harm_of_return(state: &MetaState, job: &MetaJob, tables: &[String], content: &Content) -> Option<String> {
    if job.rollback.is_some_and(|rollback| rollback.step == steps_of(job)) {
        return Some(format!(
            "an operator has restored it to this step, which a return to {} would undo",
            content.name
        ));
    }
    let scope = Scope::of(jobs::name_of(job)).narrowed_to(tables.iter().cloned());
    let mut own = namespaces::tables(state, &scope);
    if let Some(table) = own.find(|table| table.is_restored_alone && content.table(table.number).is_none()) {
        let name = split(table_restore::name_of(table)).1;
        return Some(format!(
            "an operator has restored table {name:?}, which a return to {} would undo",
            content.name
        ));
    }
    let then = content.jobs.iter().find(|then| then.name == name_of(job))?;
    (!rewind::is_in_stage(job, then))
        .then(|| format!("its last checkpoint, {}, is from an earlier stage", content.name))
}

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

    /// The location and name of the newest scheduled checkpoint or recovery point from which the job can resume. See
    /// `RestoreJobRequest` for `is_automatic`.
    pub async fn last_complete(
        &self,
        job: &MetaJob,
        tables: &[String],
        is_automatic: bool,
    ) -> Result<RestoreCheckpointRequest, RequestError> {
        let (url, found) = self.last_scheduled(job).await?;
        if let Some(why) =
            harm_of_return(&self.view.meta_state(), job, tables, &found).filter(|_| is_automatic)
        {
            return Err(cannot_restore(job, &why));
        }
        Ok(RestoreCheckpointRequest { url, name: found.name.to_string(), ..Default::default() })
    }

    async fn last_scheduled(&self, job: &MetaJob) -> Result<(String, Content), RequestError> {
        let state = self.view.meta_state();
        let owner = Owner::of(&state, job);
        let fits = |content: &Content| owner.owns(content) && resumable(job, &owner, content).is_some();
        let recovery = recoveries::of(&state, job).filter(|_| !recoveries::is_replaced(job));
        let recovery =
            recovery.and_then(|it| Some((recovery::url_of(&self.config, it)?, recovery::SLUG.to_owned())));
        let schedule = with_schedule(job).map(|(_, schedule)| (schedule.url.clone(), slug(name_of(job))));
        let mut refusal = cannot_restore(job, "it has no checkpoint schedule, and no recovery point");
        // A job has recovery points only until its schedule has made a checkpoint in this cluster, so those are newer.
        for (url, slug) in recovery.into_iter().chain(schedule) {
            let url = Scope::of(jobs::name_of(job)).location(&url);
            let target = match open_target(&self.config, &url).await {
                // Without a checkpoint there is no directory.
                Err(error) if error.kind() == ErrorKind::Invalid => {
                    refusal = error;
                    continue;
                }
                opened => opened?,
            };
            if let Some(found) = newest_scheduled(&target, &fits, &numbered(&target, &slug).await?).await? {
                return Ok((url, found));
            }
            refusal = cannot_restore(job, "it has no complete checkpoint or recovery point");
        }
        Err(refusal)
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
