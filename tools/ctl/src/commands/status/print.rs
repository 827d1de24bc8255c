//! The status as people read it.

use comfy_table::Table;
use evershard_health::{NodeProblem, Verdict, display_name};

use super::view::{ClusterId, ClusterView, NodeView, ReplicaView};
use crate::colour::Tone;
use crate::commands::{health, job};
use crate::duration::duration;
use crate::output::{table, toned};

const REPLICAS: &str = "replicas (node role applied/last)";

fn tone_of_shard(title: &str, text: &str) -> Tone {
    match title {
        "leader" if text.parse::<u64>().is_err() => Tone::Bad,
        REPLICAS => Tone::of_replicas(text),
        _ => Tone::Plain,
    }
}

/// More precise than the JSON's `state`, whose values are fixed.
fn state_of(node: &NodeView) -> &str {
    match node.problem {
        Some(NodeProblem::Expired) => "expired",
        Some(NodeProblem::Refused) => "denied",
        Some(NodeProblem::BadLink) => "bad link",
        _ if node.state == "starting" => "not ready",
        _ => &node.state,
    }
}

impl ClusterView {
    fn verdict(&self) -> String {
        let (word, tone) = health::print::word(self.health.status);
        if self.health.status == Verdict::Healthy {
            tone.paint(word)
        } else {
            tone.paint(&word.to_uppercase())
        }
    }

    /// The verdict and its first cause, on one line.
    pub(crate) fn health(&self) -> String {
        self.verdict() + &self.health.reasons.first().map(|cause| format!(": {cause}")).unwrap_or_default()
    }

    /// Everything, in one look.
    pub(crate) fn to_text(&self, digest: bool) -> String {
        let health = self.verdict() + &health::print::findings(&self.health);
        let ClusterId { id, version, meta_leader, .. } = &self.cluster;
        let mut text = format!("cluster {id}  version {version}  {health}\n");
        if let Some(node) = meta_leader {
            text += &format!("node {node} leads the meta group: it makes checkpoints and looks after jobs\n");
        }
        text.push('\n');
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
                    state_of(node).to_owned(),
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
            let note = if shard.available || shard.leader.is_none() { "" } else { " (no majority)" };
            (
                shard,
                [shard.id.to_string(), number(shard.leader) + note, number(shard.term), replicas.join("  ")],
            )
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
            ["table", "kind", "dim", "shape", "rows", "memory (all replicas)"],
            self.tables.iter().map(|view| {
                [
                    display_name(&view.name),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_times_are_short() {
        assert_eq!(
            [bytes(0), bytes(1023), bytes(1536), bytes(u64::MAX)],
            ["0 B", "1023 B", "1.5 KiB", "16.0 EiB"]
        );
    }
}
