//! Frees the name of a checkpoint whose steps a job has trained again.
//!
//! A job that saves `step-6`, dies, and is restored to `step-3` comes to the name `step-6` again, at every restart. The earlier
//! checkpoint is kept under another name. Any other reuse of a name is a conflict.

use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::name::{CheckpointName, NAME_CHARACTERS_MAX};
use evershard_checkpoint::target::{Target, TargetError};
use evershard_proto::v1::{MetaJob, MetaState};

use super::content::job_entry;
use crate::backup::lineage::{maker_of, origin_of};

/// Renames the checkpoint of this name if it is superseded. `state` is the view of its scope.
pub(super) async fn set_aside(
    target: &Target,
    name: &CheckpointName,
    state: &MetaState,
) -> Result<(), TargetError> {
    if state.jobs.iter().all(|job| job.rollback.is_none()) {
        return Ok(());
    }
    // Whatever keeps it from being read is reported by the attempt to use the name.
    let Ok(earlier) = target.get_manifest(name).await else { return Ok(()) };
    let suffix = format!(".superseded-{}", earlier.created_ms);
    let kept = &name.as_str()[..name.as_str().len().min(NAME_CHARACTERS_MAX - suffix.len())];
    match format!("{kept}{suffix}").parse() {
        Ok(renamed) if is_superseded(&earlier, state) => {
            tracing::warn!(%name, %renamed, "renaming a checkpoint whose steps were trained again after a restore");
            target.rename(&earlier, renamed).await
        }
        _ => Ok(()),
    }
}

/// Whether a job of this cluster was restored to before the checkpoint since it was made, and is at its step again.
fn is_superseded(earlier: &Content, state: &MetaState) -> bool {
    let has_returned = |job: &MetaJob| {
        let mut now = job_entry(job);
        // Workers are answered before the end of a decided step is logged, and the cut comes after it.
        now.step +=
            u64::from(state.decisions.iter().any(|one| (one.job, one.step) == (job.number, now.step)));
        let Some(back) = job.rollback.filter(|back| back.step < now.step) else { return false };
        earlier.jobs.iter().any(|then| {
            // Without an id, only the clock tells.
            let is_earlier =
                if now.id == 0 { earlier.created_ms < back.at_unix_ms } else { then.restore != now.restore };
            is_earlier && (&then.name, then.id, then.step) == (&now.name, now.id, now.step)
        })
    };
    maker_of(earlier) == origin_of(state) && state.jobs.iter().any(has_returned)
}
