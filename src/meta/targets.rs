//! The URLs to which the cluster has written checkpoints, or from which it has restored one. Any of those may need the archived
//! log, and may have the rows of ids that are forgotten later.

use evershard_proto::v1::{MetaOutcome, MetaState};

/// The list takes one more, which marks it as incomplete.
pub const TARGETS_MAX: usize = 256;

pub fn is_complete(state: &MetaState) -> bool {
    state.targets.len() <= TARGETS_MAX
}

/// Whether recording this URL would change the list.
pub fn is_new(state: &MetaState, url: &str) -> bool {
    is_complete(state) && state.targets.iter().all(|known| known != url)
}

pub(super) fn apply_record(state: &mut MetaState, url: String) -> MetaOutcome {
    if is_new(state, &url) {
        state.targets.push(url);
    }
    MetaOutcome::default()
}
