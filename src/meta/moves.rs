//! Replica moves, draining and the replica count in the meta state.
//!
//! A move places a successor, which the group's leader adds as a learner and then gives the vote. The leader records
//! that it is about to do so (`promote`). From then on only a leader of that term or a later one can tell whether the
//! successor votes, so a cancellation waits for its word (`abandon`).

pub use evershard_health::META_REPLICAS_MAX;
use evershard_proto::cluster_version::{CLUSTER_VERSION_EXACT_COPIES, CLUSTER_VERSION_PLACEMENT};
use evershard_proto::limits::REPLICAS_MAX;
use evershard_proto::v1::placement_command::Change;
use evershard_proto::v1::{
    GroupPlacement, GroupStanding, MetaOutcome, MetaState, MoveReason, MoveState, MoveStep, NodeExit,
    PlacementCommand, ReplicaMove, ReplicaPlacement, ReturnedReplica,
};

use super::splits;
use super::state::{META_GROUP, find_group, find_group_mut, group_name, refused};

pub(super) fn apply(state: &mut MetaState, command: PlacementCommand) -> MetaOutcome {
    if state.cluster_version < CLUSTER_VERSION_PLACEMENT {
        return refused(format!("changing the placement needs cluster version {CLUSTER_VERSION_PLACEMENT}"));
    }
    let outcome = command.change.ok_or_else(|| "no change".to_owned()).and_then(|change| make(state, change));
    state.version += 1;
    outcome.map_or_else(refused, |()| MetaOutcome::default())
}

/// Applies one change, or says why not.
pub fn make(state: &mut MetaState, change: Change) -> Result<(), String> {
    match change {
        Change::BeginMoves(begun) => {
            return begun.moves.iter().map(|next| begin(state, next)).fold(Ok(()), Result::and);
        }
        Change::Promote(step) => {
            let moving = move_state(state, &step).filter(|moving| !moving.cancelled);
            let moving = moving.ok_or("the move was cancelled")?;
            moving.promoted_in = moving.promoted_in.max(step.term);
        }
        Change::Abandon(step) => {
            if move_state(state, &step)
                .is_some_and(|moving| moving.cancelled && step.term >= moving.promoted_in)
                && let Some(group) = find_group_mut(state, step.group)
            {
                group.replicas.retain(|placed| placed.replica != step.replica);
            }
        }
        Change::Returned(returned) => take_back(state, returned)?,
        Change::CancelMove(number) => {
            cancel(state, |group, _| group.group == number);
            if find_group(state, number).is_some_and(|group| group.replicas.iter().any(is_irrevocable)) {
                return Err("the replica that is being replaced is lost, so the move must finish".into());
            }
        }
        Change::Drain(exit) => drain(state, exit)?,
        Change::CancelDrain(node) => {
            if state.removed_nodes.contains(&node) {
                return Err(format!("node {node} is already removed"));
            }
            state.draining.retain(|exit| exit.node != node);
            cancel(state, |_, running| running.from_node == node && running.reason() == MoveReason::Drain);
        }
        Change::Replicas(count) => set_replicas(state, count)?,
        Change::Balance(is_on) => {
            state.balance_paused = !is_on;
            cancel(state, |_, running| !is_on && running.reason() == MoveReason::Balance);
        }
        Change::BeginSplit(group) => splits::begin(state, group)?,
        Change::CancelSplit(group) => splits::cancel(state, |pending| pending == group),
        Change::ClaimSplit(claim) => splits::claim(state, claim)?,
        Change::FinishSplit(finished) => splits::finish(state, finished)?,
        Change::Pin(pin) => {
            let groups = &state.groups;
            state.pins.retain(|old| old.group != pin.group && groups.iter().any(|g| g.group == old.group));
            state.pins.push(pin);
        }
    }
    Ok(())
}

/// Whether a replica of the group is being replaced, added or dropped.
#[must_use]
pub fn is_changing(group: &GroupPlacement) -> bool {
    group.replicas.iter().any(|placed| placed.replaces != 0 || placed.leaving)
}

/// Whether a replica is a successor that cannot be cancelled.
pub fn is_irrevocable(placed: &ReplicaPlacement) -> bool {
    placed.replaces != 0 && placed.moving.is_none_or(|moving| moving.irrevocable)
}

/// Whether a node is being drained.
#[must_use]
pub fn is_draining(state: &MetaState, node: u64) -> bool {
    state.draining.iter().any(|exit| exit.node == node)
}

/// The move that a replica is part of, if it is a successor or is being dropped.
pub fn move_of(group: &GroupPlacement, placed: &ReplicaPlacement) -> Option<ReplicaMove> {
    let (from_node, to_node, reason) = if placed.leaving {
        (placed.node, 0, MoveReason::ReplicaCount)
    } else if placed.replaces != 0 {
        let from = group.replicas.iter().find(|old| old.replica == placed.replaces).map_or(0, |old| old.node);
        (from, placed.node, placed.moving.map_or(MoveReason::Repair, |moving| moving.reason()))
    } else {
        return None;
    };
    Some(ReplicaMove {
        group: group.group,
        shard: group.shard,
        from_node,
        to_node,
        bytes: 0,
        reason: reason.into(),
    })
}

/// Says why a move cannot begin now.
pub fn check(state: &MetaState, next: &ReplicaMove) -> Result<(), String> {
    let group = find_group(state, next.group).filter(|group| group.standing() == GroupStanding::Serving);
    let group = group.ok_or_else(|| format!("group {} does not serve", next.group))?;
    let (name, from, to) = (group_name(group), next.from_node, next.to_node);
    let has = |node| group.replicas.iter().any(|placed| placed.node == node);
    let supersedes =
        to != 0 && group.replicas.iter().any(|placed| placed.node == from && is_irrevocable(placed));
    let (least, most) = match group.group {
        META_GROUP => (1, META_REPLICAS_MAX),
        _ => (state.replicas as usize, state.replicas as usize),
    };
    let interrupts =
        next.reason() == MoveReason::Repair && state.cluster_version >= CLUSTER_VERSION_EXACT_COPIES;
    Err(if is_changing(group) && !supersedes {
        format!("a replica of {name} is already moving")
    } else if !interrupts
        && splits::is_pending(state, group.group)
        && splits::turns(state).contains(&group.group)
    {
        format!("{name} is being split")
    } else if from != 0 && !has(from) {
        format!("{name} has no replica on node {from}")
    } else if to != 0 && state.nodes.iter().all(|node| node.id != to) {
        format!("there is no node {to}")
    } else if is_draining(state, to) {
        format!("node {to} is being drained")
    } else if has(to) {
        format!("{name} already has a replica on node {to}")
    } else if (from == 0 && group.replicas.len() >= most) || (to == 0 && group.replicas.len() <= least) {
        format!("{name} has the right number of replicas")
    } else if from == to {
        "a move needs a node".to_owned()
    } else {
        return Ok(());
    })
}

fn begin(state: &mut MetaState, next: &ReplicaMove) -> Result<(), String> {
    check(state, next)?;
    splits::interrupt(state, next.group);
    // An added replica replaces an id that no replica ever has.
    let (unused, replica) = (state.next_replica, state.next_replica + 1);
    state.next_replica += 2;
    let Some(group) = find_group_mut(state, next.group) else { return Ok(()) };
    let on_source = group.replicas.iter_mut().filter(|placed| placed.node == next.from_node);
    let (replaces, irrevocable) = match on_source.max_by_key(|placed| placed.replaces) {
        Some(old) if next.to_node == 0 => {
            old.leaving = true;
            return Ok(());
        }
        Some(successor) if successor.replaces != 0 => (successor.replaces, true),
        Some(old) => (old.replica, false),
        None => (unused, false),
    };
    group.replicas.retain(|placed| placed.replaces != replaces);
    let moving = Some(MoveState { reason: next.reason, irrevocable, ..MoveState::default() });
    group.replicas.push(ReplicaPlacement {
        replica,
        node: next.to_node,
        replaces,
        moving,
        ..Default::default()
    });
    Ok(())
}

/// A successor that was never created has never voted, so it can be dropped without a word to its group.
fn take_back(state: &mut MetaState, returned: ReturnedReplica) -> Result<(), String> {
    let group = find_group_mut(state, returned.group).ok_or("the group is gone")?;
    let successor =
        group.replicas.iter().find(|placed| placed.replica == returned.successor && !placed.created);
    let successor = successor.ok_or("the successor was created or replaced meanwhile")?;
    let dropped = if returned.votes { successor.replica } else { successor.replaces };
    group.replicas.retain(|placed| placed.replica != dropped);
    Ok(())
}

fn move_state<'a>(state: &'a mut MetaState, step: &MoveStep) -> Option<&'a mut MoveState> {
    let replicas = &mut find_group_mut(state, step.group)?.replicas;
    replicas.iter_mut().find(|placed| placed.replica == step.replica)?.moving.as_mut()
}

fn cancel(state: &mut MetaState, is_meant: impl Fn(&GroupPlacement, &ReplicaMove) -> bool) {
    for group in state.groups.iter_mut() {
        let meant = group.replicas.iter().position(|placed| {
            placed.moving.is_some_and(|moving| !moving.irrevocable)
                && move_of(group, placed).is_some_and(|running| is_meant(group, &running))
        });
        let Some(at) = meant else { continue };
        match &mut group.replicas[at].moving {
            Some(moving) if moving.promoted_in > 0 => moving.cancelled = true,
            _ => drop(group.replicas.remove(at)),
        }
    }
}

fn drain(state: &mut MetaState, exit: NodeExit) -> Result<(), String> {
    let node = exit.node;
    if exit.remove && state.removed_nodes.contains(&node) {
        return Ok(());
    }
    if state.nodes.iter().all(|known| known.id != node) {
        return Err(format!("there is no node {node}"));
    }
    let left = state.nodes.iter().filter(|known| known.id != node && !is_draining(state, known.id)).count();
    if left < state.replicas.max(1) as usize {
        return Err(format!(
            "without node {node}, {left} nodes are left for {} replicas: add a node or lower the replica count first",
            state.replicas
        ));
    }
    state.draining.retain(|old| old.node != node);
    state.draining.push(exit);
    cancel(state, |_, running| running.to_node == node);
    Ok(())
}

fn set_replicas(state: &mut MetaState, asked: u32) -> Result<(), String> {
    let count = if asked == 0 { state.former_replicas } else { asked };
    if count == 0 {
        return Ok(());
    }
    if count == state.replicas {
        outlast_restore(state);
        return Ok(());
    }
    let nodes = state.nodes.iter().filter(|node| !is_draining(state, node.id)).count();
    if count > REPLICAS_MAX || count as usize > nodes {
        return Err(format!(
            "{count} replicas do not fit: the cluster has {nodes} nodes, and the limit is {REPLICAS_MAX}"
        ));
    }
    if count < state.replicas {
        cancel(state, |group, running| group.group != META_GROUP && running.from_node == 0);
    }
    state.former_replicas = if asked == 0 { 0 } else { state.replicas };
    state.replicas = count;
    outlast_restore(state);
    Ok(())
}

/// Keeps a running restore from overwriting the replica count, which was set after it began.
fn outlast_restore(state: &mut MetaState) {
    if let Some(begun) = state.restore.as_mut().and_then(|restore| restore.begun.as_mut()) {
        begun.keeps_replica_count = state.cluster_version >= CLUSTER_VERSION_EXACT_COPIES;
    }
}

/// Removes the nodes that were to be removed once they are empty.
pub(super) fn remove_drained(state: &mut MetaState) {
    let groups = &state.groups;
    let is_empty = |node| groups.iter().flat_map(|group| &group.replicas).all(|placed| placed.node != node);
    for exit in state.draining.extract_if(.., |exit| exit.remove && is_empty(exit.node)) {
        state.nodes.retain(|node| node.id != exit.node);
        state.removed_nodes.push(exit.node);
        state.version += 1;
    }
}

#[cfg(test)]
mod tests;
