//! Decides from a placement whether an operation is done, in progress or stuck. No I/O.

use std::fmt;
use std::time::Duration;

use evershard_proto::v1::{CopyProgress, MoveReason, Placement, ReplicaMove, ShardDescription};

use crate::commands::status::bytes;

/// How long an operation may look stuck. A new meta leader needs time to plan.
const GRACE: Duration = Duration::from_secs(5);
const NOTHING_PLANNED: &str =
    "no move is running or planned; the change stays recorded and resumes when it becomes possible";

/// The state that a command waits for.
pub(crate) trait Goal {
    fn progress(&self, placement: &Placement) -> Progress;
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    Done,
    Working(Work),
    /// The goal is not reached and the cluster is not working on it, for this reason.
    Stuck(&'static str),
}

/// What remains of an operation.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Work {
    /// What `left` and `running` count, in the singular.
    pub(crate) unit: &'static str,
    /// Running and planned. 0 while the operation waits for unrelated moves.
    pub(crate) left: usize,
    pub(crate) running: usize,
    /// Still to be copied.
    pub(crate) bytes: u64,
    /// Of the first running copy, if the servers report it.
    pub(crate) phase: Option<String>,
}

/// The progress of a move to `to_node`, or of a split if that is 0.
pub(crate) fn copy_of(placement: &Placement, group: u64, to_node: u64) -> Option<&CopyProgress> {
    placement.copies.iter().find(|copy| (copy.group, copy.to_node) == (group, to_node))
}

impl Work {
    /// Counts the selected moves. Planned balancing moves do not count while balancing is paused.
    fn of(placement: &Placement, select: impl Fn(&ReplicaMove) -> bool) -> Self {
        let will_run =
            |step: &&ReplicaMove| !placement.balance_paused || step.reason() != MoveReason::Balance;
        let planned = placement.planned.iter().filter(will_run);
        let moves: Vec<_> = placement.running.iter().chain(planned).filter(|step| select(step)).collect();
        let copied = || moves.iter().filter(|step| step.to_node != 0);
        let copy = |step: &ReplicaMove| copy_of(placement, step.group, step.to_node);
        Work {
            unit: "move",
            left: moves.len(),
            running: placement.running.iter().filter(|step| select(step)).count(),
            bytes: copied().map(|step| copy(step).map_or(step.bytes, |copy| copy.bytes_left)).sum(),
            phase: copied().find_map(|step| Some(copy(step)?.phase.clone())),
        }
    }

    /// The progress towards a goal that is not reached. Other moves may be what the planner waits for.
    fn unless_idle(self, placement: &Placement) -> Progress {
        let is_idle = Work::of(placement, |_| true).left == 0 && placement.splits.is_empty();
        if is_idle { Progress::Stuck(NOTHING_PLANNED) } else { Progress::Working(self) }
    }
}

impl fmt::Display for Work {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Work { unit, left, running, .. } = *self;
        if left == 0 {
            return write!(out, "waiting for other moves");
        }
        let plural = if left == 1 { "" } else { "s" };
        write!(out, "{left} {unit}{plural} left ({running} running), {} to copy", bytes(self.bytes))?;
        self.phase.iter().try_for_each(|phase| write!(out, ", phase: {phase}"))
    }
}

/// Expires when an operation stays stuck for [`GRACE`] under one meta leader.
#[derive(Debug, Default)]
pub(super) struct Watchdog {
    /// The meta leader, and when the operation first looked stuck under it.
    stuck: Option<(u64, Duration)>,
}

impl Watchdog {
    pub(super) fn expired(&mut self, progress: &Progress, meta_leader: u64, now: Duration) -> bool {
        let is_stuck = matches!(progress, Progress::Stuck(_));
        let earlier = self.stuck.filter(|(leader, _)| *leader == meta_leader);
        self.stuck = is_stuck.then_some(earlier.unwrap_or((meta_leader, now)));
        self.stuck.is_some_and(|(_, since)| now >= since + GRACE)
    }
}

pub(crate) fn shards(placement: &Placement) -> impl Iterator<Item = &ShardDescription> {
    placement.routing.iter().flat_map(|routing| &routing.shards)
}

fn hosts(shard: &ShardDescription, node: u64) -> bool {
    shard.replicas.iter().any(|replica| replica.node == node)
}

/// The node is empty or, with `remove`, has left the cluster.
pub(crate) struct Drained {
    pub(crate) node: u64,
    pub(crate) remove: bool,
}

impl Goal for Drained {
    fn progress(&self, placement: &Placement) -> Progress {
        if !placement.routing.iter().flat_map(|routing| &routing.nodes).any(|node| node.id == self.node) {
            return Progress::Done;
        }
        if !placement.draining.iter().any(|exit| exit.node == self.node && (exit.remove || !self.remove)) {
            return Progress::Stuck("it was cancelled");
        }
        let work = Work::of(placement, |step| step.from_node == self.node);
        // The routing table omits meta replicas, so only a move or an obstacle reveals one.
        let is_meta_blocked = placement.obstacles.iter().any(|obstacle| obstacle.contains("meta group"));
        let is_empty =
            work.left == 0 && !is_meta_blocked && !shards(placement).any(|shard| hosts(shard, self.node));
        if is_empty && !self.remove { Progress::Done } else { work.unless_idle(placement) }
    }
}

/// The shard has a replica on `to` and none on `from`.
pub(crate) struct Moved {
    pub(crate) shard: u32,
    pub(crate) from: Option<u64>,
    pub(crate) to: u64,
}

impl Goal for Moved {
    fn progress(&self, placement: &Placement) -> Progress {
        let work = Work::of(placement, |step| step.shard == self.shard && step.to_node == self.to);
        if work.left > 0 {
            return Progress::Working(work);
        }
        let has_moved = shards(placement).any(|shard| {
            shard.shard == self.shard
                && hosts(shard, self.to)
                && !self.from.is_some_and(|from| hosts(shard, from))
        });
        if has_moved { Progress::Done } else { Progress::Stuck("the move was cancelled or aborted") }
    }
}

/// No move is running, planned or blocked.
pub(crate) struct Balanced;

impl Goal for Balanced {
    fn progress(&self, placement: &Placement) -> Progress {
        if placement.balance_paused {
            return Progress::Stuck("it was cancelled");
        }
        let work = Work::of(placement, |_| true);
        if work.left == 0 && placement.obstacles.is_empty() {
            Progress::Done
        } else {
            work.unless_idle(placement)
        }
    }
}

/// Every shard has this many replicas.
pub(crate) struct Replicated(pub(crate) u32);

impl Goal for Replicated {
    fn progress(&self, placement: &Placement) -> Progress {
        if placement.replicas != self.0 {
            return Progress::Stuck("the replica count was changed again");
        }
        let work = Work::of(placement, |step| step.from_node == 0 || step.to_node == 0);
        let has_count = |shard: &ShardDescription| {
            // A running move lists both its source and its destination.
            let is_doubled = |step: &&ReplicaMove| {
                step.group == shard.group && hosts(shard, step.from_node) && hosts(shard, step.to_node)
            };
            shard.replicas.len() == self.0 as usize + placement.running.iter().filter(is_doubled).count()
        };
        if work.left == 0 && shards(placement).all(has_count) {
            Progress::Done
        } else {
            work.unless_idle(placement)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use evershard_proto::v1::{NodeDescription, NodeExit, ReplicaDescription, Routing};

    use super::*;

    /// Nodes 1 to 4, and shard 0 in group 1 on the given nodes.
    fn placed(on: &[u64]) -> Placement {
        let nodes = (1..=4).map(|id| NodeDescription { id, ..Default::default() }).collect();
        let replicas = on.iter().map(|&node| ReplicaDescription { replica: node, node }).collect();
        let shards = vec![ShardDescription { group: 1, replicas, ..Default::default() }];
        let routing = Some(Routing { nodes, shards, ..Default::default() });
        Placement { replicas: 3, routing, ..Default::default() }
    }

    fn draining(on: &[u64], remove: bool) -> Placement {
        Placement { draining: vec![NodeExit { node: 3, remove }], ..placed(on) }
    }

    fn step(from_node: u64, to_node: u64, reason: MoveReason) -> ReplicaMove {
        ReplicaMove { group: 1, shard: 0, from_node, to_node, bytes: 1024, reason: reason.into() }
    }

    fn shown(goal: &impl Goal, placement: &Placement) -> String {
        match goal.progress(placement) {
            Progress::Done => "done".to_owned(),
            Progress::Working(work) => work.to_string(),
            Progress::Stuck(reason) => reason.to_owned(),
        }
    }

    #[test]
    fn a_drain_ends_when_the_node_hosts_nothing() {
        let goal = Drained { node: 3, remove: false };
        let meta = ReplicaMove { group: 0, shard: u32::MAX, bytes: 0, ..step(3, 0, MoveReason::Drain) };
        let running = vec![step(3, 4, MoveReason::Drain)];
        let busy = Placement { running, planned: vec![meta], ..draining(&[1, 2, 3, 4], false) };
        assert_eq!(shown(&goal, &busy), "2 moves left (1 running), 1.0 KiB to copy");
        let empty = draining(&[1, 2, 4], false);
        let meta_left = Placement { running: vec![meta], ..empty.clone() };
        assert_eq!(shown(&goal, &meta_left), "1 move left (1 running), 0 B to copy");
        let blocked = Placement { obstacles: vec!["the meta group is stuck".into()], ..empty.clone() };
        assert_eq!(shown(&goal, &blocked), NOTHING_PLANNED);
        assert_eq!(shown(&goal, &empty), "done");
        assert_eq!(shown(&goal, &placed(&[1, 2, 3])), "it was cancelled");
    }

    #[test]
    fn a_removal_ends_when_the_node_has_left() {
        let goal = Drained { node: 3, remove: true };
        assert_eq!(shown(&goal, &draining(&[1, 2, 4], true)), NOTHING_PLANNED);
        assert_eq!(shown(&goal, &draining(&[1, 2, 4], false)), "it was cancelled");
        let mut gone = placed(&[1, 2, 4]);
        gone.routing.as_mut().unwrap().nodes.retain(|node| node.id != 3);
        assert_eq!(shown(&goal, &gone), "done");
    }

    #[test]
    fn other_moves_are_awaited_unless_they_are_paused() {
        let goal = Drained { node: 3, remove: false };
        let planned = vec![step(1, 4, MoveReason::Balance)];
        let waiting = Placement { planned, ..draining(&[1, 2, 3], false) };
        assert_eq!(shown(&goal, &waiting), "waiting for other moves");
        assert_eq!(shown(&goal, &Placement { balance_paused: true, ..waiting }), NOTHING_PLANNED);
    }

    #[test]
    fn a_move_that_vanishes_without_its_effect_has_failed() {
        for from in [None, Some(3)] {
            let goal = Moved { shard: 0, from, to: 4 };
            let busy = Placement { running: vec![step(3, 4, MoveReason::Manual)], ..placed(&[1, 2, 3, 4]) };
            assert_eq!(shown(&goal, &busy), "1 move left (1 running), 1.0 KiB to copy");
            assert_eq!(shown(&goal, &placed(&[1, 2, 4])), "done");
            assert_eq!(shown(&goal, &placed(&[1, 2, 3])), "the move was cancelled or aborted");
        }
        let other_source = Moved { shard: 0, from: Some(1), to: 4 }.progress(&placed(&[1, 2, 4]));
        assert_matches!(other_source, Progress::Stuck(_));
    }

    #[test]
    fn a_blocked_or_paused_rebalance_is_not_done() {
        let even = placed(&[1, 2, 3]);
        assert_eq!(shown(&Balanced, &even), "done");
        let busy = Placement { planned: vec![step(1, 4, MoveReason::Balance)], ..even.clone() };
        assert_eq!(shown(&Balanced, &busy), "1 move left (0 running), 1.0 KiB to copy");
        assert_eq!(shown(&Balanced, &Placement { balance_paused: true, ..busy }), "it was cancelled");
        let blocked = Placement { obstacles: vec!["node 4 is down".into()], ..even };
        assert_eq!(shown(&Balanced, &blocked), NOTHING_PLANNED);
    }

    #[test]
    fn a_replica_count_is_reached_when_new_replicas_vote() {
        let goal = Replicated(3);
        let adding = Placement { running: vec![step(0, 3, MoveReason::ReplicaCount)], ..placed(&[1, 2, 3]) };
        assert_eq!(shown(&goal, &adding), "1 move left (1 running), 1.0 KiB to copy");
        let planned = vec![step(4, 0, MoveReason::ReplicaCount)];
        let dropping = Placement { planned, ..placed(&[1, 2, 3, 4]) };
        assert_eq!(shown(&goal, &dropping), "1 move left (0 running), 0 B to copy");
        let moving = Placement { running: vec![step(3, 4, MoveReason::Balance)], ..placed(&[1, 2, 3, 4]) };
        assert_eq!(shown(&goal, &moving), "done");
        assert_eq!(shown(&goal, &placed(&[1, 2])), NOTHING_PLANNED);
        assert_eq!(shown(&Replicated(2), &placed(&[1, 2])), "the replica count was changed again");
    }

    #[test]
    fn the_grace_period_restarts_with_progress_and_with_a_new_meta_leader() {
        let stuck = Progress::Stuck(NOTHING_PLANNED);
        let working = Progress::Working(Work { unit: "move", left: 1, running: 1, bytes: 0, phase: None });
        let mut watchdog = Watchdog::default();
        let mut at =
            |seconds, progress, leader| watchdog.expired(progress, leader, Duration::from_secs(seconds));
        assert!(!at(0, &stuck, 1) && !at(4, &stuck, 1));
        assert!(!at(5, &working, 1) && !at(6, &stuck, 1));
        assert!(!at(20, &stuck, 2) && !at(24, &stuck, 2));
        assert!(at(25, &stuck, 2));
    }
}
