//! Checks that a replica's stored state fits its log and this build.

use std::path::Path;

use evershard_meta::MetaRecordError;
use evershard_proto::cluster_version::CLUSTER_VERSION_MAX;
use evershard_storage::durable_file::DurableFileError;
use evershard_storage::log::GroupLog;

use super::error::NodeError;
use super::identity::ListedReplica;

/// Where the state on disk ends, the log must go on. What it lacks between them was purged because the state had it, and is nowhere else
/// on this node: no later try would find it.
pub(super) fn expect_no_gap(
    listed: ListedReplica,
    directory: &Path,
    flushed: u64,
    log: &GroupLog,
) -> Result<(), NodeError> {
    let Some(purged) = log.state().last_purged.filter(|purged| purged.index > flushed) else { return Ok(()) };
    let reason = format!(
        "{} has the state up to entry {flushed}, and its log begins behind entry {}",
        directory.display(),
        purged.index
    );
    Err(NodeError::Damaged { replica: listed.replica, reason })
}

/// A build halts at the entry that raises the cluster version above what it knows. A state from behind that entry does not bring it there.
pub(super) fn expect_known_version(directory: &Path, found: u32) -> Result<(), NodeError> {
    let known = CLUSTER_VERSION_MAX;
    if found <= known {
        return Ok(());
    }
    let path = directory.to_owned();
    Err(MetaRecordError::File(DurableFileError::OtherVersion { path, found, known }).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_of_a_cluster_version_to_come_is_named_and_no_damage() {
        let expect = |found| expect_known_version(Path::new("replicas/0-1"), found);
        assert!(expect(CLUSTER_VERSION_MAX).is_ok());
        let refused = expect(CLUSTER_VERSION_MAX + 1).expect_err("nobody knows it yet");
        assert!(refused.is_other_version() && !refused.is_damage(), "{refused}");
    }
}
