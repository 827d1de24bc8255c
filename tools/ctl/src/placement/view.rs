//! The output of the placement commands. Scripts rely on the JSON fields: add freely, never rename.

use evershard_proto::v1::{CopyProgress, MoveReason, Placement, ReplicaMove, ShardSplit};
use serde::Serialize;

use crate::commands::status::{META_GROUP, bytes};
use crate::output::table;

#[derive(Debug, Serialize)]
pub(super) struct Outcome<'a> {
    pub(super) operation: &'a str,
    /// "done", "started", "cancelled" or "dry-run".
    pub(super) state: &'a str,
    #[serde(flatten)]
    pub(super) placement: PlacementView,
}

#[derive(Debug, Serialize)]
pub(super) struct PlacementView {
    replicas: u32,
    balance_paused: bool,
    draining: Vec<DrainView>,
    running: Vec<MoveView>,
    planned: Vec<MoveView>,
    splits: Vec<SplitView>,
    obstacles: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    copies: Vec<CopyView>,
}

#[derive(Debug, Serialize)]
struct CopyView {
    group: u64,
    /// Null for a split.
    to: Option<u64>,
    phase: String,
    bytes_left: u64,
}

#[derive(Debug, Serialize)]
struct SplitView {
    shard: u32,
    new_shard: u32,
    bytes: u64,
}

#[derive(Debug, Serialize)]
struct DrainView {
    node: u64,
    remove: bool,
}

#[derive(Debug, Serialize)]
struct MoveView {
    group: u64,
    /// Null for the meta group.
    shard: Option<u32>,
    /// Null when a replica is added.
    from: Option<u64>,
    /// Null when a replica is dropped.
    to: Option<u64>,
    bytes: u64,
    reason: &'static str,
}

impl MoveView {
    fn of(step: &ReplicaMove) -> Self {
        MoveView {
            group: step.group,
            shard: (step.group != META_GROUP).then_some(step.shard),
            from: (step.from_node != 0).then_some(step.from_node),
            to: (step.to_node != 0).then_some(step.to_node),
            bytes: step.bytes,
            reason: match step.reason() {
                MoveReason::Manual => "manual",
                MoveReason::Repair => "repair",
                MoveReason::Drain => "drain",
                MoveReason::ReplicaCount => "replica-count",
                MoveReason::Zones => "zones",
                MoveReason::Balance => "balance",
            },
        }
    }

    fn row(&self, state: &str) -> [String; 6] {
        let node = |node: Option<u64>| node.map_or_else(|| "-".to_owned(), |node| node.to_string());
        let shard = self.shard.map_or_else(|| "meta".to_owned(), |shard| shard.to_string());
        [state.to_owned(), shard, node(self.from), node(self.to), bytes(self.bytes), self.reason.to_owned()]
    }
}

impl PlacementView {
    pub(super) fn of(placement: &Placement) -> Self {
        let split = |&ShardSplit { shard, new_shard, bytes, .. }| SplitView { shard, new_shard, bytes };
        let copy = |CopyProgress { group, to_node, phase, bytes_left }| CopyView {
            group,
            to: (to_node != 0).then_some(to_node),
            phase,
            bytes_left,
        };
        let draining = placement.draining.iter();
        PlacementView {
            replicas: placement.replicas,
            balance_paused: placement.balance_paused,
            draining: draining.map(|exit| DrainView { node: exit.node, remove: exit.remove }).collect(),
            running: placement.running.iter().map(MoveView::of).collect(),
            planned: placement.planned.iter().map(MoveView::of).collect(),
            splits: placement.splits.iter().map(split).collect(),
            obstacles: placement.obstacles.clone(),
            copies: placement.copies.iter().cloned().map(copy).collect(),
        }
    }

    pub(super) fn to_text(&self) -> String {
        let running = self.running.iter().map(|step| step.row("running"));
        let rows: Vec<_> = running.chain(self.planned.iter().map(|step| step.row("planned"))).collect();
        let mut lines = vec![if rows.is_empty() {
            "no moves are running or planned".to_owned()
        } else {
            table(["state", "shard", "from", "to", "size", "reason"], rows).trim_fmt()
        }];
        lines.extend(self.splits.iter().map(|split| format!("shard {} is being split", split.shard)));
        if self.balance_paused {
            lines.push("balancing is paused: `evershardctl cluster rebalance` resumes it".to_owned());
        }
        lines.extend(self.obstacles.iter().map(|obstacle| format!("obstacle: {obstacle}")));
        lines.join("\n")
    }
}
