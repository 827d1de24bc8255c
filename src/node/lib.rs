//! This node's replicas, and its connections to the other nodes.
//!
//! `replica` opens the data directory and runs the local replicas, and `disk` watches their disk. A command or a read from
//! above goes through `group`, which finds the group's leader here or through `peer`.
//!
//! Invariants:
//! - the local copy of the meta state may lag, so only the meta group's log decides;
//! - `group` retries proposals of unknown outcome, so their commands must be idempotent. Pushes do not go through it.

pub(crate) mod disk;
pub(crate) mod group;
pub mod incarnation;
pub(crate) mod peer;
pub mod replica;
pub(crate) mod routing;
mod usage;

use std::sync::Arc;
use std::time::Instant;

use evershard_security::Connector;

use self::incarnation::Incarnations;
use self::replica::IdentityError;
use crate::config::ServerConfig;
use crate::process::wiring::{Tasks, shared};
use crate::telemetry::Readiness;
use disk::{DiskWatch, PushGate};
use group::{Freshness, Proposer, ReadIndex, VersionGate};
use peer::{Links, Liveness, PeerClients, RecoveryEpoch};
use replica::{
    IdentityStore, MetaView, NodeError, Quarantine, RaftHost, ReplicaManager, Replicas, StatusReporter,
    Storage,
};
pub(crate) use usage::Usage;

/// For the constructors of the groups above. A component keeps the handles that it uses, never this.
pub(crate) struct NodeParts {
    pub(crate) config: Arc<ServerConfig>,
    pub(crate) started: Instant,
    pub(crate) readiness: Readiness,
    pub(crate) storage: Arc<Storage>,
    pub(crate) disk: Arc<DiskWatch>,
    pub(crate) push_gate: Arc<PushGate>,
    pub(crate) recovery: RecoveryEpoch,
    pub(crate) peers: Arc<PeerClients>,
    pub(crate) liveness: Arc<Liveness>,
    pub(crate) links: Arc<Links>,
    pub(crate) raft_host: Arc<RaftHost>,
    pub(crate) identity: Arc<IdentityStore>,
    pub(crate) incarnations: Arc<Incarnations>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) view: Arc<MetaView>,
    pub(crate) manager: Arc<ReplicaManager>,
    pub(crate) quarantine: Arc<Quarantine>,
    pub(crate) reporter: Arc<StatusReporter>,
    pub(crate) usage: Arc<Usage>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) versions: Arc<VersionGate>,
    pub(crate) freshness: Arc<Freshness>,
    pub(crate) read_index: Arc<ReadIndex>,
}

impl NodeParts {
    /// Opens the data directory. Blocks on the disk.
    pub(crate) fn open(
        config: Arc<ServerConfig>,
        connector: Connector,
        readiness: Readiness,
        tasks: &mut Tasks,
    ) -> Result<Self, NodeError> {
        if let Ok(original) = std::fs::read_to_string(config.data.join(incarnation::REFUSED_FILE)) {
            return Err(NodeError::Copy { path: config.data.clone(), node: config.node_id, original });
        }
        let (storage, disk, found) = Storage::open(&config)?;
        let (storage, disk, started) = (Arc::new(storage), Arc::new(disk), Instant::now());
        let (replicas, recovery, freshness): (Arc<Replicas>, RecoveryEpoch, Arc<Freshness>) =
            Default::default();
        let incarnations = Arc::new(Incarnations::begin(&config).map_err(IdentityError::File)?);
        let connector = connector.checked_by(incarnations.clone());
        let peers = shared!(PeerClients(recovery, connector));
        let raft_host = shared!(RaftHost(config, storage, connector, incarnations));
        let identity = shared!(IdentityStore(config, recovery, raft_host));
        found.map_or(Ok(()), |found| identity.resume(found))?;
        let view = shared!(MetaView(config, replicas, raft_host));
        let manager = shared!(ReplicaManager(config, storage, replicas, raft_host, identity, view));
        let reporter = shared!(StatusReporter(config, replicas, readiness, started, disk, identity));
        let proposer = shared!(Proposer(config, replicas, peers, identity, view));
        let read_index = shared!(ReadIndex(config, replicas, peers, freshness, identity));
        tasks.add(|stop| reporter.clone().measure_tables(stop));
        tasks.add(|stop| read_index.clone().run(stop));
        Ok(NodeParts {
            push_gate: Arc::default(),
            liveness: shared!(Liveness(config)),
            links: shared!(Links(config)),
            quarantine: shared!(Quarantine(storage, replicas, raft_host, identity, manager)),
            usage: shared!(Usage(config, replicas, peers)),
            versions: shared!(VersionGate(config, peers, recovery, view, proposer)),
            config,
            started,
            readiness,
            storage,
            disk,
            recovery,
            peers,
            raft_host,
            identity,
            incarnations,
            replicas,
            view,
            manager,
            reporter,
            proposer,
            freshness,
            read_index,
        })
    }
}
