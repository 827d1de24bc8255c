//! This node's replicas, and its connections to the other nodes.
//!
//! `replica` opens the data directory and runs the local replicas, and `disk` watches their disk. A command or a read from
//! above goes through `group`, which finds the group's leader here or through `peer`.
//!
//! Invariants:
//! - the local copy of the meta state may lag, so only the meta group's log decides;
//! - `group` retries proposals of unknown outcome, so their commands must be idempotent. Pushes do not go through it.
//!
//! It may use the two state machines (`evershard_shard`, `evershard_meta`), `evershard_config` and the crates below them.

#![allow(missing_docs, reason = "only the server uses this crate, and many items are plain handles")]

pub mod disk;
pub mod error;
pub mod group;
pub mod incarnation;
pub mod peer;
pub mod replica;
pub mod routing;
mod usage;

use std::sync::Arc;
use std::time::Instant;

use disk::{DiskWatch, PushGate};
use evershard_config::ServerConfig;
use evershard_process::wiring::{Tasks, shared};
use evershard_security::Connector;
use evershard_telemetry::Readiness;
use group::{Freshness, Proposer, ReadIndex, VersionGate};
use peer::{Links, Liveness, PeerClients, RecoveryEpoch};
use replica::{
    IdentityStore, LogHolder, MetaView, NodeError, Quarantine, RaftHost, ReplicaManager, Replicas,
    StatusReporter, Storage, Witnesses,
};
pub use usage::Usage;

use self::incarnation::Incarnations;
use self::replica::IdentityError;

/// For the constructors of the groups above. A component keeps the handles that it uses, never this.
pub struct NodeParts {
    pub config: Arc<ServerConfig>,
    pub started: Instant,
    pub readiness: Readiness,
    pub storage: Arc<Storage>,
    pub disk: Arc<DiskWatch>,
    pub push_gate: Arc<PushGate>,
    pub recovery: RecoveryEpoch,
    pub peers: Arc<PeerClients>,
    pub liveness: Arc<Liveness>,
    pub links: Arc<Links>,
    pub raft_host: Arc<RaftHost>,
    pub identity: Arc<IdentityStore>,
    pub incarnations: Arc<Incarnations>,
    pub replicas: Arc<Replicas>,
    pub view: Arc<MetaView>,
    pub manager: Arc<ReplicaManager>,
    pub quarantine: Arc<Quarantine>,
    pub reporter: Arc<StatusReporter>,
    pub usage: Arc<Usage>,
    pub proposer: Arc<Proposer>,
    pub versions: Arc<VersionGate>,
    pub freshness: Arc<Freshness>,
    pub read_index: Arc<ReadIndex>,
}

impl NodeParts {
    /// Opens the data directory. Blocks on the disk.
    pub fn open(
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
        let detector = Arc::downgrade(&view);
        peers.detect_with(move |address| detector.upgrade().is_some_and(|view| view.is_down(address)));
        let manager = shared!(ReplicaManager(config, storage, replicas, raft_host, identity, view));
        let reporter = shared!(StatusReporter(config, replicas, readiness, started, disk, identity));
        let proposer = shared!(Proposer(config, replicas, peers, identity, view));
        let read_index = shared!(ReadIndex(config, replicas, peers, freshness, identity));
        tasks.add(|stop| reporter.clone().measure_tables(stop));
        tasks.add(|stop| read_index.clone().run(stop));
        let liveness = shared!(Liveness(config));
        let log_holder = shared!(LogHolder(config, storage, replicas, liveness, disk));
        let witnesses = shared!(Witnesses(replicas, peers, view, disk));
        tasks.add(|stop| log_holder.run(stop));
        tasks.add(|stop| witnesses.run(stop));
        Ok(NodeParts {
            push_gate: Arc::default(),
            liveness,
            links: shared!(Links(config)),
            quarantine: shared!(Quarantine(storage, replicas, raft_host, identity, manager)),
            usage: shared!(Usage(config, replicas, peers)),
            versions: shared!(VersionGate(config, peers, view, proposer)),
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

#[cfg(test)]
evershard_formats::count_allocations!();
