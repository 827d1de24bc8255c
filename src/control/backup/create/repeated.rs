//! Recognizes the request of a restarted script for a checkpoint that it has already made.

use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::target::Target;
use evershard_proto::v1::{CheckpointDone, CreateCheckpointRequest};

/// The metadata key under which a run identifies itself, and then its state. A script that has not yet reached its resume
/// point sends only the first part.
const RUN_KEY: &str = "evershard.run";

/// The existing checkpoint of this name, if the request repeats the one that made it.
pub(super) async fn find(
    target: &Target,
    name: &CheckpointName,
    request: &CreateCheckpointRequest,
) -> Option<CheckpointDone> {
    let asked = request.metadata.get(RUN_KEY)?;
    // Whatever keeps it from being read is reported by the attempt to use the name.
    let earlier = target.get_manifest(name).await.ok()?;
    let is_repeated = earlier.metadata.get(RUN_KEY)?.starts_with(asked.as_str());
    is_repeated.then(|| CheckpointDone {
        name: earlier.name.to_string(),
        bytes_total: earlier.bytes_total,
        incomplete: earlier.incomplete_jobs(),
        ..CheckpointDone::default()
    })
}
