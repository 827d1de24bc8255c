//! The tables and jobs that the Python package and the admin tool create for themselves.
//!
//! They describe the users' tables and jobs. A restore whose checkpoint lacks them therefore removes them, where it would refuse
//! to remove anything that a user has made.

use evershard_proto::cluster_version::CLUSTER_VERSION_WHOLE_JOBS;
use evershard_proto::namespace::{DISCARDED, split};
use evershard_proto::run::DRAFT_PREFIX;
use evershard_proto::v1::MetaState;

/// Begins the name of a table with the local state of a job.
pub(super) const STATE_TABLE: &str = "evershard.state.";
const TABLES: [&str; 3] = ["evershard.scheduled", "evershard.shares", "evershard.starts"];
const LOCK_JOB: &str = "evershard.initialize.";
const FOLLOW_JOB: &str = "evershard.follow";

/// Whether this stored name of a table or job is one of them.
pub fn has(stored: &str) -> bool {
    let (namespace, name) = split(stored);
    namespace == DISCARDED
        || TABLES.contains(&name)
        || name.starts_with(STATE_TABLE)
        || name.starts_with(DRAFT_PREFIX)
        || name.starts_with(LOCK_JOB)
        || name == FOLLOW_JOB
}

/// Whether a restore may remove it. Older builds refuse to.
pub(super) fn is_disposable(state: &MetaState, stored: &str) -> bool {
    state.cluster_version >= CLUSTER_VERSION_WHOLE_JOBS && has(stored)
}
