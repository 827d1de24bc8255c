//! Recognizes the request of a restarted script, or a retried call, for a checkpoint that it has already made.

use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::target::Target;
use evershard_proto::v1::{CheckpointDone, CreateCheckpointRequest};

/// The metadata key under which a run identifies itself, and then its state. A script that has not yet reached its resume
/// point sends only the first part.
const RUN_KEY: &str = "evershard.run";

/// The part of a cut's id that comes from the request's nonce. The rest differs between the attempts.
const OF_NONCE: u64 = !0 << 24;

/// A new id for the cut of this request. The manifest records it.
pub(super) fn cut_id(request: &CreateCheckpointRequest) -> u64 {
    let random = uuid::Uuid::new_v4().as_u128() as u64;
    let id = if request.nonce == 0 { random } else { (request.nonce & OF_NONCE) | (random & !OF_NONCE) };
    id.max(1)
}

/// The existing checkpoint of this name, if the request repeats the one that made it.
pub(super) async fn find(
    target: &Target,
    name: &CheckpointName,
    request: &CreateCheckpointRequest,
) -> Option<CheckpointDone> {
    let asked = request.metadata.get(RUN_KEY);
    if asked.is_none() && request.nonce == 0 {
        return None;
    }
    // Whatever keeps it from being read is reported by the attempt to use the name.
    let earlier = target.get_manifest(name).await.ok()?;
    let is_of_run =
        asked.zip(earlier.metadata.get(RUN_KEY)).is_some_and(|(asked, run)| run.starts_with(asked));
    let is_of_call = request.nonce != 0
        && earlier.history.is_some_and(|history| (history.cut ^ request.nonce) & OF_NONCE == 0);
    (is_of_run || is_of_call).then(|| CheckpointDone {
        name: earlier.name.to_string(),
        bytes_total: earlier.bytes_total,
        bytes_added: if is_of_call { earlier.bytes_added } else { 0 },
        incomplete: earlier.incomplete_jobs(),
        ..CheckpointDone::default()
    })
}
