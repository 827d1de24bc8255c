//! Rules for Raft groups: each needs a leader with a live majority, and all its voters.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use evershard_proto::v1::{ReplicaDescription, ReplicaStatus};

use crate::finding::{HAS, subject};
use crate::{Finding, MetaEvidence, Survey, Verdict, claimed_leader, has_expired};

/// The number of the meta group.
pub const META_GROUP: u64 = 0;
/// The meta group has a replica on this many nodes at most.
pub const META_REPLICAS_MAX: usize = 5;

/// The state of a shard or of the meta group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupHealth {
    /// The node of the leader, if a live majority follows it.
    pub leader: Option<u64>,
    has_majority: bool,
    live: usize,
    wanted: usize,
}

impl GroupHealth {
    /// Whether it has fewer live voters than it should.
    #[must_use]
    pub fn is_under_replicated(&self) -> bool {
        self.live < self.wanted
    }

    /// The severity, and words that follow "it has".
    #[must_use]
    pub fn problem(&self) -> Option<(Verdict, String)> {
        if self.leader.is_none() {
            let lack = if self.has_majority { "no leader" } else { "no live majority" };
            return Some((Verdict::Unavailable, lack.to_owned()));
        }
        self.is_under_replicated()
            .then(|| (Verdict::Degraded, format!("{} of {} voters", self.live, self.wanted)))
    }
}

pub(crate) fn judge(survey: &Survey) -> BTreeMap<u64, GroupHealth> {
    let configured =
        survey.placement.as_ref().map(|placement| placement.replicas as usize).filter(|count| *count > 0);
    let shards = survey.routing.shards.iter();
    let shards =
        shards.map(|shard| (shard.group, judge_group(survey, shard.group, &shard.replicas, configured)));
    shards.chain([(META_GROUP, judge_meta(survey))]).collect()
}

fn judge_meta(survey: &Survey) -> GroupHealth {
    let draining = survey.placement.as_ref().map_or(0, |placement| placement.draining.len());
    let full = survey.routing.nodes.len().saturating_sub(draining).min(META_REPLICAS_MAX);
    match &survey.meta {
        MetaEvidence::Replicas(placed) => judge_group(survey, META_GROUP, placed, Some(full)),
        MetaEvidence::Confirmed(is_confirmed) => {
            let seen = survey.answers.iter().flat_map(|(&node, status)| {
                let own = status.replicas.iter().filter(|replica| replica.group == META_GROUP);
                own.map(move |replica| ReplicaDescription { replica: replica.replica, node })
            });
            let health = judge_group(survey, META_GROUP, &seen.collect::<Vec<_>>(), Some(full));
            let leader = crate::meta_leader(&survey.answers).filter(|_| *is_confirmed);
            GroupHealth { leader, has_majority: 2 * health.live > full, ..health }
        }
    }
}

/// A node with an expired certificate does not count: it lasts only as long as its open connections.
fn live_voter<'a>(survey: &'a Survey, placed: &ReplicaDescription) -> Option<&'a ReplicaStatus> {
    let node = survey
        .answers
        .get(&placed.node)
        .filter(|node| !has_expired(node.certificate_expires_s, survey.now))?;
    let replica = node.replicas.iter().find(|replica| replica.replica == placed.replica)?;
    (replica.role().votes() || replica.is_witness()).then_some(replica)
}

fn judge_group(
    survey: &Survey,
    group: u64,
    replicas: &[ReplicaDescription],
    wanted: Option<usize>,
) -> GroupHealth {
    // The destination of a move joins without a vote.
    let is_receiving = |node| {
        let mut running = survey.placement.iter().flat_map(|placement| &placement.running);
        running.any(|step| step.group == group && step.to_node == node && step.from_node != node)
    };
    // By node, because a lost replica and its successor can share one.
    let live: BTreeMap<u64, &ReplicaStatus> =
        replicas.iter().filter_map(|placed| Some((placed.node, live_voter(survey, placed)?))).collect();
    let nodes = replicas.iter().map(|placed| placed.node);
    let voters =
        nodes.filter(|node| live.contains_key(node) || !is_receiving(*node)).collect::<BTreeSet<_>>().len();
    let claim = claimed_leader(live.iter().map(|(node, status)| (*node, *status)));
    let leader = claim.and_then(|(leader, led)| {
        let follows = |status: &ReplicaStatus| status.term == led.term && status.leader_node == leader;
        let backers = live.iter().filter(|(node, status)| **node == leader || follows(status)).count();
        (2 * backers > voters).then_some(leader)
    });
    GroupHealth {
        leader,
        has_majority: 2 * live.len() > voters,
        live: live.len(),
        wanted: wanted.unwrap_or(voters),
    }
}

/// One finding for all groups with the same problem. `has_cause`: a finding about nodes precedes these.
pub(crate) fn findings(
    survey: &Survey,
    groups: &BTreeMap<u64, GroupHealth>,
    has_cause: bool,
) -> Vec<Finding> {
    let shards = survey.routing.shards.iter().map(|shard| (shard.group, Some(shard.shard)));
    let mut by_problem: BTreeMap<_, BTreeSet<Option<u32>>> = BTreeMap::new();
    for (group, shard) in shards.chain([(META_GROUP, None)]) {
        let health = &groups[&group];
        let Some((verdict, text)) = health.problem() else { continue };
        let remedy = match health.leader {
            None if !health.has_majority => Some(
                "bring the nodes back; if their data is lost, see `evershardctl cluster unsafe-recover --help`",
            ),
            _ if has_cause => None,
            None => Some("if this lasts, check the network between the nodes"),
            Some(_) => {
                Some("`evershardctl cluster rebalance --dry-run` shows the repairs and what blocks them")
            }
        };
        by_problem.entry((Reverse(verdict), text, remedy)).or_default().insert(shard);
    }
    let findings = by_problem.into_iter().map(|((Reverse(verdict), text, remedy), affected)| {
        let shards: Vec<&u32> = affected.iter().flatten().collect();
        let subject = match affected.contains(&None) {
            true if shards.is_empty() => "the meta group has".to_owned(),
            true => format!("the meta group and {}", subject("shard", &shards, ["have"; 2])),
            false => subject("shard", &shards, HAS),
        };
        Finding { verdict, text: format!("{subject} {text}"), remedy }
    });
    findings.collect()
}
