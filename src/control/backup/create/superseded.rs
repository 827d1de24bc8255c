//! Frees the name of a checkpoint that a restore has abandoned.
//!
//! A job that saves `epoch-6` and is rewound to `epoch-3` comes to the name `epoch-6` again. The earlier checkpoint is kept
//! under another name. Any other reuse of a name is a conflict, and so is this one until the job has taken a step.
//!
//! A checkpoint has every job of its namespace. So a worker's own jobs decide, and the rewind of a neighbour frees none of its
//! names.

use evershard_checkpoint::manifest::{Content, JobEntry};
use evershard_checkpoint::name::{CheckpointName, NAME_CHARACTERS_MAX};
use evershard_checkpoint::target::{Target, TargetError};
use evershard_meta::bookkeeping;
use evershard_meta::jobs::find_job;
use evershard_proto::v1::{MetaJob, MetaState, WorkerState};

use super::content::job_entry;
use crate::backup::lineage::{has_abandoned, origin_of};

/// Renames the checkpoint of this name if it is superseded. `state` is the view of its scope.
pub(super) async fn set_aside(
    target: &Target,
    name: &CheckpointName,
    state: &MetaState,
    callers_jobs: &[String],
) -> Result<(), TargetError> {
    if state.jobs.iter().all(|job| job.rollback.is_none()) {
        return Ok(());
    }
    // Whatever keeps it from being read is reported by the attempt to use the name.
    let Ok(earlier) = target.get_manifest(name).await else { return Ok(()) };
    let suffix = format!(".superseded-{}", earlier.created_ms);
    let kept = &name.as_str()[..name.as_str().len().min(NAME_CHARACTERS_MAX - suffix.len())];
    match format!("{kept}{suffix}").parse() {
        Ok(renamed) if earlier.release.is_none() && is_superseded(&earlier, state, callers_jobs) => {
            tracing::warn!(%name, %renamed, "renaming a checkpoint that a restore has abandoned");
            target.rename(&earlier, renamed).await
        }
        _ => Ok(()),
    }
}

/// Those of the caller's jobs that have a live worker, or else all of them that exist.
fn deciding<'a>(state: &MetaState, callers_jobs: &'a [String]) -> Vec<&'a String> {
    let is_live = |job: &MetaJob| job.workers.iter().any(|worker| worker.state() == WorkerState::Live);
    let existing =
        callers_jobs.iter().filter(|name| find_job(state, name).is_some() && !bookkeeping::has(name));
    let live = Vec::from_iter(existing.clone().filter(|name| find_job(state, name).is_some_and(is_live)));
    if live.is_empty() { existing.collect() } else { live }
}

/// Whether this cluster made it, and a job that decides has abandoned it and trained since.
fn is_superseded(earlier: &Content, state: &MetaState, callers_jobs: &[String]) -> bool {
    let deciding = deciding(state, callers_jobs);
    // A job that the checkpoint lacks did not make it.
    let is_by_caller = earlier.jobs.iter().any(|then| deciding.contains(&&then.name));
    let mut jobs = earlier.jobs.iter().filter(|then| !is_by_caller || deciding.contains(&&then.name));
    let has_trained = |job: &MetaJob| {
        // Workers are answered before the end of a decided step is logged, and the cut comes after it.
        let is_decided = state.decisions.iter().any(|one| (one.job, one.step) == (job.number, job.step));
        job.rollback.is_some_and(|back| back.step < job_entry(job).step + u64::from(is_decided))
    };
    let is_abandoned = |then: &JobEntry| {
        let job = find_job(state, &then.name).filter(|job| job.id == then.id);
        job.is_some_and(|job| has_trained(job) && has_abandoned(job, then, earlier))
    };
    earlier.maker() == origin_of(state) && jobs.any(is_abandoned)
}
