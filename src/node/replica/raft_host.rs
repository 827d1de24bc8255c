//! The node's Raft groups and their transport, which start once the cluster id is known.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_raft::{
    ApplyThreads, CallSlot, GroupRegistry, RaftLimits, RaftOptions, RaftTiming, peer_service,
};
use evershard_security::Connector;
use evershard_telemetry::Elections;

use super::error::NodeError;
use super::storage::Storage;
use crate::incarnation::Incarnations;
use crate::peer::LateRaftService;

/// A leader stops answering from its lease this part of the lease early: far more than two clocks drift apart in it.
const LEASE_MARGIN_PART: u64 = 10;

/// The raft crate's service, which comes when the cluster is known.
type LanesService = LateRaftService<evershard_raft::PeerService>;

/// Owns the registry of Raft groups.
#[derive(new)]
pub struct RaftHost {
    config: Arc<ServerConfig>,
    storage: Arc<Storage>,
    #[new(default)]
    pub lanes: LanesService,
    connector: Connector,
    incarnations: Arc<Incarnations>,
    #[new(default)]
    pub elections: Arc<Elections>,
    #[new(default)]
    pub calls: CallSlot,
    #[new(default)]
    registry: OnceLock<Arc<GroupRegistry>>,
}

impl RaftHost {
    pub(super) fn open_registry(&self, cluster_id: &str) -> Result<(), NodeError> {
        self.incarnations.cluster_id.get_or_init(|| cluster_id.to_owned());
        let config = &self.config;
        let mut options = RaftOptions::new(cluster_id, config.node_id, config.data.clone());
        options.timing = RaftTiming {
            heartbeat: Duration::from_millis(config.heartbeat_ms),
            election_min: Duration::from_millis(config.election_min_ms),
            election_max: Duration::from_millis(config.election_max_ms),
            lease_margin: Duration::from_millis(config.election_max_ms / LEASE_MARGIN_PART),
            ..RaftTiming::default()
        };
        options.limits = RaftLimits {
            in_flight_bytes: config.group_in_flight_bytes,
            retain_log_bytes: config.log_retain_bytes,
            snapshot_hold_log_bytes: config.log_hold_bytes,
            archive_hold_log_bytes: if config.archive.is_empty() { 0 } else { config.archive_hold_bytes },
            snapshot_bytes_per_second: Some(config.snapshot_bytes_per_second).filter(|rate| *rate > 0),
            snapshot_busy_bytes_per_second: Some(config.snapshot_busy_bytes_per_second)
                .filter(|rate| *rate > 0),
            ..RaftLimits::default()
        };
        options.connector = self.connector.clone();
        options.calls = self.calls.clone();
        let elections = self.elections.clone();
        options.on_elected = Arc::new(move |election| elections.record(election));
        let threads = ApplyThreads::start(config.apply_threads)
            .map_err(|source| NodeError::Io { path: config.data.clone(), source })?;
        let registry = GroupRegistry::new(options, threads)?;
        let log = self.storage.log.clone();
        registry.watch_log(Arc::new(move || log.stats().written_bytes));
        self.lanes.open(peer_service(&registry));
        if self.registry.set(registry).is_err() {
            tracing::error!("the node's groups were set up twice");
        }
        Ok(())
    }

    /// Whether `id` names a cluster, and not this node's.
    pub fn is_other_cluster(&self, id: &str) -> bool {
        !id.is_empty() && self.incarnations.cluster_id.get().is_some_and(|own| own != id)
    }

    pub fn registry(&self) -> Result<Arc<GroupRegistry>, NodeError> {
        self.registry.get().cloned().ok_or(NodeError::NoCluster { node: self.config.node_id })
    }
}
