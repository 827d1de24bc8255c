//! Plans where replicas should be, as a pure function of the meta state and the nodes' health.
//!
//! It edits a model of the placement in which running moves count as done: it empties lost and draining nodes, corrects
//! replica counts, spreads groups over zones and then evens out the nodes. The plan is the difference between the model
//! and the placement, so a replica that was reassigned twice is copied once.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};

use evershard_meta::moves::{META_REPLICAS_MAX, is_draining, is_irrevocable};
use evershard_meta::state::{META_GROUP, group_name};
use evershard_proto::v1::{GroupPlacement, GroupStanding, MetaState, MoveReason, ReplicaMove};

use super::facts::{Facts, Health, SPACE_FACTOR};

/// The meta group does not shrink below this because nodes are lost.
const META_REPLICAS_MIN: usize = 3;

#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Groups whose running move leads to a lost node, or is in the way of a repair.
    pub(super) cancels: Vec<u64>,
    /// The most urgent first.
    pub(super) moves: Vec<ReplicaMove>,
    /// A node that is down, so that nothing is balanced.
    pub(super) waits_for: Option<u64>,
    /// The node that cannot be emptied, or 0 for a missing replica, and why.
    pub(super) obstacles: Vec<(u64, String)>,
}

struct Node {
    id: u64,
    health: Health,
    is_draining: bool,
    /// A node without a zone is its own.
    zone: usize,
    room: Option<u64>,
    /// Shards in the model. The meta group is not counted.
    shards: BTreeSet<usize>,
    /// Shards that the plan brought here or took away. Reassigning them costs no further copy.
    touched: BTreeSet<usize>,
}

impl Node {
    fn must_empty(&self) -> bool {
        self.is_draining || self.health == Health::Lost
    }

    fn is_usable(&self) -> bool {
        self.health == Health::Up && !self.is_draining
    }
}

struct Group<'a> {
    placement: &'a GroupPlacement,
    before: Vec<usize>,
    nodes: Vec<usize>,
    space: u64,
    target: usize,
    pinned: Option<u64>,
    has_majority: bool,
    is_crowded: bool,
}

/// Nodes and groups are referred to by their position.
pub(super) struct Planner<'a> {
    nodes: Vec<Node>,
    groups: Vec<Group<'a>>,
    zones: usize,
    plan: Plan,
}

impl<'a> Planner<'a> {
    pub(super) fn new(state: &'a MetaState, facts: &Facts) -> Self {
        let mut zones = HashMap::new();
        let node = |(at, id): (usize, u64)| {
            let known = facts.nodes.get(&id).cloned().unwrap_or_default();
            Node {
                id,
                health: known.health,
                is_draining: is_draining(state, id),
                zone: if known.zone.is_empty() { at } else { *zones.entry(known.zone).or_insert(at) },
                room: known.room,
                shards: BTreeSet::new(),
                touched: BTreeSet::new(),
            }
        };
        let nodes: Vec<Node> = state.nodes.iter().map(|node| node.id).enumerate().map(node).collect();
        let zones = nodes.iter().filter(|node| !node.must_empty()).map(|node| node.zone);
        let zones = zones.collect::<BTreeSet<_>>().len();
        let mut planner = Planner { nodes, groups: Vec::new(), zones, plan: Plan::default() };
        let positions: HashMap<u64, usize> = planner.nodes.iter().map(|node| node.id).zip(0..).collect();
        let pins = facts.pins(state);
        for placement in state.groups.iter().filter(|group| group.standing() == GroupStanding::Serving) {
            let (number, replicas) = (placement.group, &placement.replicas);
            let space = facts.bytes_of(number).saturating_mul(SPACE_FACTOR);
            let stay =
                replicas.iter().filter(|r| !r.leaving && replicas.iter().all(|s| s.replaces != r.replica));
            let needs_repair = stay.clone().any(|placed| facts.health(placed.node) == Health::Lost);
            let mut nodes = Vec::new();
            let mut is_cancelled = false;
            for (placed, at) in stay.filter_map(|placed| Some((placed, *positions.get(&placed.node)?))) {
                let node = &mut planner.nodes[at];
                nodes.push(at);
                node.shards.extend((number != META_GROUP).then_some(planner.groups.len()));
                if placed.replaces != 0 {
                    node.room = node.room.map(|room| room.saturating_sub(space));
                    let is_repair = placed.moving.is_none_or(|moving| moving.reason() == MoveReason::Repair);
                    let yields = needs_repair && !is_repair;
                    is_cancelled |= (node.must_empty() || yields) && !is_irrevocable(placed);
                }
            }
            planner.plan.cancels.extend(is_cancelled.then_some(number));
            let voters = replicas.iter().filter(|r| r.replaces == 0 && !facts.given_up.contains(&r.replica));
            let live = voters.clone().filter(|placed| facts.health(placed.node) == Health::Up).count();
            planner.groups.push(Group {
                placement,
                before: nodes.clone(),
                nodes,
                space,
                target: if number == META_GROUP { planner.meta_target() } else { state.replicas as usize },
                pinned: pins.get(&number).copied(),
                has_majority: 2 * live > voters.count(),
                is_crowded: false,
            });
        }
        planner
    }

    pub(super) fn plan(mut self) -> Plan {
        for group in 0..self.groups.len() {
            self.complete(group);
        }
        // A node that is down may be back soon, and then its share would move twice.
        if let Some(down) = self.nodes.iter().find(|node| node.health == Health::Down && !node.is_draining) {
            self.plan.waits_for = Some(down.id);
        } else {
            for group in 0..self.groups.len() {
                self.spread(group);
            }
            self.balance();
        }
        self.difference()
    }

    /// Says why a move that an operator asks for would be unsafe, or be undone.
    pub(super) fn check(&self, wanted: &ReplicaMove) -> Result<(), String> {
        let position = |id| self.nodes.iter().position(|node| node.id == id);
        let group = self.groups.iter().position(|group| group.placement.group == wanted.group);
        let (Some(group), Some(to)) = (group, position(wanted.to_node)) else { return Ok(()) };
        let (name, node) = (group_name(self.groups[group].placement), &self.nodes[to]);
        Err(if node.health != Health::Up {
            format!("node {} is down", node.id)
        } else if !self.groups[group].has_majority {
            format!("{name} has no live majority")
        } else if !self.has_room(group, to) {
            let (space, room) = (self.groups[group].space, node.room.unwrap_or(0));
            format!("{name} needs {space} bytes, and the disk of node {} has {room} to spare", node.id)
        } else if !self.zone_allows(group, position(wanted.from_node), to) {
            format!("the zone of node {} would hold a majority of {name}", node.id)
        } else {
            return Ok(());
        })
    }

    fn meta_target(&self) -> usize {
        let mut by_zone: HashMap<usize, usize> = HashMap::new();
        for node in self.nodes.iter().filter(|node| !node.must_empty()) {
            *by_zone.entry(node.zone).or_default() += 1;
        }
        let per_zone = if self.zones >= 3 { META_REPLICAS_MAX / 2 } else { META_REPLICAS_MAX };
        let fit: usize = by_zone.values().map(|nodes| per_zone.min(*nodes)).sum();
        let staying = self.nodes.iter().filter(|node| !node.is_draining).count();
        fit.clamp(META_REPLICAS_MIN.min(staying), META_REPLICAS_MAX)
    }

    /// Empties lost and draining nodes, and brings the group to its replica count.
    fn complete(&mut self, group: usize) {
        let Group { placement, target, has_majority, .. } = self.groups[group];
        while has_majority && self.groups[group].nodes.len() > target.max(1) {
            let worst = self.groups[group].nodes.iter().copied().max_by_key(|at| {
                let node = &self.nodes[*at];
                (
                    node.health != Health::Up,
                    node.must_empty(),
                    self.in_zone(group, node.zone),
                    node.shards.len(),
                )
            });
            self.reassign(group, worst, None);
        }
        let nodes = &self.groups[group].nodes;
        let leaving = nodes.iter().copied().filter(|at| self.nodes[*at].must_empty()).map(Some);
        let sources: Vec<_> = leaving.chain((nodes.len()..target).map(|_| None)).collect();
        let mut free_soon = 0..self.nodes.len();
        for from in sources {
            let problem = match self.destination(group, from) {
                _ if !has_majority => "has no live majority",
                // A later plan uses that node, once the running move has left it.
                None if free_soon.any(|to| self.is_being_vacated(group, to) && self.fits(group, to)) => {
                    continue;
                }
                None => "needs another live node with enough free disk space",
                to => {
                    self.reassign(group, from, to);
                    continue;
                }
            };
            let node = from.map_or(0, |at| self.nodes[at].id);
            self.plan.obstacles.push((node, format!("{} {problem}", group_name(placement))));
        }
    }

    /// Moves replicas out of zones that hold a majority of the group.
    fn spread(&mut self, group: usize) {
        let mut sources = self.groups[group].nodes.clone();
        sources.sort_by_key(|at| Reverse(self.nodes[*at].shards.len()));
        for from in sources {
            if self.groups[group].has_majority
                && self.in_zone(group, self.nodes[from].zone) > self.zone_limit(group)
                && let Some(to) = self.destination(group, Some(from))
                && self.nodes[to].zone != self.nodes[from].zone
                && self.zone_allows(group, Some(from), to)
            {
                self.groups[group].is_crowded = true;
                self.reassign(group, Some(from), Some(to));
            }
        }
    }

    /// Moves shards from the fullest node to the emptiest that can take one, until none differ by two.
    fn balance(&mut self) {
        let mut order: Vec<usize> = (0..self.nodes.len()).filter(|at| self.nodes[*at].is_usable()).collect();
        let mut exhausted = vec![false; self.nodes.len()];
        loop {
            order.sort_by_key(|at| self.nodes[*at].shards.len());
            let Some(from) = order.iter().copied().rfind(|at| !exhausted[*at]) else { return };
            let source = &self.nodes[from];
            let emptier =
                order.iter().take_while(|to| self.nodes[**to].shards.len() + 2 <= source.shards.len());
            let mut open_zones = HashMap::new();
            let found = emptier.copied().find_map(|to| {
                let is_open = || source.shards.iter().any(|group| self.zone_allows(*group, Some(from), to));
                if !*open_zones.entry(self.nodes[to].zone).or_insert_with(is_open) {
                    return None;
                }
                let fits = |group: &usize| {
                    let Group { has_majority, pinned, .. } = self.groups[*group];
                    has_majority
                        && pinned != Some(source.id)
                        && self.accepts(*group, to)
                        && self.zone_allows(*group, Some(from), to)
                };
                let cheap = source.shards.intersection(&source.touched);
                let cheap = cheap.chain(source.shards.intersection(&self.nodes[to].touched));
                Some((cheap.chain(&source.shards).copied().find(fits)?, to))
            });
            match found {
                Some((group, to)) => self.reassign(group, Some(from), Some(to)),
                None => exhausted[from] = true,
            }
        }
    }

    /// The emptiest node that can take a replica, in a zone that may hold it if there is one.
    fn destination(&self, group: usize, from: Option<usize>) -> Option<usize> {
        let candidates = (0..self.nodes.len()).filter(|to| self.accepts(group, *to));
        candidates.min_by_key(|to| (!self.zone_allows(group, from, *to), self.nodes[*to].shards.len()))
    }

    fn accepts(&self, group: usize, to: usize) -> bool {
        self.fits(group, to) && !self.is_being_vacated(group, to)
    }

    fn fits(&self, group: usize, to: usize) -> bool {
        self.nodes[to].is_usable() && !self.groups[group].nodes.contains(&to) && self.has_room(group, to)
    }

    fn is_being_vacated(&self, group: usize, at: usize) -> bool {
        let Group { placement, before, .. } = &self.groups[group];
        !before.contains(&at) && placement.replicas.iter().any(|placed| placed.node == self.nodes[at].id)
    }

    fn has_room(&self, group: usize, to: usize) -> bool {
        self.nodes[to].room.is_some_and(|room| room >= self.groups[group].space)
    }

    fn in_zone(&self, group: usize, zone: usize) -> usize {
        self.groups[group].nodes.iter().filter(|at| self.nodes[**at].zone == zone).count()
    }

    fn zone_limit(&self, group: usize) -> usize {
        if self.zones < 3 { usize::MAX } else { (self.groups[group].target / 2).max(1) }
    }

    fn zone_allows(&self, group: usize, from: Option<usize>, to: usize) -> bool {
        let zone = self.nodes[to].zone;
        let leaves = from.is_some_and(|from| self.nodes[from].zone == zone);
        self.in_zone(group, zone) - usize::from(leaves) < self.zone_limit(group)
    }

    fn reassign(&mut self, group: usize, from: Option<usize>, to: Option<usize>) {
        let Group { placement, before, nodes, space, .. } = &mut self.groups[group];
        nodes.retain(|at| Some(*at) != from);
        nodes.extend(to);
        for at in from.into_iter().chain(to).filter(|_| placement.group != META_GROUP) {
            let node = &mut self.nodes[at];
            let arrives = Some(at) == to;
            if arrives {
                node.shards.insert(group);
            } else {
                node.shards.remove(&group);
            }
            node.touched.insert(group);
            if !before.contains(&at) {
                node.room = node.room.map(|room| if arrives { room - *space } else { room + *space });
            }
        }
    }

    fn difference(mut self) -> Plan {
        for group in &self.groups {
            let only = |these: &[usize], those: &[usize]| -> Vec<&Node> {
                these.iter().filter(|at| !those.contains(at)).map(|at| &self.nodes[*at]).collect()
            };
            let (mut sources, destinations) =
                (only(&group.before, &group.nodes), only(&group.nodes, &group.before));
            sources.sort_by_key(|node| (node.health == Health::Up, !node.must_empty()));
            for at in 0..sources.len().max(destinations.len()) {
                let (from, to) = (sources.get(at), destinations.get(at));
                let reason = match from {
                    Some(node) if node.health == Health::Lost => MoveReason::Repair,
                    Some(node) if node.is_draining => MoveReason::Drain,
                    _ if sources.len() != destinations.len() => MoveReason::ReplicaCount,
                    _ if group.is_crowded => MoveReason::Zones,
                    _ => MoveReason::Balance,
                };
                self.plan.moves.push(ReplicaMove {
                    group: group.placement.group,
                    shard: group.placement.shard,
                    from_node: from.map_or(0, |node| node.id),
                    to_node: to.map_or(0, |node| node.id),
                    bytes: group.space / SPACE_FACTOR,
                    reason: reason.into(),
                });
            }
        }
        self.plan.moves.sort_by_key(|planned| planned.reason);
        self.plan
    }
}

#[cfg(test)]
mod tests;
