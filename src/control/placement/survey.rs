//! Asks every node for its status and turns the answers into the planners' input.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::moves::{is_changing, is_draining};
use evershard_meta::splits::is_pending;
use evershard_meta::state::{description, serving};
use evershard_model::TableSchema;
use evershard_node::peer::{Liveness, PeerClients};
use evershard_process::now_ms;
use evershard_proto::role::ReplicaRole;
use evershard_proto::v1::{CopyProgress, MetaState, NodeStatus, ReplicaStatus};
use futures_util::future::join_all;
use parking_lot::Mutex;

use super::facts::{Facts, Health, NodeFacts};
use super::leader_plan::Led;

const ASK_WITHIN: Duration = Duration::from_secs(1);
/// What a stored row takes beyond its floats.
const ROW_OVERHEAD_BYTES: u64 = 24;
/// A node takes leaderships once it has run this long, so that one that keeps crashing takes none.
const LEADS_AFTER: Duration = Duration::from_secs(5);
/// Entries that a new leader may lack.
const LAG_MAX: u64 = 64;

/// The answers of one round.
pub(super) struct Survey {
    pub(super) facts: Facts,
    pub(super) answers: BTreeMap<u64, NodeStatus>,
}

/// Takes surveys on the meta leader.
#[derive(new)]
pub(crate) struct Surveyor {
    config: Arc<ServerConfig>,
    peers: Arc<PeerClients>,
    liveness: Arc<Liveness>,
    /// By meta term and node. A new leader starts over, because it may have been cut off itself.
    #[new(default)]
    silent_since: Mutex<HashMap<(u64, u64), Instant>>,
}

impl Surveyor {
    pub(super) async fn take(&self, state: &MetaState, term: u64) -> Survey {
        let asked = state.nodes.iter().map(|node| async move {
            let status = self.peers.status_of(&node.address, ASK_WITHIN).await.ok()?;
            (status.node == node.id && status.cluster_id == state.cluster_id).then_some((node.id, status))
        });
        let answers: BTreeMap<u64, NodeStatus> = join_all(asked).await.into_iter().flatten().collect();
        let replace_after = Duration::from_secs(self.config.replace_after_seconds.into());
        let mut silent_since = self.silent_since.lock();
        silent_since.retain(|(of_term, node), _| {
            *of_term == term && !answers.contains_key(node) && !self.liveness.hears_of(*node)
        });
        let facts_of = |node: u64| {
            let Some(status) = answers.get(&node) else {
                let silence = silent_since.entry((term, node)).or_insert_with(Instant::now).elapsed();
                let is_lost = !replace_after.is_zero() && silence >= replace_after;
                let health = if is_lost { Health::Lost } else { Health::Down };
                return (node, NodeFacts { health, ..NodeFacts::default() });
            };
            let is_valid = !evershard_health::has_expired(status.certificate_expires_s, SystemTime::now());
            let disk = status.disk.as_ref().filter(|disk| is_valid && !disk.low && !disk.stalled);
            let room = disk.map(|disk| disk.free_bytes.saturating_sub(disk.low_water_bytes));
            (node, NodeFacts { health: Health::Up, zone: status.zone.clone(), room })
        };
        let nodes = state.nodes.iter().map(|node| node.id).map(facts_of).collect();
        let given_up = answers.values().flat_map(|status| status.given_up.iter().copied()).collect();
        Survey {
            facts: Facts { nodes, bytes: sizes(state, &answers), given_up, now_unix_ms: now_ms() },
            answers,
        }
    }
}

impl Survey {
    pub(super) fn copies(&self) -> Vec<CopyProgress> {
        self.answers.values().flat_map(|node| &node.replicas).flat_map(|one| one.copies.clone()).collect()
    }

    /// Whether every node answered and could take leaderships.
    pub(super) fn is_calm(&self) -> bool {
        self.facts.nodes.keys().all(|node| self.uptime_if_ready(*node) >= Some(LEADS_AFTER))
    }

    pub(super) fn uptime_if_ready(&self, node: u64) -> Option<Duration> {
        self.answers
            .get(&node)
            .filter(|status| status.ready)
            .map(|status| Duration::from_millis(status.uptime_ms))
    }

    /// The shards that have a leader, and where it could go.
    pub(super) fn leaders(&self, state: &MetaState) -> Vec<Led> {
        let replicas: HashMap<u64, &ReplicaStatus> =
            self.answers.values().flat_map(|status| &status.replicas).map(|r| (r.replica, r)).collect();
        let pins = self.facts.pins(state);
        let link_faults = evershard_health::link_faults(self.answers.values());
        let may_lead = |node: u64| {
            self.uptime_if_ready(node) >= Some(LEADS_AFTER)
                && !link_faults.iter().any(|fault| fault.suspects().any(|suspect| suspect == node))
                && self.facts.nodes.get(&node).is_some_and(|facts| facts.room.is_some())
                && !is_draining(state, node)
        };
        let led = serving(state).filter_map(|group| {
            let seen = group
                .replicas
                .iter()
                .filter_map(|placed| Some((placed.node, *replicas.get(&placed.replica)?)));
            let (leader, led) = evershard_health::claimed_leader(seen.clone())?;
            let may_move = !is_changing(group)
                && !is_pending(state, group.group)
                && pins.get(&group.group) != Some(&leader);
            let follows =
                |r: &ReplicaStatus| r.role() == ReplicaRole::Follower && r.applied + LAG_MAX >= led.applied;
            let candidates = seen.filter(|(node, r)| may_move && may_lead(*node) && follows(r));
            Some(Led { shard: group.shard, leader, candidates: candidates.map(|(node, _)| node).collect() })
        });
        led.collect()
    }
}

/// The size of each group's rows, by its fullest replica.
fn sizes(state: &MetaState, answers: &BTreeMap<u64, NodeStatus>) -> HashMap<u64, u64> {
    let schemas =
        state.tables.iter().filter_map(|table| TableSchema::from_description(&description(table)).ok());
    let row_bytes: HashMap<u32, u64> = schemas
        .map(|schema| (schema.number(), 4 * schema.shape().floats() as u64 + ROW_OVERHEAD_BYTES))
        .collect();
    let mut sizes: HashMap<u64, u64> = HashMap::new();
    for replica in answers.values().flat_map(|status| &status.replicas) {
        let tables =
            replica.tables.iter().filter_map(|count| Some(count.rows * row_bytes.get(&count.table)?));
        let size = sizes.entry(replica.group).or_default();
        *size = (*size).max(tables.sum());
    }
    sizes
}
