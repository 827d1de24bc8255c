//! Which checkpoints are a schedule's own, and removing those that its rules do not keep.

use std::ops::ControlFlow;

use evershard_checkpoint::manifest::{Content, JobEntry};
use evershard_checkpoint::name::CheckpointName;
pub(crate) use evershard_checkpoint::prune::SCHEDULED_BY;
use evershard_checkpoint::prune::{self, FilesLeft, Keep, Summary};
use evershard_checkpoint::target::{Target, TargetError};
use evershard_meta::{cluster_schedule, schedule_progress};
use evershard_process::now_ms;
use evershard_proto::v1::{JobLineage, MetaJob, MetaState};
use evershard_storage::mutants::Mutant;

use crate::backup::lineage::{has_abandoned, origin_of};

/// `None` if the job's schedule keeps everything.
pub(super) fn keep_of(job: &MetaJob) -> Option<Keep> {
    let (last, rules) = (
        schedule_progress::schedule_of(job)?.keep_last,
        job.definition.as_ref()?.retention.unwrap_or_default(),
    );
    Keep::new(last as usize, rules.keep_hourly as usize, rules.keep_daily as usize).ok()
}

/// What a schedule removes after a checkpoint.
#[derive(Debug, Clone, Copy)]
pub(super) enum Removal {
    /// What the rules do not keep.
    Older(Keep),
    /// Only surplus copies of a restored state. Until the job trains again, its owner may still choose any other checkpoint.
    Copies,
}

impl Removal {
    pub(super) fn after(keep: Keep, is_restored: bool, is_diverged: bool) -> Self {
        match (is_restored, is_diverged) {
            (true, _) => Removal::Copies,
            // The newest checkpoint is then of no use, and must not take the place of a good one.
            (false, true) => Removal::Older(keep.and_one_more()),
            (false, false) => Removal::Older(keep),
        }
    }
}

/// A job with a schedule.
#[derive(Debug, Clone)]
pub(super) struct Owner {
    /// See [`origin_of`].
    cluster: String,
    /// Within its namespace.
    pub(super) job: String,
    /// 0 if it was created below cluster version 10. Its name must do then.
    pub(super) id: u64,
    pub(super) lineage: Option<JobLineage>,
    /// The job's id, latest restore and lineage.
    history: MetaJob,
    is_cluster: bool,
    /// Other clusters that still have the job. Their checkpoints stay.
    spared: Vec<String>,
}

impl Owner {
    pub(super) fn of(state: &MetaState, job: &MetaJob) -> Self {
        let is_cluster = job.number == cluster_schedule::NUMBER;
        Owner {
            cluster: origin_of(state),
            job: super::name_of(job).to_owned(),
            id: job.id,
            lineage: job.lineage.clone(),
            history: MetaJob {
                id: job.id,
                rollback: job.rollback,
                lineage: job.lineage.clone(),
                ..MetaJob::default()
            },
            is_cluster,
            spared: Vec::new(),
        }
    }

    pub(super) fn sparing(self, spared: Vec<String>) -> Self {
        Owner { spared, ..self }
    }

    /// Whether this cluster made it.
    pub(super) fn has_made(&self, content: &Content) -> bool {
        content.maker() == self.cluster
    }

    /// The job, or a namesake.
    pub(super) fn entry_in<'a>(&self, content: &'a Content) -> Option<&'a JobEntry> {
        content.jobs.iter().find(|job| job.name == self.job && !self.is_cluster)
    }

    /// Whether the job's schedule made it.
    pub(super) fn owns(&self, content: &Content) -> bool {
        content.metadata.get(SCHEDULED_BY) == Some(&self.job) && self.is_saved_in(content)
    }

    /// Whether it is a checkpoint of the job, made here or in a cluster that the job came from. What another cluster made
    /// after the job's restore is not included, because that cluster may still be training.
    pub(super) fn is_saved_in(&self, content: &Content) -> bool {
        let then = self.entry_in(content);
        let is_inherited = |lineage: &JobLineage| {
            content.rank().state_ms <= lineage.state_ms
                && then.is_some_and(|then| content.first_cluster_of(then) == lineage.first_cluster)
        };
        (then.map_or(0, |then| then.id) == self.id || Mutant::OwnedByName.is_on())
            && (self.has_made(content) || self.lineage.as_ref().is_some_and(is_inherited))
    }

    /// Whether a restore has discarded the job's steps in this checkpoint.
    pub(super) fn has_abandoned(&self, content: &Content) -> bool {
        self.entry_in(content).is_some_and(|then| has_abandoned(&self.history, then, content))
    }

    /// The job's own record says what it has abandoned, because it is never older than a checkpoint's.
    fn summarize(&self, content: &Content) -> Summary {
        let mut summary = Summary::of(content);
        // The cluster's schedule may have the name of a job.
        summary.scheduled_by.iter_mut().filter(|_| self.is_cluster).for_each(String::clear);
        for job in summary.jobs.iter_mut().filter(|job| job.key.name == self.job) {
            job.is_abandoned = self.has_abandoned(content);
            // A restored job continues the checkpoints that another cluster made of it.
            job.key.cluster.clone_from(&self.cluster);
        }
        summary
    }

    /// Of its own among `names`, leaves what the rules keep, the last of `names`, and each job's last complete one.
    /// Returns why unneeded files remain, if they do.
    pub(super) async fn remove_older(
        &self,
        target: &Target,
        names: Vec<CheckpointName>,
        removal: Removal,
        mut watch: impl FnMut() -> ControlFlow<()>,
    ) -> Result<Option<FilesLeft>, TargetError> {
        let mut own = Vec::new();
        let latest = names.last().cloned();
        for name in names {
            if watch().is_break() {
                return Ok(Some(FilesLeft::Stopped));
            }
            match target.get_manifest(&name).await {
                Ok(content) if self.owns(&content) && !self.spared.contains(&content.maker()) => {
                    own.push(self.summarize(&content));
                }
                Err(error) if error.is_of_the_store() => return Err(error),
                // The prune reports a damaged one.
                Ok(_) | Err(_) => {}
            }
        }
        own.sort_by_key(|one| (Some(&one.name) == latest.as_ref(), one.rank));
        own.reverse();
        let now_ms = now_ms();
        let older = match removal {
            Removal::Older(keep) => prune::choose(&own, keep, now_ms).removed,
            Removal::Copies => prune::surplus_copies(&own),
        };
        if older.is_empty() {
            return Ok(None);
        }
        Ok(prune::remove(target, &older, |_| watch()).await?.files_left)
    }
}
