//! Which checkpoints are a schedule's own, and removing all but the newest of them.

use std::ops::ControlFlow;

use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::prune::{self, Completeness, FilesLeft};
use evershard_checkpoint::target::{Target, TargetError};
use evershard_meta::cluster_schedule;
use evershard_proto::v1::{JobLineage, MetaJob, MetaState};
use evershard_storage::mutants::Mutant;

use crate::backup::lineage::{maker_of, origin_of};

/// In a manifest's metadata: the job whose schedule made it.
pub(crate) const SCHEDULED_BY: &str = "scheduled-by";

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
            is_cluster,
            spared: Vec::new(),
        }
    }

    pub(super) fn sparing(self, spared: Vec<String>) -> Self {
        Owner { spared, ..self }
    }

    /// Whether this cluster made it.
    pub(super) fn has_made(&self, content: &Content) -> bool {
        maker_of(content) == self.cluster
    }

    /// Whether the job's schedule made it, here or in a cluster that the job came from. What another cluster made after the
    /// job's restore is not included, because that cluster may still be training.
    pub(super) fn owns(&self, content: &Content) -> bool {
        let then = content.jobs.iter().find(|job| job.name == self.job && !self.is_cluster);
        let is_inherited = |lineage: &JobLineage| {
            content.rank().state_ms <= lineage.state_ms
                && then.is_some_and(|then| content.first_cluster_of(then) == lineage.first_cluster)
        };
        content.metadata.get(SCHEDULED_BY) == Some(&self.job)
            && (then.map_or(0, |then| then.id) == self.id || Mutant::OwnedByName.is_on())
            && (self.has_made(content) || self.lineage.as_ref().is_some_and(is_inherited))
    }

    /// Leaves the newest `keep` of its own among `names`, the last of `names`, and each job's last complete one.
    /// Returns why unneeded files remain, if they do.
    pub(super) async fn remove_older(
        &self,
        target: &Target,
        names: Vec<CheckpointName>,
        keep: usize,
        mut watch: impl FnMut() -> ControlFlow<()>,
    ) -> Result<Option<FilesLeft>, TargetError> {
        let (mut own, mut jobs, latest) = (Vec::new(), Completeness::default(), names.last().cloned());
        for name in names {
            if watch().is_break() {
                return Ok(Some(FilesLeft::Stopped));
            }
            match target.get_manifest(&name).await {
                Ok(content) if self.owns(&content) && !self.spared.contains(&maker_of(&content)) => {
                    jobs.add(&name, &content);
                    own.push((Some(&name) == latest.as_ref(), content.rank(), name));
                }
                Err(error) if error.is_of_the_store() => return Err(error),
                // The prune reports a damaged one.
                Ok(_) | Err(_) => {}
            }
        }
        own.sort();
        let own = Vec::from_iter(own.into_iter().rev().map(|(.., name)| name));
        let mut older = Vec::from_iter(own.iter().skip(keep).cloned());
        jobs.spare(&own, &mut older);
        if older.is_empty() {
            return Ok(None);
        }
        Ok(prune::remove(target, &older, |_| watch()).await?.files_left)
    }
}
