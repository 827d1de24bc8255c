//! What a node shows of itself: its replicas, how far they are, their digests.
//!
//! Not here: putting the nodes' answers together (`evershardctl status`).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use derive_new::new;
use evershard_config::ServerConfig;
use evershard_process::ticker::sleep_unless;
use evershard_proto::cluster_version::CLUSTER_VERSION_MAX;
use evershard_proto::role::ReplicaRole;
use evershard_proto::v1::{CopyProgress, GetNodeStatusRequest, NodeStatus, ReplicaStatus, TableCount};
use evershard_raft::{Group, RebuildPhase, RebuildStatus, Role};
use evershard_shard::{ScrubResult, ShardStatus, SkipReason, TableStatus, eviction, own_scans};
use evershard_storage::rocks::table_bytes;
use evershard_telemetry::Readiness;
use tokio_util::sync::CancellationToken;

use super::identity::ListedReplica;
use super::identity_store::IdentityStore;
use super::registry::{Replicas, ShardReplica};
use crate::disk::DiskWatch;

const MEASURE_EVERY: Duration = Duration::from_secs(5);
/// With very many tables, the pause is this many times as long as the measurement, up to the maximum.
const MEASURE_PAUSE_FACTOR: u32 = 100;
const MEASURE_PAUSE_MAX: Duration = Duration::from_mins(1);

/// By replica and table.
type Measurements = HashMap<(u64, u32), Measured>;

#[derive(Clone, Copy, Default)]
struct Measured {
    disk_bytes: u64,
    /// Since when it has been more than a tenth above its share of `max_rows`.
    excess_since: Option<Instant>,
}

fn measure(shard: &ShardReplica, table: &TableStatus, before: Option<&Measured>) -> Measured {
    let max_rows =
        shard.reader.schema(table.table).filter(|it| !it.is_loading()).map_or(0, |it| it.rules().max_rows);
    let cap = eviction::share(max_rows, shard.machine.rows().scope().range);
    let has_excess = cap > 0 && table.rows.saturating_sub(cap) > cap / 10;
    let since = || before.and_then(|before| before.excess_since).unwrap_or_else(Instant::now);
    Measured {
        disk_bytes: table_bytes(shard.machine.store(), table.table),
        excess_since: has_excess.then(since),
    }
}

/// Reports the node's status.
#[derive(new)]
pub struct StatusReporter {
    config: Arc<ServerConfig>,
    replicas: Arc<Replicas>,
    readiness: Readiness,
    started: Instant,
    disk: Arc<DiskWatch>,
    identity: Arc<IdentityStore>,
    #[new(default)]
    measured: ArcSwap<Measurements>,
}

impl StatusReporter {
    /// Measures the tables' sizes on disk until `stop`, so that a status request never waits for the disk.
    pub(crate) async fn measure_tables(self: Arc<Self>, stop: CancellationToken) {
        let mut pause = MEASURE_EVERY;
        while sleep_unless(&stop, pause).await {
            let (shards, began) = (self.replicas.shards(), Instant::now());
            let before = self.measured.load_full();
            let measured = tokio::task::spawn_blocking(move || {
                let mut sizes = Measurements::new();
                for shard in shards {
                    for table in ShardStatus::of(&shard.machine).tables {
                        let key = (shard.listed.replica, table.table);
                        sizes.insert(key, measure(&shard, &table, before.get(&key)));
                    }
                }
                sizes
            });
            if let Some(Ok(sizes)) = stop.run_until_cancelled(measured).await {
                self.measured.store(Arc::new(sizes));
            }
            pause = (began.elapsed() * MEASURE_PAUSE_FACTOR).clamp(MEASURE_EVERY, MEASURE_PAUSE_MAX);
        }
    }

    /// This node's replicas. Blocks while digests are computed, when they are asked for.
    #[must_use]
    pub fn status(&self, request: &GetNodeStatusRequest) -> NodeStatus {
        let quarantined = self.replicas.quarantined();

        let mut replicas: Vec<ReplicaStatus> = Vec::new();
        for listed in self.identity.listed() {
            if let Some(found) = quarantined.iter().find(|q| q.listed.replica == listed.replica) {
                let quarantine_reason = found.reason.clone();
                // Admission gives a successor to what is quarantined, and to nothing else.
                let role = if found.is_lost { ReplicaRole::Quarantined } else { ReplicaRole::Stopped };
                let status = self.replicas.witness(listed.replica).map_or_else(
                    || named(listed),
                    |witness| ReplicaStatus {
                        corruption: witness.reason,
                        applied: 0,
                        ..raft_status(listed, &witness.raft)
                    },
                );
                replicas.push(ReplicaStatus { role: role.into(), quarantine_reason, ..status });
            } else if let Some(shard) =
                self.replicas.shard(listed.group).ok().filter(|s| s.listed.replica == listed.replica)
            {
                replicas.push(shard_status(&shard, request, &self.measured.load_full()));
            } else if let Some(meta) = self.replicas.meta().filter(|m| m.listed.replica == listed.replica) {
                let mut status = raft_status(listed, &meta.raft);
                status.applied = meta.machine.applied_index();
                status.flushed = meta.machine.flushed_index();
                replicas.push(status);
            } else {
                replicas.push(ReplicaStatus { role: ReplicaRole::Starting.into(), ..named(listed) });
            }
        }
        self.with_replicas(replicas)
    }

    /// The same, with only the ids of the replicas, and what those of shards have applied and synced.
    pub fn brief(&self) -> NodeStatus {
        let brief = |listed: ListedReplica| {
            let shard =
                self.replicas.shard(listed.group).ok().filter(|it| it.listed.replica == listed.replica);
            let applied =
                shard.and_then(|it| Some(it.raft.log().durable_index()?.min(it.machine.rows().applied())));
            ReplicaStatus { applied: applied.unwrap_or(0), ..named(listed) }
        };
        self.with_replicas(self.identity.listed().into_iter().map(brief).collect())
    }

    fn with_replicas(&self, replicas: Vec<ReplicaStatus>) -> NodeStatus {
        let (problem, expiry) = (self.readiness.problem(), self.readiness.expiry());
        NodeStatus {
            node: self.config.node_id,
            cluster_id: self.identity.cluster_id(),
            replicas,
            software_version: env!("CARGO_PKG_VERSION").into(),
            ready: problem.is_none(),
            not_ready: problem.unwrap_or_default(),
            certificate_expires_s: expiry.certificate,
            authority_expires_s: expiry.authority,
            given_up: self.identity.given_up(),
            cluster_version_max: CLUSTER_VERSION_MAX,
            zone: self.config.zone.clone(),
            http: self.config.http.to_string(),
            disk: Some(self.disk.status(self.config.node_id)),

            uptime_ms: u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX),
            // The admin service adds the rest.
            ..NodeStatus::default()
        }
    }
}

fn named(listed: ListedReplica) -> ReplicaStatus {
    ReplicaStatus { group: listed.group, shard: listed.shard, replica: listed.replica, ..Default::default() }
}

fn raft_status(listed: ListedReplica, raft: &Group) -> ReplicaStatus {
    let status = raft.status();
    let role = match status.role {
        Role::Leader => ReplicaRole::Leader,
        Role::Follower => ReplicaRole::Follower,
        Role::Learner => ReplicaRole::Learner,
        Role::Candidate => ReplicaRole::Candidate,
        Role::Stopped => ReplicaRole::Starting,
    };
    let copy = |&RebuildStatus { node, phase, bytes_left }| {
        let phase = match phase {
            RebuildPhase::Snapshot => "snapshot",
            RebuildPhase::Install => "install",
            RebuildPhase::Log => "log",
        };
        CopyProgress { group: listed.group, to_node: node, phase: phase.into(), bytes_left }
    };
    ReplicaStatus {
        copies: status.rebuilds.iter().map(copy).collect(),
        role: role.into(),
        term: status.term,
        last_index: status.last_index.unwrap_or(0),
        committed: status.committed.unwrap_or(0),
        applied: status.applied.map_or(0, |p| p.index),
        leader_node: status.leader.map_or(0, |(_, peer)| peer.node),
        purged: status.purged.unwrap_or(0),
        ..named(listed)
    }
}

fn shard_status(
    replica: &ShardReplica,
    request: &GetNodeStatusRequest,
    measured: &Measurements,
) -> ReplicaStatus {
    let mut status = raft_status(replica.listed, &replica.raft);
    let shard = ShardStatus::of(&replica.machine);
    status.applied = shard.applied;
    status.flushed = shard.flushed;
    status.copies.extend(replica.machine.rows().changes.round().map(|round| CopyProgress {
        group: status.group,
        to_node: 0,
        phase: if round.is_first { "rows" } else { "changes" }.into(),
        bytes_left: round.bytes_left,
    }));
    status.corruption = replica.machine.rows().damage.reason().unwrap_or_default().to_owned();
    let measured = |table| measured.get(&(replica.listed.replica, table)).copied().unwrap_or_default();
    let count = |t: &TableStatus| TableCount {
        table: t.table,
        rows: t.rows,
        memory_bytes: t.memory_bytes,
        resident: t.resident,
        free_bytes: t.free_bytes,
        overhead_bytes: t.overhead_bytes,
        uncounted: !t.is_counted,
        disk_bytes: measured(t.table).disk_bytes,
        excess_seconds: measured(t.table).excess_since.map_or(0, |since| since.elapsed().as_secs()),
    };
    status.tables = shard.tables.iter().map(count).collect();
    let digest = if request.scrub_id != 0 {
        match replica.machine.scrub_result(request.scrub_id) {
            Some(ScrubResult::Done { index, digest }) => Some((index, digest.to_string())),
            Some(ScrubResult::Skipped(reason)) => {
                status.quarantine_reason = reason.to_string();
                Some((0, String::new()))
            }
            Some(ScrubResult::Pending) => None,
            None => {
                // Unless its entry is still to be applied: whoever asks can tell (`scrub`).
                status.quarantine_reason = SkipReason::Forgotten.to_string();
                None
            }
        }
    } else if request.with_digest {
        own_scans::digest(&replica.machine).map(|(index, digest)| (index, digest.to_string()))
    } else {
        None
    };
    if let Some((index, digest)) = digest {
        status.digest_index = index;
        // A scrub that a replica skipped says so, and the reason why.
        status.digest = if digest.is_empty() { "skipped".into() } else { digest };
    }
    status
}
