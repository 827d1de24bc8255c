//! Where a checkpoint stands in the history of its cluster, so that a later one can tell what changed after it is pruned.

use std::collections::BTreeMap;

use evershard_proto::v1::HistoryPoint;
use serde::{Deserialize, Serialize};

use crate::manifest::{Content, ShardEntry};

/// The cuts of a checkpoint. By default, of none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    cluster: String,
    recovery_epoch: u64,
    /// By group.
    cuts: BTreeMap<u64, u64>,
    /// The history and the count of each of those cuts. Empty if the checkpoint has not recorded them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    points: Vec<(u64, u64)>,
}

impl Position {
    /// Of this checkpoint.
    #[must_use]
    pub fn of(content: &Content) -> Self {
        let shards: BTreeMap<_, _> = content.shards.iter().map(|shard| (shard.group, shard)).collect();
        let points = shards.values().map(|shard| shard.ancestry().latest().map(|it| (it.history, it.count)));
        Position {
            points: points.collect::<Option<_>>().unwrap_or_default(),
            cluster: content.cluster.clone(),
            recovery_epoch: content.recovery_epoch,
            cuts: content.shards.iter().map(|shard| (shard.group, shard.cut)).collect(),
        }
    }

    /// Whether the deltas of a checkpoint reach back to here on every shard.
    #[must_use]
    pub fn leads_to(&self, content: &Content) -> bool {
        content.shards.iter().all(|shard| self.within(content, shard).is_some())
    }

    /// Its group and cut in a shard's chain, if that is between the base and the last link.
    pub(super) fn within(&self, content: &Content, shard: &ShardEntry) -> Option<(u64, u64)> {
        let own = |(group, _)| self.cuts.get(&group).map(|cut| (group, *cut));
        let place = shard.links.iter().rev().find_map(|link| own(shard.place_of(link)))?;
        let is_same_log = (&self.cluster, self.recovery_epoch) == (&content.cluster, content.recovery_epoch);
        let chain = shard.place_of(shard.links.first()?)..=(shard.group, shard.cut);
        let point = self.points.get(self.cuts.range(..place.0).count());
        let descends =
            point.is_none_or(|&(history, count)| shard.ancestry().contains(HistoryPoint { history, count }));
        (is_same_log && descends && chain.contains(&place)).then_some(place)
    }
}
