//! Notices moves, repairs, splits and drains that make no progress, on the meta leader. A new leader starts over.
//!
//! Progress is a new best: a later phase, or fewer bytes left than ever in it. So a copy that starts again and again, or
//! that never catches up with the pushes, is stalled too.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use evershard_meta::moves::move_of;
use evershard_meta::state::{find_group, group_name};
use evershard_proto::v1::{
    GroupPlacement, MetaState, MoveReason, NodeStatus, PendingSplit, ReplicaPlacement, ReplicaStatus,
    StalledChange,
};
use parking_lot::Mutex;

const STALLED_AFTER: Duration = Duration::from_mins(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Move { group: u64, replica: u64 },
    Split { group: u64 },
    Drain { node: u64 },
}

/// In the order in which a change passes through them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Blocked,
    Queued,
    Copying,
    Installing,
    CatchingUp,
    Finishing,
}

/// One change, as one survey shows it.
#[derive(Debug)]
struct Seen {
    subject: String,
    detail: String,
    position: (Phase, Reverse<u64>),
    /// Of the group's leader. A new leader copies from the start.
    term: u64,
    /// It takes turns with the other changes on these nodes.
    nodes: Vec<u64>,
}

#[derive(Debug)]
struct Watched {
    seen: Seen,
    best: (Phase, Reverse<u64>),
    advanced_at: Instant,
}

/// The running changes of the placement.
#[derive(Debug)]
pub struct Stalls {
    /// How long a finished copy may wait for the archive.
    archive_wait: Duration,
    watched: Mutex<BTreeMap<Key, Watched>>,
}

impl Stalls {
    pub(super) fn new(archive_wait: Duration) -> Self {
        Stalls { archive_wait, watched: Mutex::default() }
    }

    /// Takes in a survey. `obstacles` are those of the plan.
    pub(super) fn update(
        &self,
        state: &MetaState,
        answers: &BTreeMap<u64, NodeStatus>,
        obstacles: &[(u64, String)],
        now: Instant,
    ) {
        let mut watched = self.watched.lock();
        let (mut before, mut advancing) = (std::mem::take(&mut *watched), Vec::new());
        for (key, seen) in changes(state, answers, obstacles) {
            let known = before.remove(&key).filter(|known| seen.term <= known.seen.term);
            let term = known.as_ref().map_or(seen.term, |known| known.seen.term);
            let (best, advanced_at) = match known {
                Some(known) if seen.position <= known.best => (known.best, known.advanced_at),
                _ => (seen.position, now),
            };
            advancing.extend(seen.nodes.iter().copied().filter(|_| advanced_at == now));
            watched.insert(key, Watched { seen: Seen { term, ..seen }, best, advanced_at });
        }
        for one in watched.values_mut().filter(|one| matches!(one.best.0, Phase::Queued | Phase::Copying)) {
            if one.seen.nodes.iter().any(|node| advancing.contains(node)) {
                one.advanced_at = now;
            }
        }
    }

    pub(super) fn clear(&self) {
        self.watched.lock().clear();
    }

    fn stalled_for(&self, one: &Watched, now: Instant) -> Option<Duration> {
        let wait = if one.best.0 == Phase::Finishing { self.archive_wait } else { Duration::ZERO };
        Some(now.saturating_duration_since(one.advanced_at)).filter(|idle| *idle >= STALLED_AFTER + wait)
    }

    /// The groups with a stalled move.
    pub(super) fn groups(&self, now: Instant) -> Vec<u64> {
        let group = |(key, one): (&Key, &Watched)| match key {
            Key::Move { group, .. } => self.stalled_for(one, now).and(Some(*group)),
            Key::Split { .. } | Key::Drain { .. } => None,
        };
        self.watched.lock().iter().filter_map(group).collect()
    }

    /// What health reports.
    pub fn problems(&self, now: Instant) -> Vec<StalledChange> {
        let problem = |one: &Watched| {
            let stalled_ms = self.stalled_for(one, now)?.as_millis() as u64;
            Some(StalledChange {
                subject: one.seen.subject.clone(),
                detail: one.seen.detail.clone(),
                stalled_ms,
            })
        };
        self.watched.lock().values().filter_map(problem).collect()
    }
}

fn changes(
    state: &MetaState,
    answers: &BTreeMap<u64, NodeStatus>,
    obstacles: &[(u64, String)],
) -> BTreeMap<Key, Seen> {
    let statuses = answers.values().flat_map(|status| &status.replicas);
    let replicas: BTreeMap<u64, &ReplicaStatus> = statuses.map(|status| (status.replica, status)).collect();
    let moves = state.groups.iter().flat_map(|group| {
        let key = |placed: &ReplicaPlacement| Key::Move { group: group.group, replica: placed.replica };
        let replicas = &replicas;
        group.replicas.iter().filter_map(move |it| Some((key(it), of_move(group, it, replicas)?)))
    });
    let splits = state
        .pending_splits
        .iter()
        .filter_map(|split| Some((Key::Split { group: split.group }, of_split(state, split, &replicas)?)));
    let drains = state.draining.iter().filter_map(|exit| {
        let (_, why) = obstacles.iter().find(|(node, _)| *node == exit.node)?;
        let (subject, position) = (format!("the drain of node {}", exit.node), (Phase::Blocked, Reverse(0)));
        Some((
            Key::Drain { node: exit.node },
            Seen { subject, detail: why.clone(), position, term: 0, nodes: Vec::new() },
        ))
    });
    moves.chain(splits).chain(drains).collect()
}

type Replicas<'a> = BTreeMap<u64, &'a ReplicaStatus>;

/// The group's leader, and its node.
fn leader<'a>(group: &GroupPlacement, replicas: &Replicas<'a>) -> Option<(u64, &'a ReplicaStatus)> {
    let seen = group.replicas.iter().filter_map(|it| Some((it.node, *replicas.get(&it.replica)?)));
    evershard_health::claimed_leader(seen)
}

/// The copy that a leader makes to a node, or to the halves for node 0. `queued` describes the time before it begins.
fn copy(leader: Option<(u64, &ReplicaStatus)>, to_node: u64, queued: &str) -> (Phase, u64, String) {
    let Some((_, led)) = leader else { return (Phase::Blocked, 0, "its group has no leader".into()) };
    let Some(copy) = led.copies.iter().find(|copy| copy.to_node == to_node) else {
        return (Phase::Queued, 0, queued.into());
    };
    let phase = match copy.phase.as_str() {
        "snapshot" | "rows" => Phase::Copying,
        "install" => Phase::Installing,
        _ => Phase::CatchingUp,
    };
    (phase, copy.bytes_left, format!("{} bytes are left in the phase {:?}", copy.bytes_left, copy.phase))
}

fn of_move(group: &GroupPlacement, placed: &ReplicaPlacement, replicas: &Replicas<'_>) -> Option<Seen> {
    let kind = if move_of(group, placed)?.reason() == MoveReason::Repair { "repair" } else { "move" };
    let (leader, node) = (leader(group, replicas), placed.node);
    let votes = replicas.get(&placed.replica).is_some_and(|status| status.role().votes());
    let (phase, left, detail) = if !placed.created {
        (Phase::Blocked, 0, "the node has not created the new replica".into())
    } else if leader.is_some() && (votes || placed.leaving) {
        (Phase::Finishing, 0, "the old replica has not left the group".into())
    } else {
        copy(leader, node, "the copy has not begun")
    };
    Some(Seen {
        subject: format!("the {kind} of {} on node {node}", group_name(group)),
        detail,
        position: (phase, Reverse(left)),
        term: leader.map_or(0, |(_, led)| led.term),
        nodes: leader.map(|(node, _)| node).into_iter().chain([node]).collect(),
    })
}

fn of_split(state: &MetaState, split: &PendingSplit, replicas: &Replicas<'_>) -> Option<Seen> {
    let group = find_group(state, split.group)?;
    let leader = leader(group, replicas);
    let (phase, left, detail) = copy(leader, 0, "it has not begun");
    // The number of splits is also limited across the cluster.
    let nodes = match split.claim {
        Some(_) => leader.map(|(node, _)| node).into_iter().collect(),
        None => state.nodes.iter().map(|node| node.id).collect(),
    };
    let (subject, term) =
        (format!("the split of {}", group_name(group)), leader.map_or(0, |(_, led)| led.term));
    Some(Seen { subject, detail, position: (phase, Reverse(left)), term, nodes })
}

#[cfg(test)]
mod tests {
    use evershard_meta::testing::{change, cluster};
    use evershard_proto::role::ReplicaRole;
    use evershard_proto::v1::placement_command::Change;
    use evershard_proto::v1::{BeginMoves, CopyProgress, NodeExit, ReplicaMove};

    use super::*;

    /// Node 1 leads shard 0, which moves to node 4, and shard 1, which waits for its split. Node 2 cannot be drained.
    fn stalled_after(bytes_left: impl Fn(u64) -> u64) -> Vec<String> {
        let mut state = cluster(3, 2, 2);
        evershard_meta::testing::join(&mut state, 4);
        let moves = vec![ReplicaMove { group: 1, from_node: 2, to_node: 4, ..Default::default() }];
        let drain = Change::Drain(NodeExit { node: 2, remove: false });
        for next in [Change::BeginMoves(BeginMoves { moves }), Change::BeginSplit(2), drain] {
            assert_eq!(change(&mut state, next), "");
        }
        state.groups[1].replicas[2].created = true;
        let (stalls, start) = (Stalls::new(Duration::ZERO), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        for second in 0..100 {
            let copy = CopyProgress {
                group: 1,
                to_node: 4,
                phase: "snapshot".into(),
                bytes_left: bytes_left(second),
            };
            let leader = |group: usize| ReplicaStatus {
                replica: state.groups[group].replicas[0].replica,
                role: ReplicaRole::Leader.into(),
                copies: vec![copy.clone()],
                ..Default::default()
            };
            let answers = [(1, NodeStatus { replicas: vec![leader(1), leader(2)], ..Default::default() })];
            stalls.update(&state, &answers.into(), &[(2, "no room".into())], at(second));
        }
        let subjects = Vec::from_iter(stalls.problems(at(100)).into_iter().map(|problem| problem.subject));
        assert_eq!(stalls.groups(at(100)).len(), usize::from(subjects.len() > 1));
        subjects
    }

    #[test]
    fn only_a_new_best_is_progress_and_it_excuses_whatever_waits_for_it() {
        assert_eq!(stalled_after(|second| 1000 - second), ["the drain of node 2"]);
        let all = ["the move of shard 0 on node 4", "the split of shard 1", "the drain of node 2"];
        assert_eq!(stalled_after(|_| 1000), all);
        assert_eq!(stalled_after(|second| 1000 - second % 10), all, "the copy starts again and again");
    }
}
