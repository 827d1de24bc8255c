//! Which checkpoints are a schedule's own, and removing those that its rules do not keep.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::time::UNIX_EPOCH;

use evershard_checkpoint::manifest::{Ancestor, Content, Descent, JobEntry, Rank};
use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::prune::{self, Completeness, FilesLeft, Keep};
use evershard_checkpoint::target::{Target, TargetError};
use evershard_meta::{cluster_schedule, schedule_progress};
use evershard_proto::v1::{JobLineage, MetaJob, MetaState, Rollback, RunPosition};
use evershard_storage::mutants::Mutant;

use crate::backup::lineage::{descent_of, maker_of, origin_of};

/// In a manifest's metadata: the job whose schedule made it.
pub(crate) const SCHEDULED_BY: &str = "scheduled-by";

/// `None` if the job's schedule keeps everything.
pub(super) fn keep_of(job: &MetaJob) -> Option<Keep> {
    let (last, rules) = (
        schedule_progress::schedule_of(job)?.keep_last,
        job.definition.as_ref()?.retention.unwrap_or_default(),
    );
    Keep::new(last as usize, rules.keep_hourly as usize, rules.keep_daily as usize).ok()
}

/// One of a schedule's own checkpoints.
struct Own {
    name: CheckpointName,
    rank: Rank,
    date_ms: u64,
    is_abandoned: bool,
    /// Of a run: its latest restore, and its workers' steps.
    steps: Option<(u64, Vec<u64>)>,
}

/// Sorts the checkpoints by their worth, and returns them with those to remove. `own` has the newest first, which stays.
///
/// The rules count neither an abandoned checkpoint nor one with the same steps as a newer one. Those only fill what is left
/// of `keep_last`.
fn choose(own: Vec<Own>, keep: Keep, now_ms: u64) -> (Vec<CheckpointName>, Vec<CheckpointName>) {
    let (mut seen, mut counted, mut repeated, mut abandoned) =
        (HashSet::new(), Vec::new(), Vec::new(), Vec::new());
    for one in own {
        if one.is_abandoned && !counted.is_empty() {
            abandoned.push(one.name);
        } else if one.steps.is_some_and(|steps| !seen.insert(steps)) {
            repeated.push(one.name);
        } else {
            counted.push((Rank::at_most(u64::MAX - counted.len() as u64), one.name, one.date_ms));
        }
    }
    let all = Vec::from_iter(counted.iter().map(|one| one.1.clone()).chain(repeated).chain(abandoned));
    let fillers = all.iter().skip(counted.len().max(keep.last())).cloned();
    let removed = keep.part(counted, now_ms).removed.into_iter().chain(fillers).collect();
    (all, removed)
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
    rollback: Option<Rollback>,
    descent: Descent,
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
            rollback: job.rollback,
            descent: descent_of(job),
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
        let Some((then, back)) = self.entry_in(content).zip(self.rollback) else { return false };
        let state_ms = content.rank().state_ms;
        // Below cluster version 12, only the latest restore is recorded.
        let descends = self.descent.contains(Ancestor::of(then, state_ms)).unwrap_or_else(|| {
            // Without an id, only the clock tells.
            let is_later = if self.id == 0 {
                content.created_ms > back.at_unix_ms
            } else {
                then.restore == back.at_unix_ms
            };
            is_later
                || (then.step <= back.step && self.lineage.as_ref().is_none_or(|it| state_ms <= it.state_ms))
        });
        !descends && !Mutant::AbandonedIsAncestor.is_on()
    }

    fn describe(&self, name: CheckpointName, content: &Content) -> Own {
        let steps = self.entry_in(content).filter(|job| !job.incomplete).map(|job| {
            let positions = job.workers.iter().filter_map(|worker| RunPosition::of_cursor(&worker.cursor));
            (job.restore, Vec::from_iter(positions.map(|position| position.step)))
        });
        let (steps, is_abandoned) = (steps.filter(|steps| !steps.1.is_empty()), self.has_abandoned(content));
        Own { name, rank: content.rank(), date_ms: content.date_ms(), is_abandoned, steps }
    }

    /// Of its own among `names`, leaves what the rules keep, the last of `names`, and each job's last complete one.
    /// Returns why unneeded files remain, if they do.
    pub(super) async fn remove_older(
        &self,
        target: &Target,
        names: Vec<CheckpointName>,
        keep: Keep,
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
                    own.push(self.describe(name, &content));
                }
                Err(error) if error.is_of_the_store() => return Err(error),
                // The prune reports a damaged one.
                Ok(_) | Err(_) => {}
            }
        }
        own.sort_by_key(|one| (Some(&one.name) == latest.as_ref(), one.rank));
        own.reverse();
        let (own, mut older) = choose(own, keep, UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64);
        jobs.spare(&own, &mut older);
        if older.is_empty() {
            return Ok(None);
        }
        Ok(prune::remove(target, &older, |_| watch()).await?.files_left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One checkpoint for each half hour, the newest first. A digit is the run's step, and `x` is abandoned.
    fn kept(steps: &str, (last, hourly): (usize, usize)) -> String {
        let name = |at: u64| format!("c{at}").parse().unwrap();
        let own = (0..).zip(steps.bytes()).map(|(at, step)| Own {
            name: name(at),
            rank: Rank::at_most(0),
            date_ms: (99 - at) * 1_800_000,
            is_abandoned: step == b'x',
            steps: Some((0, vec![step.into()])),
        });
        let (_, removed) = choose(own.collect(), Keep::new(last, hourly, 0).unwrap(), u64::MAX);
        (0..)
            .zip(steps.chars())
            .map(|(at, step)| if removed.contains(&name(at)) { '-' } else { step })
            .collect()
    }

    #[test]
    fn abandoned_and_repeated_checkpoints_push_out_no_others() {
        assert_eq!(kept("54321", (2, 0)), "54---");
        assert_eq!(kept("3xx21", (3, 0)), "3--21");
        assert_eq!(kept("3xx21", (4, 0)), "3x-21");
        assert_eq!(kept("33321", (2, 0)), "3--2-");
        assert_eq!(kept("3x32", (3, 0)), "3-32");
        assert_eq!(kept("76xxx54321", (0, 3)), "7----54---");
    }
}
