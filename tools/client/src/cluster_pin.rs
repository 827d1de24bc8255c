//! Binds a client to one cluster, and to the history of it that the client has seen.
//!
//! Table and job numbers mean something else in another cluster, and can be reused after a rollback of all disks. So each
//! call names both, and a node that does not match refuses it.

use std::sync::OnceLock;

use evershard_proto::v1::HistoryPoint;
use evershard_proto::{CLUSTER_METADATA, HISTORY_METADATA};
use evershard_security::IdentityCheck;
use parking_lot::Mutex;
use tonic::Status;
use tonic::codegen::http::{HeaderMap, HeaderValue};

#[derive(Debug, Default)]
pub(crate) struct ClusterPin {
    cluster: OnceLock<Option<HeaderValue>>,
    latest: Mutex<Option<HistoryPoint>>,
}

impl ClusterPin {
    /// Only the first call has an effect.
    pub(crate) fn set(&self, cluster_id: &str) {
        self.cluster.get_or_init(|| cluster_id.try_into().ok());
    }
}

impl IdentityCheck for ClusterPin {
    fn introduce(&self, path: &str, headers: &mut HeaderMap) {
        if path.ends_with("/GetNodeStatus") {
            // Its reply names the cluster, so that health can report a foreign node.
            return;
        }
        if let Some(Some(cluster)) = self.cluster.get() {
            headers.insert(CLUSTER_METADATA, cluster.clone());
        }
        if let Some(point) = self.latest.lock().and_then(|point| point.to_text().try_into().ok()) {
            headers.insert(HISTORY_METADATA, point);
        }
    }

    fn check(&self, headers: &HeaderMap) -> Result<(), Status> {
        let seen =
            headers.get(HISTORY_METADATA).and_then(|text| HistoryPoint::from_text(text.to_str().ok()?));
        let mut latest = self.latest.lock();
        if seen.map(|point| point.count) > latest.map(|point| point.count) {
            *latest = seen;
        }
        Ok(())
    }
}
