//! What `status --output json` prints. Its fields are relied on by scripts: add freely, never rename.

use std::collections::BTreeMap;

use evershard_health::{Health, META_GROUP, NodeProblem, Report, Survey, claimed_leader};
use evershard_proto::role::ReplicaRole;
use evershard_proto::tensor::TensorLayout;
use evershard_proto::v1::{
    NodeStatus, ReplicaStatus, ShardDescription, TableDefinition, TableKind, TensorDtype,
};
use serde::Serialize;

use crate::cli::Global;
use crate::commands::job::JobView;
use crate::error::CtlError;

/// The whole cluster.
#[derive(Debug, Serialize)]
pub(crate) struct ClusterView {
    pub(crate) cluster: ClusterId,
    pub(crate) health: Health,
    pub(crate) nodes: Vec<NodeView>,
    pub(crate) shards: Vec<ShardView>,
    pub(crate) tables: Vec<TableView>,
    /// Jobs come with the job service.
    pub(crate) jobs: Vec<JobView>,
}

/// Which cluster, and of which software.
#[derive(Debug, Serialize)]
pub(crate) struct ClusterId {
    pub(crate) id: String,
    /// Of the software on the node that answered.
    pub(crate) version: String,
    pub(crate) routing_version: u64,
    /// What the cluster may use of its nodes' builds.
    pub(crate) cluster_version: u32,
    pub(crate) meta_leader: Option<u64>,
}

/// One server process.
#[derive(Debug, Serialize)]
pub(crate) struct NodeView {
    pub(crate) id: u64,
    pub(crate) address: String,
    /// "up", "starting" (not ready, for any reason), "draining" or "down".
    pub(crate) state: String,
    pub(crate) problem: Option<NodeProblem>,
    pub(crate) version: Option<String>,
    pub(crate) uptime_ms: Option<u64>,
    /// Where its metrics and health are, as the node itself has it.
    pub(crate) http: Option<String>,
    pub(crate) leads: usize,
    pub(crate) replicas: usize,
    pub(crate) disk: Option<DiskView>,
    /// Null for a node that is down or has no `--zone`.
    pub(crate) zone: Option<String>,
}

/// A node's disk.
#[derive(Debug, Serialize)]
pub(crate) struct DiskView {
    pub(crate) path: String,
    pub(crate) free_bytes: u64,
    pub(crate) free_inodes: u64,
    pub(crate) low_water_bytes: u64,
    /// Less is free: the node takes no pushes, and leads nothing that another could lead.
    pub(crate) low: bool,
    /// It hangs: the node leads nothing.
    pub(crate) stalled: bool,
    /// What is wrong, for people.
    pub(crate) note: Option<String>,
}

impl DiskView {
    fn of(status: &NodeStatus) -> Option<Self> {
        let disk = status.disk.as_ref()?;
        Some(DiskView {
            path: disk.path.clone(),
            free_bytes: disk.free_bytes,
            free_inodes: disk.free_inodes,
            low_water_bytes: disk.low_water_bytes,
            low: disk.low,
            stalled: disk.stalled,
            note: Some(disk.note.clone()).filter(|note| !note.is_empty()),
        })
    }
}

/// One shard.
#[derive(Debug, Serialize)]
pub(crate) struct ShardView {
    pub(crate) id: u32,
    pub(crate) group: u64,
    /// Both inclusive.
    pub(crate) range_start: u64,
    pub(crate) range_end: u64,
    pub(crate) leader: Option<u64>,
    /// Whether a live majority follows the leader.
    pub(crate) available: bool,
    pub(crate) term: Option<u64>,
    pub(crate) replicas: Vec<ReplicaView>,
}

/// One copy of a shard. What an unreachable node would have told is null.
#[derive(Debug, Serialize)]
pub(crate) struct ReplicaView {
    pub(crate) node: u64,
    pub(crate) replica: u64,
    /// "leader", "follower", "learner", "candidate", "starting", "quarantined", "stopped", "missing" or "unreachable".
    pub(crate) role: String,
    pub(crate) last_index: Option<u64>,
    pub(crate) committed: Option<u64>,
    pub(crate) applied: Option<u64>,
    pub(crate) flushed: Option<u64>,
    pub(crate) purged: Option<u64>,
    pub(crate) digest: Option<String>,
    pub(crate) digest_index: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) quarantine_reason: Option<String>,
}

impl ReplicaView {
    pub(crate) fn role(&self) -> ReplicaRole {
        ReplicaRole::of(&self.role)
    }
}

/// One table.
#[derive(Debug, Serialize)]
pub(crate) struct TableView {
    pub(crate) name: String,
    pub(crate) number: u32,
    /// "sparse" or "dense".
    pub(crate) kind: String,
    pub(crate) dim: u32,
    /// Of a dense tensor.
    #[serde(flatten)]
    pub(crate) tensor: Option<TensorView>,
    /// As the leaders count them.
    pub(crate) rows: u64,
    /// False while replicas that were started lately count their rows: there are at least `rows`.
    pub(crate) counted: bool,
    /// Over all replicas that answered.
    pub(crate) memory_bytes: u64,
    /// Of it, places of rows that left, for the next ones that come.
    pub(crate) free_bytes: u64,
    /// An estimate, over all replicas that answered.
    pub(crate) disk_bytes: u64,
    /// Rows in memory, over all replicas.
    pub(crate) resident: u64,
    /// What a row in memory takes beside its floats.
    pub(crate) overhead_bytes_per_row: f64,
}

/// What a dense tensor is beside a table of blocks.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct TensorView {
    pub(crate) shape: Vec<u64>,
    /// "f32", "f16" or "bf16": what its users have it in.
    pub(crate) dtype: &'static str,
    /// Each of `dim` elements; `rows` counts those that were ever changed.
    pub(crate) blocks: u64,
}

impl TensorView {
    /// `None` of a sparse table.
    pub(crate) fn of(definition: &TableDefinition) -> Option<Self> {
        let tensor = definition.tensor.as_ref()?;
        let dtype = match tensor.dtype() {
            TensorDtype::F32 => "f32",
            TensorDtype::F16 => "f16",
            TensorDtype::Bf16 => "bf16",
        };
        let blocks = TensorLayout::new(&tensor.shape).map_or(0, |layout| layout.blocks());
        Some(TensorView { shape: tensor.shape.clone(), dtype, blocks })
    }
}

impl ClusterView {
    /// Asks the cluster, and says on stderr what could not be had.
    pub(crate) async fn gather(global: &Global, with_digest: bool) -> Result<Self, CtlError> {
        let (view, problem) = Self::look(global, with_digest).await?;
        if let Some(problem) = problem {
            eprintln!("the jobs are not shown: {problem}");
        }
        Ok(view)
    }

    /// Asks the cluster; with it, why the jobs are not there, if so.
    pub(crate) async fn look(global: &Global, with_digest: bool) -> Result<(Self, Option<String>), CtlError> {
        super::gather::gather(global, with_digest).await
    }

    /// Puts the routing table and the nodes' answers together.
    pub(crate) fn merge(Survey { routing, answers, .. }: &Survey, report: Report) -> Self {
        let leader = |group| report.groups[&group].leader;
        let shards: Vec<ShardView> = routing
            .shards
            .iter()
            .map(|shard| ShardView::merge(shard, answers, leader(shard.group).is_some()))
            .collect();
        let nodes = routing
            .nodes
            .iter()
            .map(|node| {
                let status = answers.get(&node.id);
                let state = match status {
                    None => "down",
                    Some(_) if node.state == "draining" => "draining",
                    Some(status) if status.ready => "up",
                    Some(_) => "starting",
                };
                NodeView {
                    id: node.id,
                    address: node.address.clone(),
                    state: state.to_owned(),
                    problem: report.nodes.get(&node.id).copied(),
                    version: status.map(|status| status.software_version.clone()),
                    uptime_ms: status.map(|status| status.uptime_ms),
                    http: status.map(|status| status.http.clone()).filter(|http| !http.is_empty()),
                    leads: shards.iter().filter(|shard| shard.leader == Some(node.id)).count(),
                    replicas: shards
                        .iter()
                        .flat_map(|shard| &shard.replicas)
                        .filter(|r| r.node == node.id)
                        .count(),
                    disk: status.and_then(DiskView::of),
                    zone: status.map(|status| status.zone.clone()).filter(|zone| !zone.is_empty()),
                }
            })
            .collect();
        let tables = routing.tables.iter().map(|table| TableView::merge(table, &shards, answers)).collect();
        let cluster = ClusterId {
            id: routing.cluster_id.clone(),
            version: routing.software_version.clone(),
            routing_version: routing.version,
            cluster_version: routing.cluster_version,
            meta_leader: leader(META_GROUP),
        };
        ClusterView { cluster, health: report.health, nodes, shards, tables, jobs: Vec::new() }
    }
}

/// A node's own account of a replica. By its id: a lost one stands beside its successor, in the same group.
fn account(answers: &BTreeMap<u64, NodeStatus>, node: u64, replica: u64) -> Option<&ReplicaStatus> {
    answers.get(&node)?.replicas.iter().find(|found| found.replica == replica)
}

impl ShardView {
    fn merge(shard: &ShardDescription, answers: &BTreeMap<u64, NodeStatus>, available: bool) -> Self {
        let mut replicas: Vec<ReplicaView> = shard
            .replicas
            .iter()
            .map(|placed| ReplicaView::merge(placed.node, placed.replica, answers))
            .collect();
        replicas.sort_by_key(|replica| (replica.node, replica.replica));
        let seen = shard.replicas.iter().filter_map(|p| Some((p.node, account(answers, p.node, p.replica)?)));
        let believer = claimed_leader(seen.clone());
        let highest = seen.map(|(_, status)| status.term).max();
        ShardView {
            id: shard.shard,
            group: shard.group,
            range_start: shard.range_start,
            range_end: shard.range_end,
            leader: believer.map(|(node, _)| node),
            available,
            term: believer.map(|(_, status)| status.term).or(highest),
            replicas,
        }
    }
}

impl ReplicaView {
    fn merge(node: u64, replica: u64, answers: &BTreeMap<u64, NodeStatus>) -> Self {
        let status = account(answers, node, replica);
        let role = match (status, answers.contains_key(&node)) {
            (Some(status), _) => status.role.clone(),
            (None, true) => "missing".to_owned(),
            (None, false) => "unreachable".to_owned(),
        };
        let digest = status.map(|status| status.digest.clone()).filter(|digest| !digest.is_empty());
        ReplicaView {
            node,
            replica,
            role,
            last_index: status.map(|status| status.last_index),
            committed: status.map(|status| status.committed),
            applied: status.map(|status| status.applied),
            flushed: status.map(|status| status.flushed),
            purged: status.map(|status| status.purged),
            digest_index: digest.as_ref().and(status).map(|status| status.digest_index),
            digest,
            quarantine_reason: status
                .map(|s| s.quarantine_reason.clone())
                .filter(|reason| !reason.is_empty()),
        }
    }
}

impl TableView {
    fn merge(
        table: &evershard_proto::v1::TableDescription,
        shards: &[ShardView],
        answers: &BTreeMap<u64, NodeStatus>,
    ) -> Self {
        let count = |of: &ReplicaView| {
            let status = account(answers, of.node, of.replica)?;
            status.tables.iter().find(|count| count.table == table.number)
        };
        let (mut rows, mut counted, mut resident) = (0, true, 0);
        let (mut memory_bytes, mut free_bytes, mut overhead_bytes, mut disk_bytes) = (0, 0, 0, 0);
        for shard in shards {
            let counts = shard.replicas.iter().filter_map(count);
            for count in counts.clone() {
                memory_bytes += count.memory_bytes;
                disk_bytes += count.disk_bytes;
                resident += count.resident;
                free_bytes += count.free_bytes;
                overhead_bytes += count.overhead_bytes;
            }
            // The leader's count; while it has none, another's; else whoever has most is nearest to the truth.
            let leads = |of: &&ReplicaView| of.role() == ReplicaRole::Leader && Some(of.node) == shard.leader;
            let led = shard.replicas.iter().find(leads).and_then(count);
            match led.into_iter().chain(counts.clone()).find(|count| !count.uncounted) {
                Some(count) => rows += count.rows,
                None => {
                    counted &= counts.clone().next().is_none();
                    rows += counts.map(|count| count.rows).max().unwrap_or(0);
                }
            }
        }
        let definition = table.definition.clone().unwrap_or_default();
        let tensor = TensorView::of(&definition);
        let kind = match definition.kind() {
            TableKind::Sparse => "sparse",
            TableKind::Dense => "dense",
        };
        TableView {
            name: definition.name,
            number: table.number,
            kind: kind.to_owned(),
            dim: definition.dim,
            tensor,
            rows,
            counted,
            memory_bytes,
            free_bytes,
            disk_bytes,
            resident,
            overhead_bytes_per_row: if resident == 0 { 0.0 } else { overhead_bytes as f64 / resident as f64 },
        }
    }
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::{NodeDescription, ReplicaDescription, Routing};

    use super::*;

    fn merge(routing: &Routing, answers: BTreeMap<u64, NodeStatus>) -> ClusterView {
        let meta = evershard_health::MetaEvidence::Confirmed(true);
        let survey = Survey { answers, meta, ..Survey::new(routing.clone(), std::time::UNIX_EPOCH) };
        ClusterView::merge(&survey, evershard_health::judge(&survey))
    }

    #[test]
    fn the_meta_leader_is_taken_from_the_nodes_that_answer() {
        let answer = |&(node, role, term): &(u64, &str, u64)| {
            let meta = ReplicaStatus { group: META_GROUP, role: role.into(), term, ..Default::default() };
            (node, NodeStatus { node, replicas: vec![meta], ..Default::default() })
        };
        let routing = Routing { meta_leader_node: 1, ..Default::default() };
        let leader = |answers: &[(u64, &str, u64)]| {
            merge(&routing, answers.iter().map(answer).collect()).cluster.meta_leader
        };
        assert_eq!(leader(&[(2, "follower", 1)]), None);
        assert_eq!(leader(&[(2, "leader", 3), (3, "leader", 2)]), Some(2));
    }

    #[test]
    fn nodes_show_their_zone_and_whether_they_drain() {
        let nodes = [1, 2].map(|id| NodeDescription { id, state: "draining".into(), ..Default::default() });
        let routing = Routing { nodes: nodes.to_vec(), ..Default::default() };
        let answers = BTreeMap::from([(1, NodeStatus { zone: "a".into(), ..Default::default() })]);
        let view = merge(&routing, answers);
        let shown: Vec<_> = view.nodes.iter().map(|node| (&*node.state, node.zone.as_deref())).collect();
        assert_eq!(shown, [("draining", Some("a")), ("down", None)]);
    }

    #[test]
    fn a_lost_replica_and_its_successor_speak_for_themselves() {
        let held = |replica, role: &str| ReplicaStatus {
            group: 1,
            replica,
            role: role.into(),
            term: replica,
            ..Default::default()
        };
        let replicas = vec![held(12, "quarantined"), held(17, "leader")];
        let answers = BTreeMap::from([(2, NodeStatus { node: 2, replicas, ..Default::default() })]);
        let placed = [(1, 11), (2, 12), (2, 17), (2, 18)];
        let replicas = placed.map(|(node, replica)| ReplicaDescription { replica, node }).to_vec();
        let shard = ShardDescription { group: 1, replicas, ..Default::default() };
        let view = ShardView::merge(&shard, &answers, true);
        let roles: Vec<&str> = view.replicas.iter().map(|replica| replica.role.as_str()).collect();
        assert_eq!(roles, ["unreachable", "quarantined", "leader", "missing"]);
        assert_eq!((view.leader, view.term), (Some(2), Some(17)));
    }
}
