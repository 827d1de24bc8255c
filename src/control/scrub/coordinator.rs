//! Scrubbing: one entry in each shard's log fixes the index at which every replica computes its digest; this node
//! collects and compares them.
//!
//! Invariant: digests are compared at one index a shard, or not at all: a replica that has none to give by the deadline is
//! named, and the shard is not called equal.
//!
//! Not here: computing a digest (`shard/`, `state/digest.rs`), what becomes of a replica that differs (`scrub_repair`), when
//! nobody asks (`scrub_schedule`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::state::serving;
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::peer::PeerClients;
use evershard_node::replica::{MetaView, StatusReporter};
use evershard_proto::role::ReplicaRole;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::{
    ErrorKind, GetNodeStatusRequest, GroupPlacement, MetaState, NodeAddress, NodeStatus, ReplicaDigest,
    ScrubReply, ShardDigests,
};
use evershard_telemetry::metric_definitions as metric;
use futures_util::future::{join_all, try_join_all};

use super::repair::Repairer;
use super::schedule::outcome;

/// Between two looks at who has its digest: the first, growing to the last.
const PAUSE: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// For the shards' leaders to take the entry.
const PROPOSE_WITHIN: Duration = Duration::from_mins(2);

/// By group, where its log ended when that was first seen after the scrub's entry was committed: the entry is not behind it.
type LogEnds = BTreeMap<u64, u64>;

/// The groups of `shards`, each once however often it is named; of all, when none is.
fn wanted<'a>(state: &'a MetaState, shards: &[u32]) -> Result<Vec<&'a GroupPlacement>, RequestError> {
    let all: BTreeMap<u32, &GroupPlacement> = serving(state).map(|group| (group.shard, group)).collect();
    if shards.is_empty() {
        return Ok(all.into_values().collect());
    }
    let mut wanted = BTreeMap::new();
    for shard in shards {
        let group = all
            .get(shard)
            .ok_or_else(|| RequestError::new(ErrorKind::Invalid, format!("there is no shard {shard}")))?;
        wanted.insert(*shard, *group);
    }
    Ok(wanted.into_values().collect())
}

/// Compares the digests of replicas.
#[derive(new)]
pub struct ScrubCoordinator {
    config: Arc<ServerConfig>,
    peers: Arc<PeerClients>,
    view: Arc<MetaView>,
    reporter: Arc<StatusReporter>,
    proposer: Arc<Proposer>,
    repairer: Arc<Repairer>,
}

impl ScrubCoordinator {
    /// Digests of every replica of `shards` (all, when empty). Shards whose replicas differ are scrubbed once more, and the
    /// second result is the one that counts, so that a transient fault quarantines nothing.
    /// With `repair`, minority replicas that differed twice are quarantined.
    ///
    /// # Errors
    /// INVALID for a shard that there is not; UNAVAILABLE when one has no leader until the deadline.
    pub async fn scrub(
        self: &Arc<Self>,
        shards: &[u32],
        repair: bool,
        deadline: Instant,
    ) -> Result<ScrubReply, RequestError> {
        self.view.require_cluster()?;
        let state = self.view.meta_state();
        let wanted = wanted(&state, shards)?;
        let scrubbed = self.scrub_groups(&state, &wanted, repair, deadline).await;
        let count = |result| metrics::counter!(metric::SCRUBS_TOTAL, "result" => result).increment(1);
        match &scrubbed {
            Ok(reply) => reply.shards.iter().map(outcome).for_each(count),
            Err(_) => count("failed"),
        }
        scrubbed
    }

    async fn scrub_groups(
        self: &Arc<Self>,
        state: &MetaState,
        wanted: &[&GroupPlacement],
        repair: bool,
        deadline: Instant,
    ) -> Result<ScrubReply, RequestError> {
        let mut found = self.scrub_once(state, wanted, deadline).await?;
        let differs = |shard: &ShardDigests| !shard.equal && shard.problem.is_empty();
        let doubtful: Vec<&GroupPlacement> = wanted
            .iter()
            .copied()
            .filter(|group| found.iter().any(|shard| shard.shard == group.shard && differs(shard)))
            .collect();
        if doubtful.is_empty() {
            return Ok(ScrubReply { shards: found });
        }
        for first in found.iter().filter(|shard| differs(shard)) {
            tracing::error!(shard = first.shard, index = first.index, digests = ?first.digests, "replicas differ");
        }
        let mut confirmed = self.scrub_once(state, &doubtful, deadline).await?;
        if repair {
            self.repairer.quarantine_minorities(state, &found, &mut confirmed).await?;
        }
        for second in confirmed {
            if let Some(shard) = found.iter_mut().find(|shard| shard.shard == second.shard) {
                *shard = second;
            }
        }
        Ok(ScrubReply { shards: found })
    }

    async fn scrub_once(
        self: &Arc<Self>,
        state: &MetaState,
        wanted: &[&GroupPlacement],
        deadline: Instant,
    ) -> Result<Vec<ShardDigests>, RequestError> {
        let scrub_id = (uuid::Uuid::new_v4().as_u128() as u64).max(1);
        let entry = ShardCommand::Scrub { scrub_id };
        let propose_by = deadline.min(Instant::now() + PROPOSE_WITHIN);
        let proposals = wanted.iter().map(|g| self.proposer.propose_to_shard(g.group, &entry, propose_by));
        try_join_all(proposals).await?;
        let mut ends = LogEnds::new();
        let mut found = self.collect(state, wanted, scrub_id, &mut ends).await;
        let mut pause = PAUSE;
        while found.iter().any(|shard| shard.is_pending) && Instant::now() + pause < deadline {
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
            found = self.collect(state, wanted, scrub_id, &mut ends).await;
        }
        Ok(found.into_iter().map(|found| found.shard).collect())
    }

    async fn collect(
        self: &Arc<Self>,
        state: &MetaState,
        wanted: &[&GroupPlacement],
        scrub_id: u64,
        ends: &mut LogEnds,
    ) -> Vec<Comparison> {
        let ask = |node: &NodeAddress| {
            let (id, address) = (node.id, node.address.clone());
            async move { (id, self.ask_status(id, &address, scrub_id).await) }
        };
        let answers = join_all(state.nodes.iter().map(ask)).await;
        wanted.iter().map(|group| compare(group, &answers, ends)).collect()
    }

    async fn ask_status(
        self: &Arc<Self>,
        id: u64,
        address: &str,
        scrub_id: u64,
    ) -> Result<NodeStatus, RequestError> {
        let request = GetNodeStatusRequest { with_digest: false, scrub_id };
        if id == self.config.node_id {
            let this = self.clone();
            let asked = tokio::task::spawn_blocking(move || this.reporter.status(&request)).await;
            return asked.map_err(|e| {
                RequestError::new(ErrorKind::Internal, format!("cannot read this node's status: {e}"))
            });
        }
        let mut client = self.peers.admin(address)?;
        match client.get_node_status(request).await {
            Ok(reply) => Ok(reply.into_inner()),
            Err(status) => Err(RequestError::from_status(&status)),
        }
    }
}

struct Comparison {
    shard: ShardDigests,
    /// A replica is still computing its digest.
    is_pending: bool,
}

fn compare(
    group: &GroupPlacement,
    answers: &[(u64, Result<NodeStatus, RequestError>)],
    ends: &mut LogEnds,
) -> Comparison {
    let mut is_pending = false;
    let mut shard = ShardDigests { shard: group.shard, ..Default::default() };
    let mut problems = Vec::new();
    let mut indexes = Vec::new();
    let statuses = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
    let of_group = statuses.flat_map(|status| &status.replicas).filter(|r| r.group == group.group);
    let (digest, end, logs) = of_group.fold((0_u64, 0_u64, 0_usize), |(digest, end, logs), r| {
        (digest.max(r.digest_index), end.max(r.last_index), logs + usize::from(r.last_index > 0))
    });
    // Whoever has applied this has applied the entry.
    let entry = if digest > 0 {
        Some(digest)
    } else if 2 * logs > group.replicas.len() {
        // No replica has its digest, and perhaps none ever will: all may have forgotten it. Of most logs one has the entry.
        Some(*ends.entry(group.group).or_insert(end))
    } else {
        None
    };
    for placed in group.replicas.iter().filter(|r| r.created) {
        let node = placed.node;
        let status = match answers.iter().find(|(id, _)| *id == node) {
            Some((_, Ok(status))) => status,
            Some((_, Err(error))) => {
                problems.push(format!("node {node} gave no answer: {error}"));
                continue;
            }
            None => continue,
        };
        match status.replicas.iter().find(|r| r.replica == placed.replica) {
            Some(replica) if matches!(replica.role(), ReplicaRole::Quarantined | ReplicaRole::Stopped) => {
                problems.push(format!(
                    "its replica on node {node} is quarantined: {}",
                    replica.quarantine_reason
                ));
            }
            Some(replica) if replica.digest == "skipped" => {
                problems.push(format!("its replica on node {node} {}", replica.quarantine_reason));
            }
            Some(replica) if !replica.digest.is_empty() => {
                indexes.push(replica.digest_index);
                shard.digests.push(ReplicaDigest { node, digest: replica.digest.clone() });
            }
            // It has applied the entry, and takes no digest: there is nothing to wait for.
            Some(replica)
                if !replica.quarantine_reason.is_empty()
                    && entry.is_some_and(|index| replica.applied >= index) =>
            {
                problems.push(format!("its replica on node {node} {}", replica.quarantine_reason));
            }
            Some(_) => {
                is_pending = true;
                problems.push(format!("no digest yet from node {node}"));
            }
            // It was there, and never comes back: a successor has taken its place meanwhile, or a restore that of its group.
            None => problems.push(format!("its replica on node {node} is gone")),
        }
    }
    shard.index = indexes.first().copied().unwrap_or(0);
    if indexes.iter().any(|index| *index != shard.index) {
        problems.push("digests are of different indexes".into());
    }
    let first = shard.digests.first().map(|d| d.digest.clone());
    let same = shard.digests.iter().all(|d| Some(&d.digest) == first.as_ref());
    shard.equal = problems.is_empty() && same && !shard.digests.is_empty();
    shard.problem = problems.join("; ");
    Comparison { shard, is_pending }
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::{ReplicaPlacement, ReplicaStatus};

    use super::*;

    fn answer(node: u64, digest: &str) -> (u64, Result<NodeStatus, RequestError>) {
        let digest = digest.to_owned();
        let replica =
            ReplicaStatus { group: 1, replica: node, digest, digest_index: 9, ..Default::default() };
        (node, Ok(NodeStatus { node, replicas: vec![replica], ..Default::default() }))
    }

    #[test]
    fn a_shard_is_scrubbed_once_however_often_it_is_named() {
        let groups =
            (0..3).map(|shard| GroupPlacement { group: 7 + u64::from(shard), shard, ..Default::default() });
        let state = MetaState { groups: groups.collect(), ..Default::default() };
        let groups = |shards: &[u32]| {
            let wanted = wanted(&state, shards)?;
            Ok::<Vec<u64>, RequestError>(wanted.iter().map(|group| group.group).collect())
        };
        assert_eq!(groups(&[]).expect("all"), [7, 8, 9]);
        assert_eq!(groups(&[2, 1, 2].repeat(100_000)).expect("two"), [8, 9]);
        let refused = groups(&[0, 3]).expect_err("there are three");
        assert_eq!(refused.kind(), ErrorKind::Invalid);
        assert!(refused.to_string().contains("shard 3"), "{refused}");
    }

    /// It has no digest, and says that it knows nothing of the scrub.
    fn ignorant(node: u64, applied: u64, last_index: u64) -> (u64, Result<NodeStatus, RequestError>) {
        let quarantine_reason = evershard_shard::SkipReason::Forgotten.to_string();
        let replica = ReplicaStatus {
            group: 1,
            replica: node,
            applied,
            last_index,
            quarantine_reason,
            ..Default::default()
        };
        (node, Ok(NodeStatus { node, replicas: vec![replica], ..Default::default() }))
    }

    fn group_of_two() -> GroupPlacement {
        let placed = |n| ReplicaPlacement { replica: n, node: n, created: true, ..Default::default() };
        GroupPlacement { group: 1, replicas: vec![placed(1), placed(2)], ..Default::default() }
    }

    fn first_look(answers: &[(u64, Result<NodeStatus, RequestError>)]) -> ShardDigests {
        compare(&group_of_two(), answers, &mut LogEnds::new()).shard
    }

    #[test]
    fn equal_only_when_every_replica_gave_the_same_digest() {
        assert!(first_look(&[answer(1, "aa"), answer(2, "aa")]).equal);
        assert!(!first_look(&[answer(1, "aa"), answer(2, "ab")]).equal);
        let (_, mut skipped) = answer(2, "skipped");
        if let Ok(status) = &mut skipped {
            status.replicas[0].quarantine_reason = evershard_shard::SkipReason::ReadFailed.to_string();
        }
        let skipped = first_look(&[answer(1, "aa"), (2, skipped)]);
        assert!(!skipped.equal && skipped.problem.contains("could not read its rows"), "{}", skipped.problem);
        let missing = first_look(&[answer(1, "aa"), answer(2, "")]);
        assert!(!missing.equal && missing.problem.contains("no digest yet from node 2"));
    }

    #[test]
    fn a_replica_that_has_applied_the_entry_and_forgotten_it_is_not_waited_for() {
        let problem = |applied| first_look(&[answer(1, "aa"), ignorant(2, applied, 20)]).problem;
        assert_eq!(problem(8), "no digest yet from node 2");
        let forgotten = problem(9);
        assert!(forgotten.starts_with("its replica on node 2 has no record of the scrub"), "{forgotten}");
    }

    #[test]
    fn an_entry_that_all_replicas_have_forgotten_is_not_waited_for() {
        let mut ends = LogEnds::new();
        let mut problem = |applied, last_index| {
            let answers = [ignorant(1, applied, last_index), ignorant(2, applied, last_index)];
            let found = compare(&group_of_two(), &answers, &mut ends);
            assert_eq!(found.is_pending, applied < 9);
            found.shard.problem
        };
        assert_eq!(problem(8, 9), "no digest yet from node 1; no digest yet from node 2");
        // Pushes go on: the end of the log is always ahead of what is applied.
        let forgotten = problem(9, 20);
        assert!(!forgotten.contains("no digest yet") && forgotten.contains("has no record"), "{forgotten}");
    }

    /// As when a scrub begins while a lost replica is still placed, and its successor votes before all have their digests.
    #[test]
    fn a_replica_that_went_meanwhile_is_not_waited_for() {
        let (_, successor) = ignorant(3, 9, 9);
        let gone = first_look(&[answer(1, "aa"), (2, successor)]);
        assert!(!gone.equal);
        assert_eq!(gone.problem, "its replica on node 2 is gone");
    }
}
