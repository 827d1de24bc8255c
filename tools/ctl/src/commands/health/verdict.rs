//! Judges a cluster from its nodes' answers. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use evershard_proto::shard_command::CLUSTER_VERSION_PLACEMENT;
use evershard_proto::v1::{NodeStatus, Placement, ReplicaStatus, Routing, ShardDescription};
use serde::Serialize;

use crate::commands::status::{META_GROUP, account, meta_leader};

const META_REPLICAS_MAX: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Verdict {
    Healthy,
    Degraded,
    Unavailable,
}

/// The JSON output. Scripts rely on its fields.
#[derive(Debug, Serialize)]
pub(super) struct Health {
    pub(super) status: Verdict,
    /// The most severe first.
    pub(super) reasons: Vec<String>,
}

#[derive(Debug)]
pub(super) struct Survey {
    pub(super) routing: Routing,
    /// By node; silent nodes are absent.
    pub(super) answers: BTreeMap<u64, NodeStatus>,
    /// Absent without a meta leader, or if its build is older.
    pub(super) placement: Option<Placement>,
    /// A quorum confirmed the meta leader. Counting cannot show this: dead nodes' meta replicas are unlisted.
    pub(super) is_meta_confirmed: bool,
}

type Finding = (Verdict, String);

fn votes(replica: &ReplicaStatus) -> bool {
    matches!(&*replica.role, "leader" | "follower" | "candidate")
}

fn lacks_voters(group: &str, live: usize, wanted: usize) -> Option<Finding> {
    (live < wanted).then(|| (Verdict::Degraded, format!("{group} has {live} of {wanted} voters")))
}

impl Survey {
    pub(super) fn health(&self) -> Health {
        let nodes = self.routing.nodes.iter().filter_map(|node| self.judge_node(node.id));
        let shards = self.routing.shards.iter().filter_map(|shard| self.judge_shard(shard));
        let mut findings: Vec<Finding> = nodes.chain(self.judge_meta()).chain(shards).collect();
        findings.sort_by_key(|(verdict, _)| std::cmp::Reverse(*verdict));
        Health {
            status: findings.first().map_or(Verdict::Healthy, |(verdict, _)| *verdict),
            reasons: findings.into_iter().map(|(_, reason)| reason).collect(),
        }
    }

    fn judge_node(&self, id: u64) -> Option<Finding> {
        let problem = match self.answers.get(&id) {
            None => "is down",
            Some(NodeStatus { disk: Some(disk), .. }) if disk.stalled => "has a stalled disk",
            Some(NodeStatus { disk: Some(disk), .. }) if disk.low => "is low on disk space",
            Some(status) if !status.ready => "is not ready",
            Some(_) => return None,
        };
        Some((Verdict::Degraded, format!("node {id} {problem}")))
    }

    fn judge_meta(&self) -> Option<Finding> {
        let Some(leader) = meta_leader(&self.answers) else {
            return Some((Verdict::Unavailable, "the meta group has no leader".to_owned()));
        };
        if !self.is_meta_confirmed {
            let reason = format!("the meta group's leader, node {leader}, has no live majority");
            return Some((Verdict::Unavailable, reason));
        }
        let hosts = |select: fn(&ReplicaStatus) -> bool| {
            let is_selected = |replica: &ReplicaStatus| replica.group == META_GROUP && select(replica);
            self.answers.values().filter(|status| status.replicas.iter().any(is_selected)).count()
        };
        let wanted = if self.routing.cluster_version < CLUSTER_VERSION_PLACEMENT {
            // The meta group does not grow with the cluster yet.
            hosts(|_| true)
        } else {
            let draining = self.placement.as_ref().map_or(0, |placement| placement.draining.len());
            self.routing.nodes.len().saturating_sub(draining).min(META_REPLICAS_MAX)
        };
        lacks_voters("the meta group", hosts(votes), wanted)
    }

    fn judge_shard(&self, shard: &ShardDescription) -> Option<Finding> {
        let name = format!("shard {}", shard.shard);
        // By node, because a lost replica and its successor can share one.
        let (mut voters, mut live) = (BTreeSet::new(), BTreeMap::new());
        for placed in &shard.replicas {
            let status = account(&self.answers, placed.node, placed.replica);
            if let Some(status) = status.filter(|status| votes(status)) {
                live.insert(placed.node, status);
            } else if self.is_receiving(shard.group, placed.node) {
                continue;
            }
            voters.insert(placed.node);
        }
        let leaders = live.iter().filter(|(_, status)| status.role == "leader");
        let Some((&leader, led)) = leaders.max_by_key(|(_, status)| status.term) else {
            return Some((Verdict::Unavailable, format!("{name} has no leader")));
        };
        let follows = |status: &ReplicaStatus| status.term == led.term && status.leader_node == leader;
        let backers = live.iter().filter(|(node, status)| **node == leader || follows(status)).count();
        if backers * 2 <= voters.len() {
            return Some((
                Verdict::Unavailable,
                format!("{name}'s leader, node {leader}, has no live majority"),
            ));
        }
        let configured = self.placement.as_ref().map(|placement| placement.replicas as usize);
        lacks_voters(&name, live.len(), configured.filter(|count| *count > 0).unwrap_or(voters.len()))
    }

    /// True if the node is the destination of a running move, whose replica joins without a vote.
    fn is_receiving(&self, group: u64, node: u64) -> bool {
        let mut running = self.placement.iter().flat_map(|placement| &placement.running);
        running.any(|step| step.group == group && step.to_node == node && step.from_node != node)
    }
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::{DiskStatus, NodeDescription, NodeExit, ReplicaDescription, ReplicaMove};

    use super::*;

    /// Node 1 leads. Shard 0 (group 1) is on the first `replicas` nodes, the meta group on the first five.
    fn cluster(nodes: u64, replicas: u64) -> Survey {
        let status = |node| {
            let replica = |group| ReplicaStatus {
                group,
                replica: group * 10 + node,
                role: if node == 1 { "leader" } else { "follower" }.into(),
                leader_node: 1,
                ..Default::default()
            };
            let groups = [(0, 5), (1, replicas)].into_iter().filter(|(_, last)| node <= *last);
            let replicas = groups.map(|(group, _)| replica(group)).collect();
            (node, NodeStatus { node, ready: true, replicas, ..Default::default() })
        };
        let placed = (1..=replicas).map(|node| ReplicaDescription { replica: 10 + node, node }).collect();
        Survey {
            routing: Routing {
                nodes: (1..=nodes).map(|id| NodeDescription { id, ..Default::default() }).collect(),
                shards: vec![ShardDescription { group: 1, replicas: placed, ..Default::default() }],
                cluster_version: CLUSTER_VERSION_PLACEMENT,
                ..Default::default()
            },
            answers: (1..=nodes).map(status).collect(),
            placement: Some(Placement { replicas: replicas as u32, ..Default::default() }),
            is_meta_confirmed: true,
        }
    }

    impl Survey {
        fn node(&mut self, id: u64) -> &mut NodeStatus {
            self.answers.get_mut(&id).unwrap()
        }

        #[track_caller]
        fn expect(&self, verdict: Verdict, reasons: &[&str]) {
            let health = self.health();
            assert_eq!(health.reasons, reasons);
            assert_eq!(health.status, verdict);
        }
    }

    #[test]
    fn complete_clusters_are_healthy() {
        for (nodes, replicas) in [(1, 1), (3, 3), (7, 3)] {
            cluster(nodes, replicas).expect(Verdict::Healthy, &[]);
        }
    }

    #[test]
    fn one_dead_node_degrades_and_two_are_an_outage() {
        let mut survey = cluster(3, 3);
        survey.answers.remove(&3);
        let reasons = ["node 3 is down", "the meta group has 2 of 3 voters", "shard 0 has 2 of 3 voters"];
        survey.expect(Verdict::Degraded, &reasons);
        survey.answers.remove(&2);
        survey.is_meta_confirmed = false;
        let reasons = [
            "the meta group's leader, node 1, has no live majority",
            "shard 0's leader, node 1, has no live majority",
            "node 2 is down",
            "node 3 is down",
        ];
        survey.expect(Verdict::Unavailable, &reasons);
    }

    #[test]
    fn groups_without_a_leader_are_unavailable() {
        let mut survey = cluster(3, 3);
        survey.answers.remove(&1);
        let reasons = ["the meta group has no leader", "shard 0 has no leader", "node 1 is down"];
        survey.expect(Verdict::Unavailable, &reasons);
    }

    #[test]
    fn a_deposed_leader_has_no_majority() {
        let mut survey = cluster(3, 3);
        survey.node(2).replicas[1].term = 1;
        survey.node(3).replicas[1].leader_node = 0;
        survey.expect(Verdict::Unavailable, &["shard 0's leader, node 1, has no live majority"]);
    }

    #[test]
    fn disks_and_readiness_degrade() {
        let mut survey = cluster(3, 3);
        survey.node(1).disk = Some(DiskStatus { low: true, ..Default::default() });
        survey.node(2).disk = Some(DiskStatus { stalled: true, ..Default::default() });
        survey.node(3).ready = false;
        let reasons = ["node 1 is low on disk space", "node 2 has a stalled disk", "node 3 is not ready"];
        survey.expect(Verdict::Degraded, &reasons);
    }

    #[test]
    fn replicas_that_do_not_vote_are_not_counted() {
        for role in ["learner", "quarantined", "stopped", "starting"] {
            let mut survey = cluster(3, 3);
            survey.node(3).replicas[1].role = role.into();
            survey.expect(Verdict::Degraded, &["shard 0 has 2 of 3 voters"]);
            survey.placement = None;
            survey.expect(Verdict::Degraded, &["shard 0 has 2 of 3 voters"]);
        }
    }

    #[test]
    fn the_destination_of_a_move_is_not_a_missing_voter() {
        let mut survey = cluster(2, 2);
        survey.node(2).replicas[1].role = "learner".into();
        let running = vec![ReplicaMove { group: 1, from_node: 1, to_node: 2, ..Default::default() }];
        survey.placement = Some(Placement { replicas: 1, running, ..Default::default() });
        survey.expect(Verdict::Healthy, &[]);
    }

    #[test]
    fn the_meta_group_is_not_expected_on_drained_nodes_or_to_grow_in_old_clusters() {
        let mut survey = cluster(4, 3);
        survey.node(4).replicas.clear();
        survey.expect(Verdict::Degraded, &["the meta group has 3 of 4 voters"]);
        survey.placement.as_mut().unwrap().draining.push(NodeExit { node: 4, remove: false });
        survey.expect(Verdict::Healthy, &[]);
        survey.placement = None;
        survey.routing.cluster_version = CLUSTER_VERSION_PLACEMENT - 1;
        survey.expect(Verdict::Healthy, &[]);
    }
}
