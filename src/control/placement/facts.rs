//! What the planners know beyond the meta state.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use evershard_meta::state::group_name;
use evershard_proto::v1::{GroupPlacement, MetaState};

/// A store can take twice the size of its rows.
pub(super) const SPACE_FACTOR: u64 = 2;

/// Whether a node answers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Health {
    Up,
    #[default]
    Down,
    /// Down for `replace_after_seconds`.
    Lost,
}

#[derive(Debug, Clone, Default)]
pub(super) struct NodeFacts {
    pub(super) health: Health,
    pub(super) zone: String,
    /// Free bytes above the low-water mark; `None` if the node takes no replicas.
    pub(super) room: Option<u64>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Facts {
    pub(super) nodes: BTreeMap<u64, NodeFacts>,
    /// The size of each group's rows.
    pub(super) bytes: HashMap<u64, u64>,
    /// Replicas that an unsafe recovery took out of their groups. They are still placed.
    pub(super) given_up: BTreeSet<u64>,
    pub(super) now_unix_ms: u64,
}

impl Facts {
    pub(super) fn health(&self, node: u64) -> Health {
        self.nodes.get(&node).map(|facts| facts.health).unwrap_or_default()
    }

    pub(super) fn bytes_of(&self, group: u64) -> u64 {
        self.bytes.get(&group).copied().unwrap_or(0)
    }

    /// Says why a shard cannot be split now. Its nodes need room for a second copy.
    pub(super) fn check_split(&self, group: &GroupPlacement) -> Result<(), String> {
        let space = self.bytes_of(group.group).saturating_mul(SPACE_FACTOR);
        let live =
            group.replicas.iter().map(|placed| placed.node).filter(|node| self.health(*node) == Health::Up);
        let has_room =
            |node: &u64| self.nodes.get(node).and_then(|facts| facts.room).is_some_and(|room| room >= space);
        if 2 * live.clone().count() <= group.replicas.len() {
            return Err(format!("{} has no live majority", group_name(group)));
        }
        let full = live.into_iter().find(|node| !has_room(node));
        full.map_or(Ok(()), |node| Err(format!("the split needs {space} bytes on the disk of node {node}")))
    }

    /// The node on which an operator recently placed each group's replica or leader.
    pub(super) fn pins(&self, state: &MetaState) -> HashMap<u64, u64> {
        let current = state.pins.iter().filter(|pin| pin.until_unix_ms > self.now_unix_ms);
        current.map(|pin| (pin.group, pin.node)).collect()
    }
}
