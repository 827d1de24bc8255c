//! Where each key lives and who leads there, as this client last heard.
//!
//! The nodes are asked (`round`); what one says is taken in, or not, here; from it come the shards (`table`) and who leads them
//! (`leaders`).
//!
//! Invariant: a refresh replaces the table only by one of the same cluster, of a recovery epoch not lower, and within an epoch
//! of a version not older: what old nodes say that were given up while they were away is not believed.
//!
//! Not here: sending.

pub(crate) mod failover;
mod leaders;
mod outage;
mod round;
mod splits;
mod table;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use evershard_proto::v1::{ErrorDetail, ErrorKind, Routing};
use evershard_security::Channel;
use parking_lot::{Mutex, RwLock};

use crate::Error;
use crate::acked::AckedIndexes;
use crate::node_channel::{NodeChannels, passing};
use leaders::Leaders;
use round::Round;
use splits::Splits;
pub(crate) use splits::Successors;
pub(crate) use table::RoutingTable;
#[cfg(test)]
pub(crate) use table::table_for_tests;

pub(crate) const META_GROUP: u64 = 0;

/// The cache.
#[derive(Debug)]
pub(crate) struct RoutingCache {
    seeds: Vec<String>,
    channels: Arc<NodeChannels>,
    table: RwLock<Option<Arc<RoutingTable>>>,
    leaders: Leaders,
    /// What bounded reads must show at least.
    pub(crate) acked: AckedIndexes,
    pub(crate) splits: Splits,
    round: Mutex<Option<Round>>,
    probes: Mutex<HashMap<String, failover::Probe>>,
}

impl RoutingCache {
    pub(crate) fn new(seeds: Vec<String>, channels: Arc<NodeChannels>) -> Self {
        RoutingCache {
            seeds,
            channels,
            table: RwLock::new(None),
            leaders: Leaders::default(),
            acked: AckedIndexes::default(),
            splits: Splits::default(),
            round: Mutex::default(),
            probes: Mutex::default(),
        }
    }

    /// The table, asked for when there is none yet.
    pub(crate) async fn table(self: &Arc<Self>, deadline: Instant) -> Result<Arc<RoutingTable>, Error> {
        if let Some(table) = self.table.read().clone() {
            return Ok(table);
        }
        self.refresh_until(deadline).await
    }

    /// What is known now.
    pub(crate) fn known(&self) -> Option<Arc<RoutingTable>> {
        self.table.read().clone()
    }

    /// The highest number that a namespace restore has given to a table. It rises with every such restore.
    pub(crate) fn last_renumbered(&self) -> u32 {
        self.table.read().as_ref().and_then(|table| table.last_successor()).unwrap_or(0)
    }

    /// What everything is asked under.
    pub(crate) fn recovery_epoch(&self) -> u64 {
        self.channels.recovery_epoch()
    }

    /// Takes in an answer that may say OTHER_RECOVERY. True when the node has heard of more than we: from now on everything is
    /// asked under its epoch. One that has heard of less is no one to ask now.
    pub(crate) fn hear_of_recovery(&self, detail: &ErrorDetail) -> bool {
        let has_risen = detail.kind() == ErrorKind::OtherRecovery
            && self.channels.raise_recovery_epoch(detail.recovery_epoch);
        if has_risen {
            self.forget_leaders(detail.recovery_epoch);
        }
        has_risen
    }

    fn forget_leaders(&self, epoch: u64) {
        tracing::warn!(epoch, "the cluster went through an unsafe recovery");
        self.leaders.forget();
        self.acked.forget();
    }

    /// Takes in what the meta group's leader knows.
    ///
    /// # Errors
    /// [`Error::Refused`] with WRONG_CLUSTER, [`Error::Unavailable`] for a table that cannot be used now.
    pub(crate) fn adopt_confirmed(&self, routing: Routing) -> Result<Arc<RoutingTable>, Error> {
        const LEADER: &str = "the meta group's leader";
        self.adopt(routing, LEADER).map_err(|detail| match detail.kind() {
            ErrorKind::WrongCluster => Error::refused(detail.kind(), detail.message),
            _ => Error::Unavailable {
                operation: "ask for the routing table".into(),
                tried: vec![LEADER.into()],
                last: detail.message,
                elapsed: Duration::ZERO,
            },
        })
    }

    /// Takes in what the node at `from` knows.
    fn adopt(&self, routing: Routing, from: &str) -> Result<Arc<RoutingTable>, ErrorDetail> {
        let mut known = self.table.write();
        if let Some(old) = known.as_ref()
            && old.routing.cluster_id != routing.cluster_id
        {
            let message = format!(
                "{from} belongs to cluster {}, this client to cluster {}",
                routing.cluster_id, old.routing.cluster_id
            );
            return Err(ErrorDetail { kind: ErrorKind::WrongCluster as i32, message, ..Default::default() });
        }
        let epoch = routing.recovery_epoch;
        if epoch < self.recovery_epoch() {
            return Err(passing(format!(
                "{from} has not yet learned of an unsafe recovery of the cluster: it is at recovery epoch \
                 {epoch}, this client at {}",
                self.recovery_epoch()
            )));
        }
        if self.channels.raise_recovery_epoch(epoch) {
            self.forget_leaders(epoch);
        }
        self.leaders.adopt(&routing, from);
        if let Some(old) = known.as_ref()
            && (old.routing.recovery_epoch, old.routing.version) > (epoch, routing.version)
        {
            return Ok(old.clone());
        }
        let table = Arc::new(RoutingTable::new(routing)?);
        self.channels.pin.set(&table.routing.cluster_id);
        self.channels.paths.learn_nodes(&table.routing);
        if let Some(old) = known.as_ref() {
            self.splits.record(old, &table);
        }
        *known = Some(table.clone());
        Ok(table)
    }

    /// Adds what is known about an outage to the last error of a call that timed out.
    pub(crate) fn explain(&self, group: u64, cause: String) -> String {
        match self.known() {
            Some(table) => outage::explain(&table.routing, group, cause),
            None => cause,
        }
    }

    /// Nodes to ask: those of the table, the live ones first, then those the user gave.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let mut nodes = self.known().map_or(Vec::new(), |table| table.routing.nodes.clone());
        nodes.sort_by_key(|node| node.state == "down");
        let mut all: Vec<String> = nodes.into_iter().map(|node| node.address).collect();
        for seed in &self.seeds {
            if !all.contains(seed) {
                all.push(seed.clone());
            }
        }
        all
    }

    /// Where to send what is for `group`'s leader: the leader when known, else its replicas in turn.
    pub(crate) fn leader(&self, group: u64) -> Option<String> {
        if let Some(address) = self.leaders.of(group) {
            return Some(address);
        }
        let table = self.known()?;
        if group == META_GROUP {
            return self.leaders.next_node(&table.routing);
        }
        self.leaders.next_replica(table.of_group(group)?)
    }

    /// Whom to ask what a follower may answer, one after the other: another one first each time.
    pub(crate) fn followers(&self, group: u64) -> Vec<String> {
        let Some(table) = self.known() else { return Vec::new() };
        table.of_group(group).map_or(Vec::new(), |shard| self.leaders.followers(shard))
    }

    /// Whether a group that a table named once is no more: a restore or a split put others in its place, for good.
    pub(crate) fn is_gone(&self, group: u64) -> bool {
        group != META_GROUP && self.known().is_some_and(|table| table.of_group(group).is_none())
    }

    /// A follower did not answer a read.
    pub(crate) fn avoid(&self, group: u64, address: &str) {
        self.leaders.avoid(group, address);
    }

    /// Where a node is.
    pub(crate) fn address_of(&self, node: u64) -> Option<String> {
        self.known()?.routing.nodes.iter().find(|n| n.id == node).map(|n| n.address.clone())
    }

    /// What an answer said of the leader. `None`: the one at `wrong` is it not.
    pub(crate) fn hint(&self, group: u64, wrong: &str, leader: Option<&str>) {
        self.leaders.hint(group, wrong, leader);
    }

    /// A channel for unary calls to a node. They end early if that node is down.
    pub(crate) fn unary_channel(self: &Arc<Self>, address: &str) -> Result<Channel, ErrorDetail> {
        let witnessed = failover::Witnessed { routing: Arc::downgrade(self), address: address.into() };
        Ok(self.channels.unary(address)?.watched_by(Arc::new(witnessed)))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use evershard_proto::v1::{NodeDescription, ReplicaDescription, ShardDescription};
    use tokio_util::sync::CancellationToken;
    use tokio_util::task::TaskTracker;

    /// A cache that has not heard of anything yet.
    pub(crate) fn cache_of(seeds: Vec<String>) -> RoutingCache {
        let connect_timeout = Duration::from_secs(1);
        let channels = NodeChannels::new(
            connect_timeout,
            Default::default(),
            TaskTracker::new(),
            CancellationToken::new(),
        );
        RoutingCache::new(seeds, channels)
    }

    /// Two nodes that both name themselves as the leader of group 1.
    pub(super) fn says(leader: u64) -> Routing {
        let node = |id| NodeDescription { id, address: format!("http://n:{id}"), state: "up".into() };
        let replica = |node| ReplicaDescription { node, ..Default::default() };
        let shard = ShardDescription {
            group: 1,
            range_end: u64::MAX,
            replicas: vec![replica(1), replica(2)],
            leader_node: leader,
            ..Default::default()
        };
        Routing { nodes: vec![node(1), node(2)], shards: vec![shard], ..Default::default() }
    }

    #[test]
    fn a_table_of_a_history_that_was_given_up_is_not_believed() {
        let cache = cache_of(vec!["http://n:1".into()]);
        let (one, two) = ("http://n:1", "http://n:2");
        let of = |recovery_epoch, version, leader| Routing { recovery_epoch, version, ..says(leader) };
        cache.adopt(of(0, 9, 1), one).expect("covers all");
        // Of a newer epoch, and yet of a lower version: the old history went on without it.
        let table = cache.adopt(of(2, 4, 2), two).expect("newer");
        assert_eq!((table.routing.recovery_epoch, table.routing.version), (2, 4));
        assert_eq!((cache.recovery_epoch(), cache.leader(1).as_deref()), (2, Some(two)));
        let refused = cache.adopt(of(0, 10, 1), one).expect_err("given up");
        assert!(refused.message.contains("unsafe recovery"), "{refused:?}");
        assert_eq!(cache.leader(1).as_deref(), Some(two), "its leaders are not believed either");
        // An answer to a push may tell of it before any table does.
        let heard = |recovery_epoch| {
            let kind = ErrorKind::OtherRecovery as i32;
            cache.hear_of_recovery(&ErrorDetail { kind, recovery_epoch, ..Default::default() })
        };
        assert!(!heard(0), "that node has not heard");
        assert!(heard(3));
        assert!(cache.adopt(of(2, 5, 2), two).is_err());
    }
}
