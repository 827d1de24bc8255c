//! What the servers say of themselves, asked past all proxies.

use std::collections::BTreeMap;
use std::time::Duration;

use evershard_health::{META_GROUP, META_REPLICAS_MAX, claimed_leader};
use evershard_proto::role::ReplicaRole;
use evershard_proto::v1::{
    GetNodeStatusRequest, GetRoutingRequest, NodeStatus, ReplicaDescription, ReplicaStatus, ShardDescription,
};
use evershard_security::{Connector, Credentials};
use futures_util::future::join_all;
use tokio::time::timeout;
use tonic::transport::Endpoint;

use crate::error::ChaosError;

/// A server that does not answer by then is down, frozen or busy.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// Creating a cluster takes longer.
const CALL_MAX: Duration = Duration::from_secs(30);

pub(super) use evershard::services::Services as Observer;

/// Connects when it is first asked, and again after the server was away.
pub(super) fn observer(address: &str, credentials: Credentials) -> Result<Observer, ChaosError> {
    let endpoint = Endpoint::from_shared(address.to_owned())
        .map_err(|error| ChaosError::Usage { what: format!("{address} is not an address: {error}") })?;
    Ok(Observer(
        Connector::for_client(credentials).lazy(&endpoint.connect_timeout(ANSWER_WITHIN).timeout(CALL_MAX)),
    ))
}

/// The servers that answered, at about one moment.
#[derive(Debug, Clone, Default)]
pub(crate) struct Look {
    nodes: BTreeMap<u64, NodeStatus>,
    /// From the newest routing table that one of them has.
    shards: Vec<ShardDescription>,
}

impl Look {
    pub(super) async fn at(observers: &BTreeMap<u64, Observer>) -> Self {
        let asked = observers.iter().map(|(node, observer)| async move {
            let (mut for_status, mut for_routing) = (observer.admin(), observer.admin());
            let (status, routing) = tokio::join!(
                timeout(ANSWER_WITHIN, for_status.get_node_status(GetNodeStatusRequest::default())),
                timeout(ANSWER_WITHIN, for_routing.get_routing(GetRoutingRequest::default())),
            );
            let routing = routing.ok().and_then(Result::ok).map(tonic::Response::into_inner);
            Some(((*node, status.ok()?.ok()?.into_inner()), routing))
        });
        let (nodes, routings): (_, Vec<_>) = join_all(asked).await.into_iter().flatten().unzip();
        let newest = routings.into_iter().flatten().max_by_key(|routing| routing.version);
        Look { nodes, shards: newest.unwrap_or_default().shards }
    }

    pub(crate) fn shards(&self) -> &[ShardDescription] {
        &self.shards
    }

    pub(crate) fn shard(&self, shard: u32) -> Option<&ShardDescription> {
        self.shards.iter().find(|description| description.shard == shard)
    }

    fn replicas(&self, node: u64) -> &[ReplicaStatus] {
        self.nodes.get(&node).map_or(&[], |status| &status.replicas)
    }

    /// Matches by group, because a shard's number can pass to a new group while the old one still runs.
    fn replica(&self, node: u64, shard: u32) -> Option<&ReplicaStatus> {
        let group = self.shard(shard)?.group;
        self.replicas(node).iter().find(|replica| replica.group == group)
    }

    /// How many replicas a server hosts, that of the meta group included.
    pub(crate) fn hosted_by(&self, node: u64) -> u64 {
        self.replicas(node).len() as u64
    }

    /// Fails if a server keeps a replica that no shard lists.
    pub(crate) fn has_no_stray_replica(&self) -> Result<(), String> {
        let listed = Vec::from_iter(self.shards.iter().flat_map(|of| &of.replicas).map(|one| one.replica));
        let mut all = self.nodes.values().flat_map(|status| &status.replicas);
        let stray = all.find(|one| one.group != META_GROUP && !listed.contains(&one.replica));
        stray.map_or(Ok(()), |one| {
            Err(format!("replica {} of group {} to be deleted", one.replica, one.group))
        })
    }

    pub(crate) fn hosts_a_shard(&self, node: u64) -> bool {
        self.shards
            .iter()
            .any(|of| self.replica(node, of.shard).is_some_and(|replica| replica.role().votes()))
    }

    /// Who leads a shard. One that was away may still think that it does: the highest term counts.
    fn leading(&self, shard: u32) -> Option<(u64, &ReplicaStatus)> {
        claimed_leader(self.nodes.keys().filter_map(|node| Some((*node, self.replica(*node, shard)?))))
    }

    pub(crate) fn leader(&self, shard: u32) -> Option<u64> {
        self.leading(shard).map(|(node, _)| node)
    }

    /// Who follows in a shard that has a leader: the first behind it, by number, so that all have their turn.
    pub(crate) fn follower(&self, shard: u32) -> Option<u64> {
        let leader = self.leader(shard)?;
        let follows = |node: &u64| {
            self.replica(*node, shard).is_some_and(|replica| replica.role() == ReplicaRole::Follower)
        };
        let followers: Vec<u64> = self.nodes.keys().copied().filter(follows).collect();
        followers.iter().find(|node| **node > leader).or(followers.first()).copied()
    }

    /// Of the log of a shard's leader: the last entry that is no longer in it, and the last there is.
    pub(crate) fn log(&self, shard: u32) -> Option<(u64, u64)> {
        self.leading(shard).map(|(_, replica)| (replica.purged, replica.last_index))
    }

    /// The highest term of each shard that somebody knows of.
    pub(crate) fn terms(&self) -> BTreeMap<u32, u64> {
        let highest =
            |shard| self.nodes.keys().filter_map(|node| Some(self.replica(*node, shard)?.term)).max();
        self.shards.iter().filter_map(|of| Some((of.shard, highest(of.shard)?))).collect()
    }

    /// The servers that answered.
    pub(crate) fn answering(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    /// The servers that take requests.
    pub(crate) fn ready(&self) -> Vec<u64> {
        self.nodes.values().filter(|status| status.ready).map(|status| status.node).collect()
    }

    /// The ids of a server's replicas that vote.
    pub(crate) fn voting_replicas(&self, node: u64) -> Vec<u64> {
        self.replicas(node).iter().filter(|one| one.role().votes()).map(|one| one.replica).collect()
    }

    /// The term of every voter, by group and node.
    pub(crate) fn voters(&self) -> BTreeMap<(u64, u64), u64> {
        let all =
            self.nodes.iter().flat_map(|(node, status)| status.replicas.iter().map(move |one| (*node, one)));
        all.filter(|(_, one)| one.role().votes()).map(|(node, one)| ((one.group, node), one.term)).collect()
    }

    fn meta_voters(&self) -> impl Iterator<Item = (u64, &ReplicaStatus)> {
        let voter = |node| {
            self.replicas(node).iter().find(|replica| replica.group == META_GROUP && replica.role().votes())
        };
        self.nodes.keys().filter_map(move |node| Some((*node, voter(*node)?)))
    }

    pub(crate) fn votes_in_meta(&self, node: u64) -> bool {
        self.meta_voters().any(|(voter, _)| voter == node)
    }

    pub(crate) fn meta_leader(&self) -> Option<u64> {
        claimed_leader(self.meta_voters()).map(|(node, _)| node)
    }

    pub(crate) fn meta_committed(&self) -> Option<u64> {
        claimed_leader(self.meta_voters()).map(|(_, leader)| leader.committed)
    }

    /// Whether the meta group of a cluster of `nodes` has all its voters, and each has applied `index`.
    pub(crate) fn has_applied_meta(&self, index: u64, nodes: usize) -> bool {
        self.meta_voters().filter(|(_, replica)| replica.applied >= index).count()
            >= nodes.min(META_REPLICAS_MAX)
    }

    /// Whether the meta group has all its voters, and each shard has `replicas` that all vote.
    pub(crate) fn has_all_voters(&self, replicas: usize) -> Result<(), String> {
        if self.meta_voters().count() != self.nodes.len().min(META_REPLICAS_MAX) {
            return Err("all voters of the meta group".to_owned());
        }
        self.committed()?;
        for shard in &self.shards {
            let is_voting = |placed: &ReplicaDescription| {
                self.replicas(placed.node)
                    .iter()
                    .any(|one| one.replica == placed.replica && one.role().votes())
            };
            if shard.replicas.len() != replicas || !shard.replicas.iter().all(is_voting) {
                return Err(format!("all voters of shard {}", shard.shard));
            }
        }
        Ok(())
    }

    /// Whether a shard has a replica that does not vote yet.
    pub(crate) fn has_learner(&self) -> bool {
        let mut replicas = self.nodes.values().flat_map(|status| &status.replicas);
        replicas.any(|replica| replica.group != META_GROUP && !replica.role().votes())
    }

    /// Whether a server lacks a committed entry of some shard.
    pub(crate) fn lags(&self, node: u64) -> bool {
        self.shards.iter().any(|of| {
            let committed = self.leading(of.shard).map_or(0, |(_, leader)| leader.committed);
            self.replica(node, of.shard).is_none_or(|replica| replica.applied < committed)
        })
    }

    /// How many servers answered.
    pub(crate) fn answers(&self) -> usize {
        self.nodes.len()
    }

    /// How many shards a server leads.
    pub(crate) fn led_by(&self, node: u64) -> usize {
        self.shards.iter().filter(|of| self.leader(of.shard) == Some(node)).count()
    }

    /// What every replica will have applied when it has caught up with this moment, by group.
    pub(crate) fn committed(&self) -> Result<BTreeMap<u64, u64>, String> {
        if self.shards.is_empty() {
            return Err("no server has a routing table".to_owned());
        }
        let committed = |shard: &ShardDescription| match self.leading(shard.shard) {
            Some((_, replica)) => Ok((shard.group, replica.committed)),
            None => Err(format!("shard {} has no leader", shard.shard)),
        };
        self.shards.iter().map(committed).collect()
    }

    /// Whether every replica has applied so much, under a leader, and none is left on a server that it moved
    /// away from; else what is missing.
    pub(crate) fn has_applied(&self, wanted: &BTreeMap<u64, u64>) -> Result<(), String> {
        self.committed()?;
        for shard in &self.shards {
            let index = wanted.get(&shard.group).copied().unwrap_or(0);
            let placed: Vec<u64> = shard.replicas.iter().map(|replica| replica.node).collect();
            let of = |node| format!("the replica of shard {} on server {node}", shard.shard);
            for node in placed.iter().copied() {
                match self.replica(node, shard.shard) {
                    Some(replica) if replica.applied >= index => {}
                    Some(ReplicaStatus { role, applied, .. }) => {
                        return Err(format!("{} ({role}) is at {applied} of {index}", of(node)));
                    }
                    None => return Err(format!("{} reports no status", of(node))),
                }
            }
            let is_stray = |node: &u64| !placed.contains(node) && self.replica(*node, shard.shard).is_some();
            if let Some(node) = self.nodes.keys().copied().find(is_stray) {
                return Err(format!("{} has moved away but is not deleted", of(node)));
            }
        }
        Ok(())
    }

    /// Replicas that lost their data since `before`, when all was well: quarantined, or followed by one with another id, which nothing but
    /// damage brings about. Who is not heard of is passed over.
    pub(crate) fn lost_since(&self, before: &Look) -> Vec<String> {
        let mut lost = Vec::new();
        for (node, status) in &self.nodes {
            let first = before.replicas(*node);
            for replica in &status.replicas {
                let ReplicaStatus { group, shard, replica: id, quarantine_reason: reason, .. } = replica;
                let of = if *group == 0 { "the meta group".to_owned() } else { format!("shard {shard}") };
                if replica.role() == ReplicaRole::Quarantined {
                    lost.push(format!("replica {id} of {of} on server {node} is quarantined: {reason}"));
                } else if let Some(first) = first.iter().find(|first| first.group == *group)
                    && first.replica != *id
                {
                    let first = first.replica;
                    lost.push(format!(
                        "replica {first} of {of} on server {node} was lost: {id} is in its place"
                    ));
                }
            }
        }
        lost
    }

    /// Keeps only the routing table, so that [`Look::lost_since`] compares no ids with this one.
    pub(crate) fn forget_replicas(&mut self) {
        self.nodes.clear();
    }

    /// Whether so many servers answer and take requests; else what is missing.
    pub(crate) fn is_ready(&self, nodes: usize) -> Result<(), String> {
        if self.nodes.len() < nodes {
            return Err(format!("{} of {nodes} servers answer", self.nodes.len()));
        }
        match self.nodes.values().find(|status| !status.ready) {
            Some(status) => Err(format!("server {} is not ready", status.node)),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(node: u64, role: &str, term: u64, applied: u64) -> (u64, NodeStatus) {
        let replica =
            ReplicaStatus { group: 1, role: role.into(), term, applied, committed: 9, ..Default::default() };
        // The meta group's replica says nothing of shards.
        let meta = ReplicaStatus { role: "leader".into(), term: 99, ..Default::default() };
        (node, NodeStatus { node, ready: true, replicas: vec![meta, replica], ..Default::default() })
    }

    fn look<const N: usize>(nodes: [(u64, NodeStatus); N]) -> Look {
        let replicas = (1..=3).map(|node| ReplicaDescription { replica: node, node }).collect();
        Look {
            nodes: nodes.into(),
            shards: vec![ShardDescription { group: 1, replicas, ..Default::default() }],
        }
    }

    #[test]
    fn the_checks_follow_the_routing_table() {
        let mut now =
            look([1, 2, 3, 4].map(|node| status(node, if node == 1 { "leader" } else { "follower" }, 3, 9)));
        let stray = now.has_applied(&BTreeMap::new()).unwrap_err();
        assert!(stray.contains("server 4 has moved away"), "{stray}");
        now.shards[0].group = 2;
        assert_eq!(now.leader(0), None, "the leader of the former group does not count");
    }

    #[test]
    fn the_leader_of_the_highest_term_leads() {
        let look = look([status(1, "leader", 3, 9), status(2, "leader", 4, 9), status(3, "follower", 4, 9)]);
        assert_eq!((look.leader(0), look.follower(0)), (Some(2), Some(3)));
        assert_eq!([1, 2, 3].map(|node| look.led_by(node)), [0, 1, 0]);
        assert_eq!(look.has_applied(&look.committed().unwrap()), Ok(()));
        assert_eq!(look.terms(), BTreeMap::from([(0, 4)]));
    }

    #[test]
    fn who_lost_its_data_is_named_and_who_is_silent_is_not() {
        let before =
            look([status(1, "leader", 3, 9), status(2, "follower", 3, 9), status(3, "follower", 3, 9)]);
        let mut now = before.clone();
        now.nodes.remove(&3);
        assert!(now.lost_since(&before).is_empty());
        let replicas = &mut now.nodes.get_mut(&2).unwrap().replicas;
        replicas[1].role = "quarantined".into();
        let successor = ReplicaStatus { replica: 17, role: "learner".into(), ..replicas[1].clone() };
        replicas.push(successor);
        let lost = now.lost_since(&before);
        assert_eq!(lost.len(), 2, "{lost:?}");
        assert!(lost[0].starts_with("replica 0 of shard 0 on server 2 is quarantined"), "{lost:?}");
        assert_eq!(lost[1], "replica 0 of shard 0 on server 2 was lost: 17 is in its place");
    }

    #[test]
    fn what_is_missing_is_named() {
        let mut look = look([status(1, "follower", 3, 9)]);
        assert_eq!(look.committed().unwrap_err(), "shard 0 has no leader");
        assert_eq!(look.is_ready(3).unwrap_err(), "1 of 3 servers answer");
        look.nodes.extend([status(2, "leader", 3, 9), status(3, "follower", 3, 7)]);
        let missing = look.has_applied(&look.committed().unwrap()).unwrap_err();
        assert!(missing.contains("server 3") && missing.contains("at 7 of 9"), "{missing}");
    }
}
