//! Turns the nodes' answers into the JSON of `/api/cluster`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use evershard_health::{HistoryView, LaunchView, PositionView, Report, Survey, display_name, usage};
use evershard_meta::bookkeeping;
use evershard_meta::moves::{is_draining, move_of};
use evershard_meta::state::{META_GROUP, find_group, serving};
use evershard_proto::role::ReplicaRole;
use evershard_proto::v1::{
    GroupPlacement, JobDescription, MetaState, NamespaceUsage, NodeActivity, NodeAddress, Placement,
    ReplicaMove, ReplicaStatus, TableCount, WorkerDescription,
};
use evershard_telemetry::ELECTIONS_KEPT;
use serde_json::{Map, Value, json};

pub(super) struct Snapshot {
    pub(super) time_ms: u64,
    pub(super) node: u64,
    pub(super) state: Arc<MetaState>,
    pub(super) survey: Survey,
    pub(super) report: Report,
    /// By node. Those that did not answer are missing.
    pub(super) activities: BTreeMap<u64, NodeActivity>,
    /// As last heard, for the nodes that did not answer.
    pub(super) zones: HashMap<u64, String>,
    pub(super) jobs: Option<Vec<JobDescription>>,
    pub(super) placement: Placement,
}

/// By node and replica.
type Statuses<'a> = HashMap<(u64, u64), &'a ReplicaStatus>;

impl Snapshot {
    pub(super) fn to_json(&self) -> Value {
        let state = &self.state;
        let statuses: Statuses<'_> = self
            .survey
            .answers
            .iter()
            .flat_map(|(node, answer)| answer.replicas.iter().map(|status| ((*node, status.replica), status)))
            .collect();
        let meta = find_group(state, META_GROUP).map(|group| self.group(group, &statuses));
        let splits = list(&self.placement.splits, |split| {
            json!({
                "shard": split.shard,
                "new_shard": split.new_shard,
                "bytes": split.bytes,
                "progress": progress(&statuses, split.group, 0),
            })
        });
        json!({
            "time_ms": self.time_ms,
            "node": self.node,
            "cluster_id": state.cluster_id,
            "cluster_version": state.cluster_version,
            "health": self.report.health,
            "namespaces": list(usage(&self.survey), namespace),
            "meta_leader": meta.as_ref().map(|meta| &meta["leader"]),
            "replicas": state.replicas,
            "nodes": list(&state.nodes, |node| self.node(node)),
            "meta": meta,
            "shards": list(serving(state), |group| self.group(group, &statuses)),
            "tables": self.tables(&statuses),
            "jobs": self.jobs.as_ref().map(|jobs| list(jobs, job)),
            "moves": self.moves(&statuses),
            "planned_moves": self.placement.planned.len(),
            "splits": splits,
            "obstacles": self.placement.obstacles,
            "elections": self.elections(),
        })
    }

    fn node(&self, node: &NodeAddress) -> Value {
        let (status, activity) = (self.survey.answers.get(&node.id), self.activities.get(&node.id));
        let problem = if status.is_some() {
            activity.map_or("", |activity| &activity.problem)
        } else {
            "it does not answer"
        };
        let series = activity.into_iter().flat_map(|activity| activity.metrics.lines()).filter_map(|line| {
            let (name, value) = line.rsplit_once(' ')?;
            Some((name.to_owned(), value.parse::<f64>().ok()?.into()))
        });
        let disk = status.and_then(|status| status.disk.as_ref()).map(|disk| {
            json!({ "free_bytes": disk.free_bytes, "low": disk.low, "stalled": disk.stalled, "note": disk.note })
        });
        json!({
            "id": node.id,
            "address": node.address,
            "zone": status.map(|status| &status.zone).or(self.zones.get(&node.id)),
            "up": status.is_some(),
            "condition": self.report.nodes.get(&node.id),
            "certificate_expires_s": status.map(|status| status.certificate_expires_s).filter(|at| *at > 0),
            "authority_expires_s": status.map(|status| status.authority_expires_s).filter(|at| *at > 0),
            "ready": status.is_some_and(|status| status.ready),
            "problem": text(problem),
            "draining": is_draining(&self.state, node.id),
            "version": status.map_or("", |status| &status.software_version),
            "uptime_ms": status.map_or(0, |status| status.uptime_ms),
            "disk": disk,
            "metrics": series.collect::<Map<_, _>>(),
        })
    }

    fn group(&self, group: &GroupPlacement, statuses: &Statuses<'_>) -> Value {
        let health = self.report.groups.get(&group.group);
        let problem = health.and_then(|health| health.problem());
        let committed = running(group, statuses).map(|(_, status)| status.committed).max().unwrap_or(0);
        let replicas = list(&group.replicas, |placed| {
            let status = statuses.get(&(placed.node, placed.replica));
            let absent = if self.survey.answers.contains_key(&placed.node) { "starting" } else { "down" };
            let lag = status
                .filter(|status| status.term > 0)
                .map(|status| committed.saturating_sub(status.applied));
            json!({ "node": placed.node, "role": status.map_or(absent, |status| &status.role), "lag": lag })
        });
        json!({
            "shard": shard_of(group),
            "leader": health.and_then(|health| health.leader),
            "problem": problem.map(|(verdict, text)| json!({ "verdict": verdict, "text": text })),
            "rows": counts(group, statuses).iter().map(|count| count.rows).sum::<u64>(),
            "replicas": replicas,
        })
    }

    fn tables(&self, statuses: &Statuses<'_>) -> Value {
        let mut sizes: HashMap<u32, TableCount> = HashMap::new();
        for count in serving(&self.state).flat_map(|group| counts(group, statuses)) {
            let sum = sizes.entry(count.table).or_default();
            sum.rows += count.rows;
            sum.uncounted |= count.uncounted;
            sum.memory_bytes += count.memory_bytes;
            sum.disk_bytes += count.disk_bytes;
        }
        let active = self.state.tables.iter().filter(|table| table.active);
        list(
            active.filter_map(|table| Some((table.number, table.definition.as_ref()?))),
            |(number, table)| {
                let sum = sizes.get(&number).copied().unwrap_or_default();
                let kind = if table.tensor.is_some() { "dense" } else { "sparse" };
                json!({
                    "name": display_name(&table.name),
                    "internal": bookkeeping::has(&table.name),
                    "kind": kind,
                    "dim": table.dim,
                    "rows": sum.rows,
                    "rows_counted": !sum.uncounted,
                    "memory_bytes": sum.memory_bytes,
                    "disk_bytes": sum.disk_bytes,
                })
            },
        )
    }

    /// From the local state, because the meta leader's answer is late while a node hangs.
    fn moves(&self, statuses: &Statuses<'_>) -> Value {
        let groups = self.state.groups.iter();
        let moves = groups
            .flat_map(|group| group.replicas.iter().filter_map(move |r| Some((group, move_of(group, r)?))));
        list(moves, |(group, next): (_, ReplicaMove)| {
            let sized = self.placement.running.iter().find(|known| known.group == next.group);
            json!({
                "shard": shard_of(group),
                "from": node_or_null(next.from_node),
                "to": node_or_null(next.to_node),
                "bytes": sized.map(|known| known.bytes),
                "progress": node_or_null(next.to_node).and_then(|to| progress(statuses, next.group, to)),
                "reason": word(next.reason().as_str_name(), "MOVE_REASON_"),
            })
        })
    }

    fn elections(&self) -> Value {
        let mut won: Vec<_> = self
            .activities
            .iter()
            .flat_map(|(node, answer)| answer.elections.iter().map(move |election| (node, election)))
            .filter_map(|(node, election)| Some((node, election, find_group(&self.state, election.group)?)))
            .collect();
        won.sort_by_key(|(_, election, _)| Reverse((election.failover, election.time_ms)));
        won.truncate(ELECTIONS_KEPT);
        won.sort_by_key(|(_, election, _)| Reverse(election.time_ms));
        list(won, |(node, election, group)| {
            json!({
                "time_ms": election.time_ms,
                "shard": shard_of(group),
                "from": node_or_null(election.previous_node),
                "to": node,
                "failover": election.failover,
            })
        })
    }
}

fn running<'a>(
    group: &GroupPlacement,
    statuses: &Statuses<'a>,
) -> impl Iterator<Item = (u64, &'a ReplicaStatus)> {
    group
        .replicas
        .iter()
        .filter_map(|placed| Some((placed.node, *statuses.get(&(placed.node, placed.replica))?)))
}

/// The row counts of the best informed replica.
fn counts<'a>(group: &GroupPlacement, statuses: &Statuses<'a>) -> &'a [TableCount] {
    let rank = |status: &&ReplicaStatus| {
        let is_counted = status.tables.iter().all(|count| !count.uncounted);
        (!status.tables.is_empty(), is_counted, status.role() == ReplicaRole::Leader, status.applied)
    };
    running(group, statuses).map(|(_, status)| status).max_by_key(rank).map_or(&[], |status| &status.tables)
}

/// `to_node` is 0 for a split.
fn progress(statuses: &Statuses<'_>, group: u64, to_node: u64) -> Option<Value> {
    let mut copies = statuses.values().flat_map(|status| &status.copies);
    let copy = copies.find(|copy| copy.group == group && copy.to_node == to_node)?;
    Some(json!({ "phase": copy.phase, "bytes_left": copy.bytes_left }))
}

fn namespace(usage: NamespaceUsage) -> Value {
    let quota = usage.quota.unwrap_or_default();
    json!({
        "name": usage.name,
        "bytes": usage.bytes,
        "tables": usage.tables,
        "jobs": usage.jobs,
        "quota": { "bytes": quota.bytes, "tables": quota.tables, "jobs": quota.jobs },
    })
}

fn job(job: &JobDescription) -> Value {
    let definition = job.definition.clone().unwrap_or_default();
    let last = job.scheduled.clone().unwrap_or_default();
    let checkpoint = definition.checkpoints.filter(|schedule| !schedule.url.is_empty()).map(|schedule| {
        let is_made = !last.name.is_empty();
        json!({
            "every_ms": schedule.every_ms,
            "every_steps": schedule.every_steps,
            "name": text(&last.name),
            "step": last.step,
            "age_ms": is_made.then_some(last.age_ms),
            "failure": text(&last.failure).filter(|_| !is_made || last.failure_age_ms < last.age_ms),
        })
    });
    let ready_lags = job.ready_lags();
    let worker = |worker: &WorkerDescription| {
        json!({
            "rank": worker.rank,
            "state": word(worker.state().as_str_name(), "WORKER_STATE_"),
            "clock": worker.clock,
            "name": worker.name,
            "waits_for": worker.waits_for,
            "delay": worker.delay().word(),
            "busy_ms": (worker.busy_us > 0).then_some(worker.busy_us as f64 / 1e3),
            "ready_lag": ready_lags.get(worker.rank as usize),
        })
    };
    let mode = match definition.staleness {
        _ if definition.asynchronous => "ASP",
        0 => "BSP",
        _ => "SSP",
    };
    json!({
        "name": display_name(&definition.name),
        "internal": bookkeeping::has(&definition.name),
        "position": job.position.map(PositionView::from),
        "run": job.history.as_ref().map(HistoryView::of),
        "launch": job.launch.as_ref().map(LaunchView::of),
        "mode": mode,
        "staleness": definition.staleness,
        "state": evershard_proto::job_state::JobState::of(job).word(),
        "aborted": text(&job.aborted),
        "workers": list(&job.workers, worker),
        "checkpoint": checkpoint,
        "stream_lag": job.stream_lag(),
        "ready_lag": job.ready_lag(),
    })
}

fn list<T>(items: impl IntoIterator<Item = T>, describe: impl FnMut(T) -> Value) -> Value {
    items.into_iter().map(describe).collect()
}

fn text(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

fn word(variant: &str, prefix: &str) -> String {
    variant.trim_start_matches(prefix).replace('_', " ").to_lowercase()
}

fn node_or_null(node: u64) -> Option<u64> {
    Some(node).filter(|node| *node != 0)
}

fn shard_of(group: &GroupPlacement) -> Option<u32> {
    (group.group != META_GROUP).then_some(group.shard)
}
