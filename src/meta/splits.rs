//! Splits in the meta state: two new groups are filled beside the one that serves, and then take its place.
//!
//! Each attempt has groups of its own. An attempt whose groups are gone while its parent still serves can never finish,
//! which is what allows the parent to thaw. Each node takes part in one split at a time.

use std::collections::BTreeSet;

use evershard_proto::cluster_version::{CLUSTER_VERSION_EXACT_COPIES, CLUSTER_VERSION_LARGE_JOBS};
use evershard_proto::limits::SHARDS_MAX;
use evershard_proto::v1::{
    ClaimSplit, FinishedSplit, GroupPlacement, GroupStanding, MetaState, PendingSplit, ReplicaPlacement,
    SessionOutcome, WorkerState,
};
use evershard_storage::mutants::Mutant;

use super::moves::is_changing;
use super::state::{find_group, group_name, serving};

/// Session outcomes that are kept, over all splits. The latest split keeps all of its own.
const OUTCOMES_MAX: usize = 8192;

/// Why no shard can be split now, if that is so.
#[must_use]
pub fn obstacle(state: &MetaState) -> Option<String> {
    let session = state.sessions.iter().find(|session| !session.follows_splits && !session.ending);
    let mut workers = state.jobs.iter().flat_map(|job| &job.workers);
    let client = if workers.any(|worker| worker.state() == WorkerState::Live && !worker.follows_splits) {
        "a worker".to_owned()
    } else if let Some(session) = session {
        format!("session {}", session.session)
    } else {
        let is_restoring = state.restore.is_some() || state.tables.iter().any(|table| table.restoring != 0);
        return is_restoring.then(|| "a checkpoint is being restored".to_owned());
    };
    Some(format!(
        "{client} cannot follow a split: it belongs to an older client, a plain gRPC client, or one that connected \
         before the cluster version was raised"
    ))
}

/// Whether a group is being split or waits for it.
#[must_use]
pub fn is_pending(state: &MetaState, group: u64) -> bool {
    state.pending_splits.iter().any(|split| split.group == group)
}

/// How many splits may run at once. Their outcomes must stay until the clients have asked for them.
fn running_max(state: &MetaState) -> usize {
    if state.cluster_version < CLUSTER_VERSION_LARGE_JOBS {
        return 1;
    }
    (OUTCOMES_MAX / 2 / state.sessions.len().max(1)).max(1)
}

fn nodes_of(state: &MetaState, group: u64) -> Vec<u64> {
    find_group(state, group).iter().flat_map(|group| &group.replicas).map(|placed| placed.node).collect()
}

/// The groups whose split runs or may be claimed: the claimed ones, and then in order those on nodes that are free.
#[must_use]
pub fn turns(state: &MetaState) -> Vec<u64> {
    let (claimed, waiting): (Vec<&PendingSplit>, Vec<_>) =
        state.pending_splits.iter().partition(|split| split.claim.is_some());
    let mut turns = Vec::from_iter(claimed.iter().map(|split| split.group));
    let mut busy = BTreeSet::from_iter(turns.iter().flat_map(|group| nodes_of(state, *group)));
    for split in waiting {
        if turns.len() >= running_max(state) {
            break;
        }
        let nodes = nodes_of(state, split.group);
        if nodes.iter().all(|node| !busy.contains(node)) {
            busy.extend(nodes);
            turns.push(split.group);
        }
    }
    turns
}

/// Whether a new split of this shard would run at once.
#[must_use]
pub fn would_run(state: &MetaState, shard: &GroupPlacement) -> bool {
    let shares_a_node = |split: &PendingSplit| {
        nodes_of(state, split.group)
            .iter()
            .any(|node| shard.replicas.iter().any(|placed| placed.node == *node))
    };
    state.pending_splits.len() < running_max(state) && !state.pending_splits.iter().any(shares_a_node)
}

/// The shard numbers that no serving shard and no half has, ascending. A cancelled split can leave a gap, which the next fills.
pub fn free_shards(state: &MetaState) -> impl Iterator<Item = u32> + use<> {
    let mut taken = BTreeSet::from_iter(serving(state).map(|group| group.shard));
    if state.cluster_version < CLUSTER_VERSION_LARGE_JOBS {
        taken = (0..serving(state).count() as u32).collect();
    }
    let halves = state.pending_splits.iter().filter_map(|split| upper_shard(state, split));
    taken.extend(halves.filter(|_| !Mutant::SplitsShareNumber.is_on()));
    (0..).filter(move |shard| !taken.contains(shard))
}

/// The shard number of a running split's upper half.
#[must_use]
pub fn upper_shard(state: &MetaState, split: &PendingSplit) -> Option<u32> {
    split.claim.and_then(|_| find_group(state, split.low + 1)).map(|half| half.shard)
}

/// Whether a group is being filled by a split.
#[must_use]
pub fn is_half(state: &MetaState, group: u64) -> bool {
    state.pending_splits.iter().any(|split| is_half_of(split, group))
}

/// The groups that a group descends from by splits, its parent first.
pub fn ancestors(state: &MetaState, group: u64) -> impl Iterator<Item = u64> {
    let parent = |half: &u64| {
        let mut splits = state.finished_splits.iter();
        splits
            .find(|split| half.checked_sub(split.low).is_some_and(|offset| offset < 2))
            .map(|split| split.group)
    };
    std::iter::successors(parent(&group), parent)
}

/// Whether the attempt that froze `parent` can no longer finish.
#[must_use]
pub fn has_failed(state: &MetaState, parent: u64, low: u64) -> bool {
    low < state.next_group && find_group(state, low).is_none() && find_group(state, parent).is_some()
}

/// What a split group had of a session, if that is still known.
#[must_use]
pub fn outcome_of(split: &FinishedSplit, session: u64) -> Option<SessionOutcome> {
    let unused =
        || (session >= split.session_floor).then(|| SessionOutcome { session, ..Default::default() });
    split.sessions.iter().find(|outcome| outcome.session == session).cloned().or_else(unused)
}

fn is_half_of(split: &PendingSplit, group: u64) -> bool {
    split.claim.is_some() && group.checked_sub(split.low).is_some_and(|offset| offset < 2)
}

pub(super) fn begin(state: &mut MetaState, group: u64) -> Result<(), String> {
    if is_pending(state, group) || state.finished_splits.iter().any(|split| split.group == group) {
        return Ok(());
    }
    let parent = serving(state).find(|shard| shard.group == group);
    let parent = parent.ok_or_else(|| format!("group {group} serves no shard"))?;
    if is_changing(parent) {
        return Err(format!("a replica of {} is moving", group_name(parent)));
    }
    if parent.range_start == parent.range_end {
        return Err(format!("{} has only one key", group_name(parent)));
    }
    if serving(state).count() + state.pending_splits.len() >= SHARDS_MAX as usize {
        return Err(format!("a cluster has at most {SHARDS_MAX} shards"));
    }
    obstacle(state).map_or(Ok(()), Err)?;
    state.pending_splits.push(PendingSplit { group, ..Default::default() });
    Ok(())
}

pub(super) fn cancel(state: &mut MetaState, is_meant: impl Fn(u64) -> bool) {
    for split in state.pending_splits.extract_if(.., |split| is_meant(split.group)) {
        state.groups.retain(|group| !is_half_of(&split, group.group));
    }
}

/// Ends the running attempt to split a group. The split stays pending.
pub(super) fn interrupt(state: &mut MetaState, group: u64) {
    let Some(split) = state.pending_splits.iter_mut().find(|split| split.group == group) else { return };
    let ended = std::mem::replace(split, PendingSplit { group, ..Default::default() });
    state.groups.retain(|group| !is_half_of(&ended, group.group));
}

pub(super) fn claim(state: &mut MetaState, claim: ClaimSplit) -> Result<(), String> {
    let at = state.pending_splits.iter().position(|split| split.group == claim.group);
    let at = at.filter(|_| turns(state).contains(&claim.group));
    let (at, parent) =
        at.zip(find_group(state, claim.group).cloned()).ok_or("it is not this split's turn")?;
    let split = state.pending_splits[at];
    if split.claim.is_some_and(|last| (last.term, last.attempt) >= (claim.term, claim.attempt)) {
        return if split.claim == Some(claim) { Ok(()) } else { Err("a later attempt has begun".into()) };
    }
    cancel_if_blocked(state, claim.group)?;
    if state.cluster_version >= CLUSTER_VERSION_EXACT_COPIES && is_changing(&parent) {
        interrupt(state, claim.group);
        return Err(format!("a replica of {} is moving", group_name(&parent)));
    }
    // A move may have begun while the split waited for its turn. The halves go where the voters are.
    state.groups.retain(|group| !is_half_of(&split, group.group));
    let new_shard = free_shards(state).next().unwrap_or_default();
    state.pending_splits[at] = PendingSplit { claim: Some(claim), low: state.next_group, ..split };
    let middle = parent.range_start + (parent.range_end - parent.range_start) / 2;
    for (shard, range_start, range_end) in
        [(parent.shard, parent.range_start, middle), (new_shard, middle + 1, parent.range_end)]
    {
        let nodes = parent.replicas.iter().filter(|placed| placed.replaces == 0).map(|placed| placed.node);
        let place = |(node, replica)| ReplicaPlacement { replica, node, ..Default::default() };
        let replicas: Vec<_> = nodes.zip(state.next_replica..).map(place).collect();
        state.next_replica += replicas.len() as u64;
        let standing = GroupStanding::Building.into();
        state.groups.push(GroupPlacement {
            group: state.next_group,
            shard,
            range_start,
            range_end,
            replicas,
            standing,
        });
        state.next_group += 1;
    }
    Ok(())
}

pub(super) fn finish(state: &mut MetaState, finished: FinishedSplit) -> Result<(), String> {
    let key = (finished.group, finished.low);
    if state.finished_splits.iter().any(|split| (split.group, split.low) == key) {
        return Ok(());
    }
    let is_meant = |split: &PendingSplit| split.claim.is_some() && (split.group, split.low) == key;
    let at = state.pending_splits.iter().position(is_meant).ok_or("the attempt was aborted")?;
    cancel_if_blocked(state, finished.group)?;
    let split = state.pending_splits.remove(at);
    let (mut halves, mut groups): (Vec<_>, Vec<_>) =
        state.groups.iter().cloned().partition(|group| is_half_of(&split, group.group));
    halves.iter_mut().for_each(|half| half.set_standing(GroupStanding::Serving));
    if let Some(at) = groups.iter().position(|group| group.group == split.group) {
        groups.splice(at..=at, halves);
    }
    state.groups = groups.into();
    let mut kept = finished.sessions.len();
    for earlier in state.finished_splits.iter_mut().rev() {
        kept += earlier.sessions.len();
        if kept > OUTCOMES_MAX {
            (earlier.session_floor, earlier.sessions) = (u64::MAX, Vec::new());
        }
    }
    state.finished_splits.push(finished);
    Ok(())
}

fn cancel_if_blocked(state: &mut MetaState, group: u64) -> Result<(), String> {
    let Some(why) = obstacle(state) else { return Ok(()) };
    cancel(state, |pending| pending == group);
    Err(why)
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::OpenMetaSession;
    use evershard_proto::v1::meta_command::Command;
    use evershard_proto::v1::placement_command::Change;

    use super::*;
    use crate::testing::{change, cluster, run};

    fn claim(state: &mut MetaState, term: u64) -> String {
        change(state, Change::ClaimSplit(ClaimSplit { group: 1, term, attempt: 1 }))
    }

    fn finish(state: &mut MetaState, low: u64) -> String {
        change(state, Change::FinishSplit(FinishedSplit { group: 1, low, ..Default::default() }))
    }

    #[test]
    fn only_the_latest_attempt_finishes() {
        let mut state = cluster(3, 2, 3);
        assert_eq!(
            change(&mut state, Change::BeginSplit(1)) + &claim(&mut state, 4) + &claim(&mut state, 4),
            ""
        );
        assert!(!has_failed(&state, 1, 3) && !has_failed(&state, 1, 5));
        assert_eq!(claim(&mut state, 5), "");
        assert!(has_failed(&state, 1, 3));
        assert!(claim(&mut state, 4).contains("later attempt") && finish(&mut state, 3).contains("aborted"));
        assert_eq!(
            finish(&mut state, 5) + &finish(&mut state, 5) + &change(&mut state, Change::BeginSplit(1)),
            ""
        );
        let shards: Vec<_> =
            serving(&state).map(|g| (g.group, g.shard, g.range_start, g.range_end)).collect();
        let (quarter, half) = (1 << 62, 1 << 63);
        assert_eq!(shards, [(5, 0, 0, quarter - 1), (6, 2, quarter, half - 1), (2, 1, half, u64::MAX)]);
        assert!(state.pending_splits.is_empty() && !has_failed(&state, 1, 5));
    }

    #[test]
    fn splits_on_different_nodes_run_together_from_version_9() {
        let claim = |state: &mut MetaState, group| {
            change(state, Change::ClaimSplit(ClaimSplit { group, term: 1, attempt: 1 }))
        };
        let finish = |state: &mut MetaState, group, low| {
            change(state, Change::FinishSplit(FinishedSplit { group, low, ..Default::default() }))
        };
        // Group n is on the nodes n, n + 1 and n + 2.
        let mut state = cluster(6, 6, 3);
        for group in [1, 2, 4] {
            assert_eq!(change(&mut state, Change::BeginSplit(group)), "");
        }
        assert_eq!(turns(&state), [1]);
        assert!(claim(&mut state, 4).contains("turn"));
        state.cluster_version = CLUSTER_VERSION_LARGE_JOBS;
        assert_eq!(claim(&mut state, 1) + &claim(&mut state, 4), "");
        assert!(claim(&mut state, 2).contains("turn") && (7..=10).all(|half| is_half(&state, half)));
        assert!(serving(&state).all(|shard| !would_run(&state, shard)));

        // The later one finishes, the earlier one is cancelled, and the next fills the gap in the numbers.
        assert_eq!(finish(&mut state, 4, 9) + &change(&mut state, Change::CancelSplit(1)), "");
        let numbers = |state: &MetaState| Vec::from_iter(serving(state).map(|group| group.shard));
        assert_eq!(numbers(&state), [0, 1, 2, 3, 7, 4, 5]);
        assert_eq!(claim(&mut state, 2) + &finish(&mut state, 2, 11), "");
        assert_eq!(numbers(&state), [0, 1, 6, 2, 3, 7, 4, 5]);
    }

    #[test]
    fn a_client_that_cannot_follow_stops_a_split_at_any_step() {
        let mut state = cluster(3, 2, 3);
        assert_eq!(change(&mut state, Change::BeginSplit(1)) + &claim(&mut state, 4), "");
        run(&mut state, Command::OpenSession(OpenMetaSession::default()));
        assert!(finish(&mut state, 3).contains("cannot follow"));
        assert!(has_failed(&state, 1, 3));
        assert!(change(&mut state, Change::BeginSplit(1)).contains("cannot follow"));
    }

    #[test]
    fn an_ended_session_is_not_taken_for_one_that_pushed_nothing() {
        let split = FinishedSplit { session_floor: 7, ..Default::default() };
        assert_eq!(
            (outcome_of(&split, 6), outcome_of(&split, 7).map(|outcome| outcome.last)),
            (None, Some(0))
        );
    }
}
