//! The bytes of each namespace, and its quota on them.
//!
//! Rows are spread evenly over the key space, so a node extrapolates from the row counts of its own replicas. A node without
//! such counts asks one that has shards.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::state::{find_table, serving};
use evershard_meta::{discarded, namespaces, recoveries};
use evershard_proto::namespace::{Scope, split};
use evershard_proto::v1::{
    ErrorKind, GroupPlacement, ListNamespacesRequest, MetaState, MetaTable, NamespaceUsage,
};
use evershard_storage::mutants::Mutant;
use parking_lot::Mutex;

use super::peer::PeerClients;
use super::replica::{Replicas, ShardReplica};
use crate::error::RequestError;

/// A count is reused for this long, or longer if that keeps counting under 2% of a core.
const REUSED_FOR: Duration = Duration::from_millis(10);
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// Nodes that are asked in turn before a call fails.
const ASKED_MAX: usize = 3;

#[derive(new)]
pub struct Usage {
    config: Arc<ServerConfig>,
    replicas: Arc<Replicas>,
    peers: Arc<PeerClients>,
    /// By namespace with a quota: its bytes if this node can count them, and until when they are reused.
    #[new(default)]
    counted: Mutex<HashMap<String, (Option<u64>, Instant)>>,
    /// The bytes of each namespace as another node counted them, and when it was asked.
    #[new(default)]
    heard: Mutex<(HashMap<String, u64>, Option<Instant>)>,
    /// Selects the node to ask. It changes when one fails.
    #[new(default)]
    turn: AtomicUsize,
}

impl Usage {
    pub fn list(&self, state: &MetaState) -> Vec<NamespaceUsage> {
        let describe = |scope: &Scope| NamespaceUsage {
            name: scope.to_string(),
            bytes: self.count_namespace(state, scope, None).unwrap_or_else(|| self.heard_of(scope.as_str())),
            tables: namespaces::tables(state, scope).count() as u32,
            jobs: namespaces::jobs(state, scope).count() as u32,
            quota: namespaces::quota(state, scope.as_str()).cloned(),
        };
        namespaces::all(state).iter().map(describe).collect()
    }

    /// Refuses a write to the table of this stored name while its namespace is over its quota.
    pub fn check(&self, state: &MetaState, table: &str) -> Result<(), RequestError> {
        let name = split(table).0;
        let Some(quota) = byte_quota(state, name) else { return Ok(()) };
        within(name, self.recent_count(state, table).unwrap_or_else(|| self.heard_of(name)), quota)
    }

    /// Refuses if the namespace is over its quota, or would be with `bytes` in this table.
    pub fn check_growth(&self, state: &MetaState, table: &str, bytes: u64) -> Result<(), RequestError> {
        self.check(state, table)?;
        let scope = Scope::of(table);
        let Some(quota) = byte_quota(state, scope.as_str()) else { return Ok(()) };
        let own = find_table(state, table).map(|table| table.number);
        // Another node's figure includes the rows that this table has already.
        let heard = || if own.is_some() { 0 } else { self.heard_of(scope.as_str()) };
        within(
            scope.as_str(),
            self.count_namespace(state, &scope, own).unwrap_or_else(heard).saturating_add(bytes),
            quota,
        )
    }

    /// Brings the figure for a check of this table up to date, if it has to come from another node.
    pub async fn prepare_check(&self, state: &MetaState, table: &str) -> Result<(), RequestError> {
        let is_needed =
            byte_quota(state, split(table).0).is_some() && self.recent_count(state, table).is_none();
        if is_needed { self.ask_another_node(state).await } else { Ok(()) }
    }

    /// The same for all namespaces.
    pub async fn refresh(&self, state: &MetaState) -> Result<(), RequestError> {
        let is_counted = |group: &GroupPlacement| {
            self.replicas
                .shard(group.group)
                .is_ok_and(|it| has_all_rows(it.as_ref()) && it.machine.rows().are_counted())
        };
        if serving(state).any(is_counted) { Ok(()) } else { self.ask_another_node(state).await }
    }

    async fn ask_another_node(&self, state: &MetaState) -> Result<(), RequestError> {
        let now = Instant::now();
        let is_recent = self.heard.lock().1.is_some_and(|asked| now < asked + REUSED_FOR);
        if is_recent || Mutant::QuotaNeedsShard.is_on() {
            return Ok(());
        }
        let holders: BTreeSet<u64> =
            serving(state).flat_map(|group| &group.replicas).map(|placed| placed.node).collect();
        let others: Vec<&str> = (state.nodes.iter())
            .filter(|node| node.id != self.config.node_id && holders.contains(&node.id))
            .map(|node| node.address.as_str())
            .collect();
        let mut result = Ok(());
        for _ in 0..others.len().min(ASKED_MAX) {
            // Until it answers, this node counts as failed: the caller may stop waiting first.
            let turn = self.turn.fetch_add(1, Ordering::Relaxed);
            let address = others[turn % others.len()];
            let mut request = tonic::Request::new(ListNamespacesRequest {});
            request.set_timeout(ANSWER_WITHIN);
            match self.peers.namespaces(address)?.list_namespaces(request).await {
                Ok(reply) => {
                    let bytes = reply.into_inner().namespaces.into_iter().map(|it| (it.name, it.bytes));
                    *self.heard.lock() = (bytes.collect(), Some(now));
                    self.turn.store(turn, Ordering::Relaxed);
                    return Ok(());
                }
                Err(status) => {
                    let what =
                        format!("cannot ask {address} what the namespaces store: {}", status.message());
                    result = Err(RequestError::new(ErrorKind::Unavailable, what).retry_soon());
                }
            }
        }
        result
    }

    fn heard_of(&self, namespace: &str) -> u64 {
        self.heard.lock().0.get(namespace).copied().unwrap_or(0)
    }

    /// The bytes of this table's namespace, counted a moment ago.
    fn recent_count(&self, state: &MetaState, table: &str) -> Option<u64> {
        let (name, now) = (split(table).0, Instant::now());
        let known = self.counted.lock().get(name).filter(|(_, until)| now < *until).map(|(bytes, _)| *bytes);
        known.unwrap_or_else(|| {
            let bytes = self.count_namespace(state, &Scope::of(table), None);
            let until = now + (50 * now.elapsed()).clamp(REUSED_FOR, 100 * REUSED_FOR);
            let mut counted = self.counted.lock();
            counted.retain(|_, (_, until)| now < *until);
            counted.insert(name.to_owned(), (bytes, until));
            bytes
        })
    }

    /// Its tables except `without`, its discarded runs and its recovery points.
    fn count_namespace(&self, state: &MetaState, scope: &Scope, without: Option<u32>) -> Option<u64> {
        let own = namespaces::tables(state, scope).filter(|table| Some(table.number) != without);
        let set_aside = discarded::runs(state, scope).flat_map(|run| discarded::tables(state, run));
        Some(self.count(state, own.chain(set_aside))?.saturating_add(recoveries::bytes(state, scope)))
    }

    /// The bytes of some tables. `None` if no replica here has counted them.
    pub fn count<'a>(&self, state: &MetaState, tables: impl Iterator<Item = &'a MetaTable>) -> Option<u64> {
        let tables: Vec<u32> = tables.map(|table| table.number).collect();
        let of_shard = |group: &GroupPlacement| {
            let replica = self.replicas.shard(group.group).ok().filter(|it| has_all_rows(it))?;
            let share = (group.range_end - group.range_start) as f64 / u64::MAX as f64;
            let (schemas, set) = (replica.machine.rows().schemas(), replica.machine.rows().read());
            let mut bytes = 0.0;
            for (number, schema) in tables.iter().filter_map(|number| schemas.get_key_value(number)) {
                // A tensor has too few blocks to extrapolate from, and counts in full.
                let rows = match schema.tensor() {
                    Some(layout) => layout.blocks() as f64 * share,
                    None => set.live_rows(*number)? as f64,
                };
                bytes += rows * (4 * schema.shape().floats()) as f64;
                bytes += set.counting_bytes(*number) as f64;
            }
            Some((bytes, share))
        };
        let (bytes, covered) =
            serving(state).filter_map(of_shard).reduce(|sum, shard| (sum.0 + shard.0, sum.1 + shard.1))?;
        Some((bytes / covered).round() as u64)
    }
}

/// False while a split, a restore, a move or a rebuild is still filling it.
fn has_all_rows(replica: &ShardReplica) -> bool {
    replica.is_complete() && replica.raft.has_applied_promotion()
}

fn byte_quota(state: &MetaState, namespace: &str) -> Option<u64> {
    namespaces::quota(state, namespace).map(|quota| quota.bytes).filter(|bytes| *bytes > 0)
}

fn within(namespace: &str, bytes: u64, quota: u64) -> Result<(), RequestError> {
    namespaces::excess(namespace, "bytes", bytes, quota)
        .map_or(Ok(()), |what| Err(RequestError::new(ErrorKind::TooLarge, what)))
}
