//! The status as people read it.

use comfy_table::Table;

use super::view::{ClusterId, ClusterView, ReplicaView};
use crate::colour::Tone;
use crate::commands::job;
use crate::output::{table, toned};

const REPLICAS: &str = "replicas (node role applied/last)";

fn tone_of_shard(title: &str, text: &str) -> Tone {
    match title {
        "leader" if text == "-" => Tone::Bad,
        REPLICAS => Tone::of_replicas(text),
        _ => Tone::Plain,
    }
}

impl ClusterView {
    /// In a word or a few; in its colour.
    pub(crate) fn health(&self) -> String {
        let leaderless = self.shards.iter().filter(|shard| shard.leader.is_none()).count();
        if leaderless > 0 {
            return Tone::Bad.paint(&format!("UNAVAILABLE: {leaderless} shards without a leader"));
        }
        if self.cluster.meta_leader.is_none() {
            return Tone::Bad.paint("UNAVAILABLE: the meta group has no leader");
        }
        let mut problems = Vec::new();
        for (state, words) in [("down", "down"), ("starting", "not ready")] {
            let nodes = self.nodes.iter().filter(|node| node.state == state);
            let nodes: Vec<String> = nodes.map(|node| node.id.to_string()).collect();
            if !nodes.is_empty() {
                problems.push(format!("{words}: node {}", nodes.join(", node ")));
            }
        }
        // Of nodes that are down that was said.
        let is_missed = |replica: &ReplicaView| {
            matches!(&*replica.role, "quarantined" | "stopped" | "missing" | "learner")
        };
        let short = self.shards.iter().filter(|shard| shard.replicas.iter().any(is_missed)).count();
        if short > 0 {
            problems.push(format!("{short} shards have a replica that does not follow"));
        }
        if problems.is_empty() {
            Tone::Good.paint("healthy")
        } else {
            Tone::Warning.paint(&format!("DEGRADED: {}", problems.join("; ")))
        }
    }

    /// Everything, in one look.
    pub(crate) fn to_text(&self, digest: bool) -> String {
        let health = self.health();
        let ClusterId { id, version, meta_leader, .. } = &self.cluster;
        let leader = meta_leader.map_or_else(|| "nobody".to_owned(), |node| format!("node {node}"));
        let mut text = format!("cluster {id}  version {version}  {health}\n");
        text.push_str(&format!(
            "{leader} leads the meta group: it makes checkpoints and looks after jobs\n\n"
        ));
        for part in [self.nodes_table(), self.shards_table(false), self.tables_table()] {
            text.push_str(&part.trim_fmt());
            text.push_str("\n\n");
        }
        if !self.jobs.is_empty() {
            text.push_str(&self.jobs_table().trim_fmt());
            text.push_str("\n\n");
        }
        for note in self.nodes.iter().filter_map(|node| node.disk.as_ref()?.note.as_ref()) {
            text.push_str(&format!("disk: {}\n", Tone::Bad.paint(note)));
        }
        if digest {
            text.push_str(&self.digests_table().trim_fmt());
        }
        text.trim_end().to_owned()
    }

    pub(crate) fn jobs_table(&self) -> Table {
        job::list::jobs_table(&self.jobs)
    }

    pub(crate) fn nodes_table(&self) -> Table {
        toned(
            ["node", "address", "state", "leads", "replicas", "disk free", "version", "uptime", "zone"],
            self.nodes.iter().map(|node| {
                [
                    node.id.to_string(),
                    node.address.clone(),
                    node.state.clone(),
                    node.leads.to_string(),
                    node.replicas.to_string(),
                    node.disk.as_ref().map_or_else(|| "-".to_owned(), |disk| bytes(disk.free_bytes)),
                    node.version.clone().unwrap_or_else(|| "-".to_owned()),
                    node.uptime_ms.map_or_else(|| "-".to_owned(), duration),
                    node.zone.clone().unwrap_or_else(|| "-".to_owned()),
                ]
            }),
            |title, text| if title == "state" { Tone::of_state(text) } else { Tone::Plain },
        )
    }

    pub(crate) fn shards_table(&self, ranges: bool) -> Table {
        let rows = self.shards.iter().map(|shard| {
            let replicas: Vec<String> = shard.replicas.iter().map(replica).collect();
            let number = |value: Option<u64>| value.map_or_else(|| "-".to_owned(), |value| value.to_string());
            (shard, [shard.id.to_string(), number(shard.leader), number(shard.term), replicas.join("  ")])
        });
        if ranges {
            return toned(
                ["shard", "leader", "term", "range", REPLICAS],
                rows.map(|(shard, [id, leader, term, replicas])| {
                    [
                        id,
                        leader,
                        term,
                        format!("{:016x}-{:016x}", shard.range_start, shard.range_end),
                        replicas,
                    ]
                }),
                tone_of_shard,
            );
        }
        toned(["shard", "leader", "term", REPLICAS], rows.map(|(_, cells)| cells), tone_of_shard)
    }

    pub(crate) fn tables_table(&self) -> Table {
        table(
            ["table", "kind", "dim", "shape", "rows", "memory"],
            self.tables.iter().map(|view| {
                [
                    view.name.clone(),
                    view.kind.clone(),
                    view.dim.to_string(),
                    view.tensor.as_ref().map_or_else(
                        || "-".to_owned(),
                        |tensor| format!("{} {:?} ({} blocks)", tensor.dtype, tensor.shape, tensor.blocks),
                    ),
                    if view.counted { view.rows.to_string() } else { format!("{}+", view.rows) },
                    bytes(view.memory_bytes),
                ]
            }),
        )
    }

    fn digests_table(&self) -> Table {
        let rows = self
            .shards
            .iter()
            .flat_map(|shard| shard.replicas.iter().map(move |replica| (shard.id, replica)));
        table(
            ["shard", "node", "digest", "at index"],
            rows.map(|(shard, replica)| {
                [
                    shard.to_string(),
                    replica.node.to_string(),
                    replica.digest.clone().unwrap_or_else(|| "-".to_owned()),
                    replica.digest_index.map_or_else(|| "-".to_owned(), |index| index.to_string()),
                ]
            }),
        )
    }
}

/// `2 follower 118/120`.
fn replica(view: &ReplicaView) -> String {
    match (view.applied, view.last_index, &view.quarantine_reason) {
        (_, _, Some(reason)) => format!("{} {}: {reason}", view.node, view.role),
        (Some(applied), Some(last), None) => format!("{} {} {applied}/{last}", view.node, view.role),
        _ => format!("{} {}", view.node, view.role),
    }
}

/// Bytes with a binary unit.
pub(crate) fn bytes(count: u64) -> String {
    bytesize::ByteSize(count).to_string()
}

/// Milliseconds as the two largest units.
fn duration(ms: u64) -> String {
    let seconds = ms / 1000;
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m{}s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{}h{}m", seconds / 3600, seconds % 3600 / 60),
        _ => format!("{}d{}h", seconds / 86_400, seconds % 86_400 / 3600),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use evershard_proto::v1::{
        NodeDescription, NodeStatus, ReplicaDescription, ReplicaStatus, Routing, ShardDescription,
    };

    use super::*;

    #[test]
    fn what_is_not_whole_is_not_called_healthy() {
        let health = |meta_leader: u64, ready, roles: [&str; 2]| {
            let replica = |(node, role): (u64, &str)| ReplicaStatus {
                group: 1,
                replica: node,
                role: role.into(),
                ..Default::default()
            };
            let answer = |known: (u64, &str)| {
                let role = if known.0 == meta_leader { "leader" } else { "follower" };
                let meta = ReplicaStatus { role: role.into(), ..Default::default() };
                let replicas = vec![replica(known), meta];
                (known.0, NodeStatus { node: known.0, ready, replicas, ..Default::default() })
            };
            let nodes = [1, 2].map(|id| NodeDescription { id, ..Default::default() }).to_vec();
            let replicas = [1, 2].map(|node| ReplicaDescription { replica: node, node }).to_vec();
            let shards = vec![ShardDescription { group: 1, replicas, ..Default::default() }];
            let routing = Routing { nodes, shards, ..Default::default() };
            let answers = BTreeMap::from([(1, roles[0]), (2, roles[1])].map(answer));
            ClusterView::merge(&routing, &answers).health()
        };
        assert_eq!(health(1, true, ["leader", "follower"]), "healthy");
        assert_eq!(health(1, false, ["leader", "follower"]), "DEGRADED: not ready: node 1, node 2");
        for role in ["quarantined", "stopped", "learner"] {
            let shown = health(1, true, ["leader", role]);
            assert_eq!(shown, "DEGRADED: 1 shards have a replica that does not follow");
        }
        assert_eq!(health(0, true, ["leader", "follower"]), "UNAVAILABLE: the meta group has no leader");
        assert_eq!(health(1, true, ["follower", "follower"]), "UNAVAILABLE: 1 shards without a leader");
    }

    #[test]
    fn sizes_and_times_are_short() {
        assert_eq!(
            [bytes(0), bytes(1023), bytes(1536), bytes(u64::MAX)],
            ["0 B", "1023 B", "1.5 KiB", "16.0 EiB"]
        );
        assert_eq!([duration(999), duration(61_000), duration(3_660_000)], ["0s", "1m1s", "1h1m"]);
        assert_eq!(duration(90_000_000), "1d1h");
    }
}
