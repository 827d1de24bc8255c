//! What became of a group. A split continues its history in two new groups, and a full restore ends it.

use evershard_checkpoint::manifest::{Ancestor, Content, JobEntry, ShardEntry, log_name};
use evershard_meta::state::{is_gone, serving};
use evershard_proto::ancestry::origin;
use evershard_proto::v1::{FinishedSplit, GroupPlacement, GroupStanding, MetaJob, MetaState};
use evershard_storage::mutants::Mutant;

pub(super) use crate::job::descent_of;

/// Names the cluster at its targets. Unlike its id, this differs between two clusters with the same settings.
pub(super) fn origin_of(state: &MetaState) -> String {
    origin(&state.cluster_id, serving(state).map(|shard| shard.group))
}

/// Whether a job does not descend from a checkpoint, where it is `then`: a restore has discarded those steps, or they are a copy's.
pub(super) fn has_abandoned(job: &MetaJob, then: &JobEntry, content: &Content) -> bool {
    let state_ms = content.rank().state_ms;
    // Below cluster version 12, only the latest restore is recorded.
    let descends = descent_of(job).contains(Ancestor::of(then, state_ms)).unwrap_or_else(|| {
        let back = job.rollback.unwrap_or_default();
        // Without an id, only the clock tells.
        let is_later =
            if job.id == 0 { content.created_ms > back.at_unix_ms } else { then.restore == back.at_unix_ms };
        is_later || (then.step <= back.step && job.lineage.as_ref().is_none_or(|it| state_ms <= it.state_ms))
    });
    !descends && !Mutant::AbandonedIsAncestor.is_on()
}

/// The name of the archived log that the cluster writes.
pub(super) fn log_of(state: &MetaState) -> String {
    log_name(&state.cluster_id, state.archive_fork)
}

/// The lowest group that may begin to serve later. Splits run concurrently, and finish in any order.
pub(super) fn horizon(state: &MetaState) -> u64 {
    let building = state.groups.iter().filter(|group| group.standing() == GroupStanding::Building);
    building.map(|group| group.group).fold(state.next_group, u64::min)
}

/// The split that replaced a group, unless a full restore came since.
pub(super) fn split_of(state: &MetaState, group: u64) -> Option<&FinishedSplit> {
    state.finished_splits.iter().find(|split| split.group == group)
}

/// Whether a split of this group is requested or running.
pub(super) fn is_splitting(state: &MetaState, group: u64) -> bool {
    state.pending_splits.iter().any(|split| split.group == group)
}

/// Whether a group serves, itself or through its halves.
pub(super) fn is_current(state: &MetaState, group: u64) -> bool {
    serving(state).any(|known| known.group == group) || split_of(state, group).is_some()
}

/// Whether a group is gone and no half continues it.
pub(super) fn has_ended(state: &MetaState, group: u64) -> bool {
    is_gone(state, group) && split_of(state, group).is_none()
}

/// The entry that gave a half its parent's state. `None` for other groups, and if the parent was never cut.
pub(super) fn began_at(state: &MetaState, group: u64) -> Option<u64> {
    let mut halves = state.finished_splits.iter().flat_map(|split| (split.low..).zip(&split.began_at));
    halves.find(|(half, _)| *half == group).map(|(_, index)| *index).filter(|index| *index > 0)
}

/// The chain that a shard's next part continues. A half continues its parent's, from the entry that it began with.
pub(super) fn chain_of(state: &MetaState, before: &Content, shard: &GroupPlacement) -> Option<ShardEntry> {
    let (first_key, last_key) = (shard.range_start, shard.range_end);
    let mut chain = chain_of_group(state, before, shard.group)?;
    if chain.first_key > first_key || chain.last_key < last_key {
        return None;
    }
    for link in &mut chain.links {
        link.runs.retain(|run| run.first_key <= last_key && run.last_key >= first_key);
    }
    Some(ShardEntry { first_key, last_key, ..chain })
}

fn chain_of_group(state: &MetaState, before: &Content, group: u64) -> Option<ShardEntry> {
    if let Some(own) = before.shards.iter().find(|shard| shard.group == group) {
        return Some(own.clone());
    }
    let split = state.finished_splits.iter().find(|split| (split.low..=split.low + 1).contains(&group))?;
    let mut parent = chain_of_group(state, before, split.group)?;
    if !(1..=parent.cut).contains(&split.marked_since) {
        return None;
    }
    for link in &mut parent.links {
        link.group.get_or_insert(parent.group);
    }
    Some(ShardEntry { group, cut: began_at(state, group)?, ..parent })
}
