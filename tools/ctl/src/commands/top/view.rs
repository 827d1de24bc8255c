//! What two looks say together: how things stand, and how fast they move. Its fields are relied on by scripts.

use evershard_proto::role::ReplicaRole;
use serde::Serialize;

use super::look::Look;
use super::metrics::Counters;
use crate::commands::job::JobView;
use crate::commands::status::{NodeView, ReplicaView, ShardView};

/// A frame. Rates are null when only one look knows of a thing.
#[derive(Debug, Serialize)]
pub(super) struct TopView {
    pub(super) cluster: String,
    pub(super) nodes: Vec<NodeRow>,
    pub(super) shards: Vec<ShardRow>,
    pub(super) jobs: Vec<JobRow>,
    /// Why something is missing, or why this is older than it should be.
    pub(super) problem: Option<String>,
    /// For people.
    #[serde(skip)]
    pub(super) health: String,
}

#[derive(Debug, Serialize)]
pub(super) struct NodeRow {
    pub(super) id: u64,
    pub(super) address: String,
    pub(super) state: String,
    pub(super) leads: usize,
    /// Messages of pushes that it answered.
    pub(super) pushes_per_s: Option<u64>,
    pub(super) push_bytes_per_s: Option<u64>,
    pub(super) pulls_per_s: Option<u64>,
    pub(super) rows_pulled_per_s: Option<u64>,
    pub(super) disk_free_bytes: Option<u64>,
}

#[derive(Debug, Serialize)]
pub(super) struct ShardRow {
    pub(super) id: u32,
    pub(super) leader: Option<u64>,
    pub(super) term: Option<u64>,
    /// Log entries that its leader applied.
    pub(super) entries_per_s: Option<u64>,
    /// Log entries that the slowest replica which runs is behind the leader.
    pub(super) lag: Option<u64>,
    /// Applied log entries that are not flushed yet.
    pub(super) unflushed: Option<u64>,
    /// Nodes of replicas that neither lead nor follow, with what they do.
    pub(super) trouble: Vec<String>,
}

#[derive(Debug, Serialize)]
pub(super) struct JobRow {
    pub(super) name: String,
    pub(super) mode: String,
    pub(super) state: &'static str,
    pub(super) aborted: bool,
    pub(super) workers: String,
    pub(super) position: Option<evershard_health::PositionView>,
    pub(super) slowest: Option<u64>,
    pub(super) fastest: Option<u64>,
    /// Of the slowest worker.
    pub(super) steps_per_s: Option<f64>,
}

/// From one look to the next.
struct Pace<'a> {
    before: Option<&'a Look>,
    seconds: f64,
}

impl Pace<'_> {
    /// Whole numbers a second; `None` when it is new, or began anew.
    fn of(&self, now: Option<f64>, before: Option<f64>) -> Option<f64> {
        let grown = now? - before?;
        (grown >= 0.0 && self.seconds > 0.0).then(|| grown / self.seconds)
    }
}

fn whole(rate: Option<f64>) -> Option<u64> {
    // Neither negative nor beyond any machine.
    rate.map(|rate| rate.round() as u64)
}

impl TopView {
    pub(super) fn of(now: &Look, before: Option<&Look>) -> Self {
        let seconds = before.map_or(0.0, |before| now.at.duration_since(before.at).as_secs_f64());
        let pace = Pace { before, seconds };
        TopView {
            cluster: now.cluster.cluster.id.clone(),
            nodes: now.cluster.nodes.iter().map(|node| node_row(node, now, &pace)).collect(),
            shards: now.cluster.shards.iter().map(|shard| shard_row(shard, &pace)).collect(),
            jobs: now.cluster.jobs.iter().map(|job| job_row(job, &pace)).collect(),
            problem: now.jobs_problem.as_ref().map(|problem| format!("the jobs are not shown: {problem}")),
            health: now.cluster.health(),
        }
    }
}

fn node_row(node: &NodeView, now: &Look, pace: &Pace<'_>) -> NodeRow {
    let counters = |look: &Look| look.counters.get(&node.id).copied();
    let (now, before) = (counters(now), pace.before.and_then(counters));
    let rate = |counter: fn(Counters) -> f64| whole(pace.of(now.map(counter), before.map(counter)));
    NodeRow {
        id: node.id,
        address: node.address.clone(),
        state: node.state.clone(),
        leads: node.leads,
        pushes_per_s: rate(|counters| counters.pushes),
        push_bytes_per_s: rate(|counters| counters.push_bytes),
        pulls_per_s: rate(|counters| counters.pulls),
        rows_pulled_per_s: rate(|counters| counters.pulled_rows),
        disk_free_bytes: node.disk.as_ref().map(|disk| disk.free_bytes),
    }
}

fn shard_row(shard: &ShardView, pace: &Pace<'_>) -> ShardRow {
    // A lost one may stand beside its successor, on the same node.
    let leads =
        |replica: &&ReplicaView| replica.role() == ReplicaRole::Leader && Some(replica.node) == shard.leader;
    let leader = shard.replicas.iter().find(leads);
    // Of whoever is ahead: also right when the leadership has just moved.
    let applied = |shard: &ShardView| shard.replicas.iter().filter_map(|replica| replica.applied).max();
    let known =
        pace.before.and_then(|look| look.cluster.shards.iter().find(|known| known.group == shard.group));
    let rate =
        pace.of(applied(shard).map(|index| index as f64), known.and_then(applied).map(|index| index as f64));
    // Those that do not run say 0.
    let runs = |replica: &&ReplicaView| {
        !matches!(replica.role(), ReplicaRole::Starting | ReplicaRole::Quarantined | ReplicaRole::Stopped)
    };
    let slowest = shard.replicas.iter().filter(runs).filter_map(|replica| replica.applied).min();
    let is_well = |role| matches!(role, ReplicaRole::Leader | ReplicaRole::Follower);
    let ill = shard.replicas.iter().filter(|replica| !is_well(replica.role()));
    ShardRow {
        id: shard.id,
        leader: shard.leader,
        term: shard.term,
        entries_per_s: whole(rate),
        lag: leader.and_then(|leader| Some(leader.last_index?.saturating_sub(slowest?))),
        unflushed: leader.and_then(|leader| Some(leader.applied?.saturating_sub(leader.flushed?))),
        trouble: ill.map(|replica| format!("{} {}", replica.node, replica.role)).collect(),
    }
}

fn job_row(job: &JobView, pace: &Pace<'_>) -> JobRow {
    let known =
        pace.before.and_then(|look| look.cluster.jobs.iter().find(|known| known.number == job.number));
    let clock = |job: &JobView| job.slowest.map(|clock| clock as f64);
    JobRow {
        name: job.name.clone(),
        mode: job.mode(),
        state: job.state,
        aborted: job.aborted.is_some(),
        workers: job.head_count(),
        position: job.position,
        slowest: job.slowest,
        fastest: job.fastest,
        steps_per_s: pace.of(clock(job), known.and_then(clock)).map(|rate| (rate * 10.0).round() / 10.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_that_do_not_run_are_not_behind() {
        let replica = |node, replica, role: &str, applied| ReplicaView {
            node,
            replica,
            role: role.to_owned(),
            last_index: Some(applied),
            committed: Some(applied),
            applied: Some(applied),
            flushed: Some(applied),
            purged: Some(0),
            digest: None,
            digest_index: None,
            quarantine_reason: None,
        };
        let replicas = vec![
            replica(1, 11, "quarantined", 0),
            replica(1, 17, "leader", 900),
            replica(2, 12, "follower", 890),
            replica(3, 13, "starting", 0),
        ];
        let (leader, term) = (Some(1), Some(5));
        let shard = ShardView {
            id: 0,
            group: 1,
            range_start: 0,
            range_end: u64::MAX,
            leader,
            available: true,
            term,
            replicas,
        };
        let row = shard_row(&shard, &Pace { before: None, seconds: 0.0 });
        assert_eq!((row.lag, row.unflushed), (Some(10), Some(0)));
        assert_eq!(row.trouble, ["1 quarantined", "3 starting"]);
    }
}
