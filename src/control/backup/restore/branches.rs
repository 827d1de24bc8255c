//! Notes a restore at its checkpoint's target, so that listings and prunes know at once what it has abandoned.

use std::time::Duration;

use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::target::{JobKey, Target, note_branches};
use evershard_meta::jobs;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::MetaState;

use crate::backup::lineage::{descent_of, origin_of};

const NOTE_WITHIN: Duration = Duration::from_secs(5);

/// Whether the restore takes back the jobs that made the checkpoint. A copy in another cluster or namespace abandons
/// nothing, and writes nothing there.
pub(super) fn is_own(state: &MetaState, content: &Content, source: &Scope, scope: &Scope) -> bool {
    content.maker() == origin_of(state) && (source == scope || source.is_all())
}

/// `content` has the names of `scope`, and `state` follows the restore. After a failure, a job's next checkpoint tells.
pub(super) async fn note(
    state: &MetaState,
    target: &Target,
    content: &Content,
    source: &Scope,
    scope: &Scope,
) {
    let restored = Vec::from_iter(content.jobs.iter().filter_map(|then| {
        let stored = scope.stored(&then.name)?;
        let job = jobs::find_job(state, &stored).filter(|job| job.id != 0 && job.id == then.id)?;
        let name = source.local(&stored)?.to_owned();
        Some((JobKey { name, id: job.id, cluster: content.cluster.clone() }, descent_of(job)))
    }));
    if restored.is_empty() {
        return;
    }
    let error = match tokio::time::timeout(NOTE_WITHIN, Box::pin(note_branches(target, restored))).await {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error.to_string(),
        Err(elapsed) => elapsed.to_string(),
    };
    tracing::warn!(%error, "cannot note the restore at its target; abandoned checkpoints are marked after the next one");
}
