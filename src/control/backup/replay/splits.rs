//! Replaying across splits.
//!
//! A shard that reaches its freeze before the point is written out as of the freeze. Its halves start from those files and continue with
//! their own logs, and may be split in turn. The manifest names only the last generation, so a prune deletes the files in between.

use std::collections::BTreeMap;

use evershard_checkpoint::manifest::ShardEntry;
use evershard_meta::state::serving;
use evershard_node::error::RequestError;
use evershard_proto::v1::{ErrorKind, FinishedSplit, MetaState, ReplayHalf, ReplayPartDone, ReplayStop};

use super::outcome::shard_entry;
use super::parts::ReplayDispatcher;
use super::wanted::Wanted;
use super::{Replay, ReplayEvents};
use crate::backup::lineage::{began_at, split_of};

/// A shard as its replay began, and the result.
pub(super) type Replayed = (ShardEntry, ReplayPartDone);

/// One shard to replay.
pub(super) struct Task {
    pub(super) shard: ShardEntry,
    pub(super) stop: ReplayStop,
    pub(super) half: Option<ReplayHalf>,
}

impl Task {
    fn new(shard: ShardEntry, stop: ReplayStop, half: Option<ReplayHalf>, splits: &MetaState) -> Self {
        let frozen_at = split_of(splits, shard.group).map_or(0, |split| split.frozen_at);
        Task { shard, stop: ReplayStop { frozen_at, ..stop }, half }
    }
}

/// The tasks that continue `parent`, which was replayed to its freeze.
fn halves(
    parent: &ShardEntry,
    stop: &ReplayStop,
    split: &FinishedSplit,
    splits: &MetaState,
) -> Result<[Task; 2], RequestError> {
    let json = |shard: &ShardEntry| {
        serde_json::to_vec(shard).map_err(|error| {
            RequestError::new(ErrorKind::Internal, format!("cannot encode a shard as JSON: {error}"))
        })
    };
    let half = |group: u64, first_key: u64, last_key: u64| {
        // A lower half keeps its number, so the first key identifies it after further splits.
        let placed = serving(splits).find(|placed| placed.range_start == first_key);
        let (placed, began_at) = placed.zip(began_at(splits, group)).ok_or_else(|| {
            let what = format!(
                "the split of shard {} is not in the archive: replay a checkpoint made after it",
                parent.shard
            );
            RequestError::new(ErrorKind::Invalid, what)
        })?;
        let shard = ShardEntry {
            shard: placed.shard,
            group,
            cut: began_at - 1,
            term: 0,
            first_key,
            last_key,
            links: Vec::new(),
            state: parent.state,
            ancestry: parent.ancestry.clone(),
        };
        let half = ReplayHalf { parent: json(parent)?.into(), shard: json(&shard)?.into() };
        Ok::<_, RequestError>(Task::new(shard, ReplayStop { began_at, ..stop.clone() }, Some(half), splits))
    };
    let middle = parent.first_key + (parent.last_key - parent.first_key) / 2;
    Ok([half(split.low, parent.first_key, middle)?, half(split.low + 1, middle + 1, parent.last_key)?])
}

impl Replay {
    /// A state with every split that the replay may cross. `at_point` is the meta group's state at the point, if that is known.
    ///
    /// # Errors
    /// INVALID for an index after a split.
    pub(super) async fn splits(
        &self,
        at_point: Option<&MetaState>,
        now: &MetaState,
    ) -> Result<MetaState, RequestError> {
        let at_point = at_point.cloned().unwrap_or_default();
        match &self.wanted {
            // Every shard that served when the step ended has the step in its own log.
            Wanted::Step { .. } => Ok(at_point),
            // The log of a shard that was frozen at that time may end before it, so later splits count too.
            Wanted::Time(_) => {
                let has_more = |last: &MetaState| last.finished_splits.len() > at_point.finished_splits.len();
                Ok(self.last_of_run(now).await.filter(has_more).unwrap_or(at_point))
            }
            Wanted::Indexes(indexes) => {
                if let Some(last) = self.last_of_run(now).await {
                    self.expect_before_splits(indexes, &last)?;
                }
                Ok(MetaState::default())
            }
        }
    }

    /// An index is a position in the log of the checkpoint's group. The halves count their own.
    fn expect_before_splits(
        &self,
        indexes: &BTreeMap<u32, u64>,
        last: &MetaState,
    ) -> Result<(), RequestError> {
        for shard in &self.content.shards {
            if let Some((index, split)) = indexes.get(&shard.shard).zip(split_of(last, shard.group))
                && *index > split.frozen_at.max(shard.cut)
            {
                let what = format!(
                    "shard {} was split at entry {}, before entry {index}: use --to-step, --to-time or a checkpoint made after the split",
                    shard.shard, split.frozen_at
                );
                return Err(RequestError::new(ErrorKind::Invalid, what));
            }
        }
        Ok(())
    }
}

impl ReplayDispatcher {
    /// Replays the checkpoint's shards to their stops, one generation of splits after another. The result is in key order.
    pub(super) async fn replay_shards(
        &self,
        replay: &Replay,
        stops: Vec<ReplayStop>,
        splits: &MetaState,
        events: &ReplayEvents,
    ) -> Result<Vec<Replayed>, RequestError> {
        let shards = replay.content.shards.iter().cloned().zip(stops);
        let mut tasks: Vec<Task> = shards.map(|(shard, stop)| Task::new(shard, stop, None, splits)).collect();
        let mut replayed = Vec::new();
        while !tasks.is_empty() {
            let parts = self.replay_parts(replay, &tasks, events).await?;
            for (task, part) in std::mem::take(&mut tasks).into_iter().zip(parts) {
                match split_of(splits, task.shard.group).filter(|split| part.index >= split.frozen_at) {
                    Some(split) => {
                        tasks.extend(halves(&shard_entry(&task.shard, &part)?, &task.stop, split, splits)?);
                    }
                    None => replayed.push((task.shard, part)),
                }
            }
        }
        replayed.sort_by_key(|(shard, _)| shard.first_key);
        Ok(replayed)
    }
}
