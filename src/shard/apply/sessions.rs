//! Applying a sessions entry: the leader's decision that sessions have ended.
//!
//! Invariant: no replica looks at a clock; the numbers in the entry decide.

use evershard_model::CommandOutcome;

use super::Target;

/// Applies one sessions entry.
pub(super) fn apply(target: &Target<'_>, floor: u64, live: &[u64]) -> CommandOutcome {
    let metadata = &mut target.state.lock().metadata;
    metadata.sessions.expire(floor, live);
    metadata.prune_clock_offsets();
    CommandOutcome::Done
}
