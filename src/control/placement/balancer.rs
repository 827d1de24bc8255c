//! The meta leader's loop that starts planned moves, splits and leader transfers.
//!
//! It keeps no plan. Every round plans from the meta state, so a new meta leader carries on where the last stopped.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::moves::{check, is_changing};
use evershard_meta::state::serving;
use evershard_meta::{capacity, splits};
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::replica::MetaView;
use evershard_process::ticker::sleep_unless;
use evershard_proto::limits::SHARDS_MAX;
use evershard_proto::v1::placement_command::Change;
use evershard_proto::v1::{
    BeginMoves, GroupPlacement, MetaState, MoveReason, ReplicaMove, TransferLeaderRequest,
};
use futures_util::StreamExt;
use tokio_util::sync::CancellationToken;

use super::facts::Facts;
use super::leader_plan::transfers;
use super::planner::{Plan, Planner};
use super::stalls::Stalls;
use super::survey::{Survey, Surveyor};
use super::transfer::{LeaderMover, Origin};

/// A round starts within this after the meta state changes.
const TICK: Duration = Duration::from_millis(250);
/// Between rounds while a node is not ready or leaders move.
const BUSY_PAUSE: Duration = Duration::from_secs(1);
const CALM_PAUSE: Duration = Duration::from_secs(5);
const RECORD_WITHIN: Duration = Duration::from_secs(5);
/// Copies to one node at a time.
const COPIES_PER_NODE: usize = 2;
/// A larger shard is copied alone. Sharing would make its copy take longer, and leave more log to catch up on.
const SHARED_COPY_BYTES_MAX: u64 = 32 << 20;
const TRANSFERS_AT_ONCE: usize = 8;
/// A leadership is not given to the same process again for this long. That process may have had a reason to pass it on.
const TRANSFER_PAUSE: Duration = Duration::from_mins(1);

/// Repairs and balances the cluster.
#[derive(new)]
pub(super) struct Balancer {
    config: Arc<ServerConfig>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    surveyor: Arc<Surveyor>,
    mover: Arc<LeaderMover>,
    stalls: Arc<Stalls>,
    /// When each shard was last transferred to each node.
    #[new(default)]
    transferred: HashMap<(u32, u64), Instant>,
    /// What was last logged as an obstacle.
    #[new(default)]
    obstacle: Option<String>,
}

impl Balancer {
    /// Runs until `stop`.
    pub(super) async fn run(mut self, stop: CancellationToken) {
        let (mut version, mut due) = (0, Instant::now());
        while sleep_unless(&stop, TICK).await {
            if !self.view.leads_meta() {
                self.stalls.clear();
            }
            let Some(term) = self.view.ready_term() else { continue };
            let state = self.view.meta_state();
            if state.version == version && Instant::now() < due {
                continue;
            }
            let Some(round) = stop.run_until_cancelled(self.round(&state, term)).await else { return };
            let is_calm = round.inspect_err(|error| tracing::warn!(%error, "planned moves did not begin"));
            (version, due) = (
                state.version,
                Instant::now() + if is_calm.unwrap_or(false) { CALM_PAUSE } else { BUSY_PAUSE },
            );
        }
    }

    /// Returns whether there was nothing to do or to watch.
    async fn round(&mut self, state: &Arc<MetaState>, term: u64) -> Result<bool, RequestError> {
        let survey = self.surveyor.take(state, term).await;
        let mut plan = plan(Arc::clone(state), survey.facts.clone()).await;
        self.stalls.update(state, &survey.answers, &plan.obstacles, Instant::now());
        if self.view.meta_state().version != state.version {
            return Ok(false);
        }
        let obstacle = plan.obstacles.pop().map(|(_, why)| why);
        if let Some(obstacle) = obstacle.as_ref().filter(|_| obstacle != self.obstacle) {
            tracing::warn!(obstacle, "replicas cannot be placed");
        }
        self.obstacle = obstacle;
        let deadline = Instant::now() + RECORD_WITHIN;
        for group in plan.cancels {
            if let Err(error) = self.proposer.change_placement(Change::CancelMove(group), deadline).await {
                tracing::warn!(group, %error, "cannot cancel a move");
            }
        }
        let repairs = || plan.moves.iter().filter(|next| next.reason() == MoveReason::Repair);
        // Nothing waits for a shard whose own move has stalled.
        let stalled = self.stalls.groups(Instant::now());
        let repaired = state.groups.iter().filter(|group| is_repaired(group)).map(|group| group.group);
        let is_repairing = repairs().map(|next| next.group).chain(repaired).any(|it| !stalled.contains(&it));
        let balances = self.config.auto_balance && !state.balance_paused;
        plan.moves.retain(|next| (balances && !is_repairing) || next.reason() != MoveReason::Balance);
        let moves = startable(state, &survey.facts, &stalled, plan.moves);
        for next in &moves {
            let reason = next.reason();
            tracing::info!(
                group = next.group,
                from = next.from_node,
                to = next.to_node,
                ?reason,
                "moving a replica"
            );
        }
        if !moves.is_empty() {
            self.proposer.change_placement(Change::BeginMoves(BeginMoves { moves }), deadline).await?;
            return Ok(false);
        }
        if let Some(group) = self.overgrown(state, &survey.facts).filter(|_| !is_repairing) {
            tracing::info!(
                group,
                bytes = survey.facts.bytes_of(group),
                "splitting a shard that has outgrown split_above_bytes"
            );
            self.proposer.change_placement(Change::BeginSplit(group), deadline).await?;
            return Ok(false);
        }
        let has_transferred = balances && self.even_out_leaders(state, &survey).await;
        Ok(survey.is_calm() && !has_transferred && !state.groups.iter().any(is_changing))
    }

    /// The largest shard above the limit, if one can be split now.
    fn overgrown(&self, state: &MetaState, facts: &Facts) -> Option<u64> {
        let limit = self.config.split_above_bytes;
        let is_free = serving(state).count() + state.pending_splits.len() < SHARDS_MAX as usize
            && capacity::check_table_shards(state, 0, 1).is_ok();
        if limit == 0 || !is_free || state.balance_paused || splits::obstacle(state).is_some() {
            return None;
        }
        let total = serving(state).map(|shard| facts.bytes_of(shard.group)).sum();
        let limit =
            split_limit(limit, total, u64::from(self.config.shards_per_node) * state.nodes.len() as u64);
        let large = serving(state).filter(|shard| facts.bytes_of(shard.group) > limit);
        let ready = large.filter(|shard| {
            !is_changing(shard) && splits::would_run(state, shard) && facts.check_split(shard).is_ok()
        });
        ready.map(|shard| shard.group).max_by_key(|group| facts.bytes_of(*group))
    }

    async fn even_out_leaders(&mut self, state: &MetaState, survey: &Survey) -> bool {
        self.transferred.retain(|(_, node), at| {
            at.elapsed() < TRANSFER_PAUSE.min(survey.uptime_if_ready(*node).unwrap_or_default())
        });
        let mut shards = survey.leaders(state);
        for led in &mut shards {
            led.candidates.retain(|node| !self.transferred.contains_key(&(led.shard, *node)));
        }
        let planned = tokio::task::spawn_blocking(move || transfers(&shards)).await.unwrap_or_default();
        let has_any = !planned.is_empty();
        let mover = &self.mover;
        let moved = futures_util::stream::iter(planned).map(|(shard, to_node)| async move {
            let moved = mover.transfer(TransferLeaderRequest { shard, to_node }, Origin::Balancer).await;
            tracing::info!(shard, to_node, outcome = ?moved, "transferred a leader for balance");
            moved.ok().map(|()| ((shard, to_node), Instant::now()))
        });
        let moved: Vec<_> = moved.buffer_unordered(TRANSFERS_AT_ONCE).collect().await;
        self.transferred.extend(moved.into_iter().flatten());
        has_any
    }
}

/// Every shard costs CPU for each worker, so a large cluster gets about `shards` large ones. The margin keeps shards
/// that are a little above their even share from being split.
fn split_limit(least: u64, total_bytes: u64, shards: u64) -> u64 {
    total_bytes.checked_div(shards).map_or(least, |share| least.max(share + share / 4))
}

/// Plans off the runtime: with thousands of shards it takes tens of milliseconds.
pub(super) async fn plan(state: Arc<MetaState>, facts: Facts) -> Plan {
    let planned = tokio::task::spawn_blocking(move || Planner::new(&state, &facts).plan()).await;
    planned.unwrap_or_else(|error| Plan { obstacles: vec![(0, error.to_string())], ..Plan::default() })
}

/// Whether a replica of a lost node is being rebuilt.
fn is_repaired(group: &GroupPlacement) -> bool {
    group
        .replicas
        .iter()
        .any(|placed| placed.moving.is_some_and(|moving| moving.reason() == MoveReason::Repair))
}

/// The first move of each group, as far as the destinations have a free slot. A repair waits only for other repairs,
/// and the moves of `stalled` groups take no slot.
fn startable(
    state: &MetaState,
    facts: &Facts,
    stalled: &[u64],
    mut moves: Vec<ReplicaMove>,
) -> Vec<ReplicaMove> {
    // By node: the slots of all copies, and those of repairs.
    let mut copies: HashMap<u64, [usize; 2]> = HashMap::new();
    let slots = |group| if facts.bytes_of(group) > SHARED_COPY_BYTES_MAX { COPIES_PER_NODE } else { 1 };
    let take = |[all, repairs]: &mut [usize; 2], group, is_repair| {
        *all += slots(group);
        *repairs += usize::from(is_repair) * slots(group);
    };
    for group in state.groups.iter().filter(|group| !stalled.contains(&group.group)) {
        for successor in group.replicas.iter().filter(|r| r.moving.is_some()) {
            take(copies.entry(successor.node).or_default(), group.group, is_repaired(group));
        }
    }
    let mut seen = HashSet::new();
    moves.retain(|next| {
        let copies = copies.entry(next.to_node).or_default();
        let is_repair = next.reason() == MoveReason::Repair;
        let starts = seen.insert(next.group)
            && (next.to_node == 0 || copies[usize::from(is_repair)] < COPIES_PER_NODE)
            && check(state, next).is_ok();
        if starts {
            take(copies, next.group, is_repair);
        }
        starts
    });
    moves
}

#[cfg(test)]
mod tests {
    use evershard_meta::testing::{change, cluster, join};

    use super::*;

    #[test]
    fn a_stalled_repair_does_not_hold_up_the_next_one() {
        let mut state = cluster(3, 2, 3);
        join(&mut state, 4);
        let reason = MoveReason::Repair.into();
        let repair =
            |group| vec![ReplicaMove { group, from_node: 1, to_node: 4, reason, ..Default::default() }];
        assert_eq!(change(&mut state, Change::BeginMoves(BeginMoves { moves: repair(1) })), "");
        let facts = Facts { bytes: [(1, 1 << 30)].into(), ..Facts::default() };
        assert_eq!(startable(&state, &facts, &[], repair(2)), []);
        assert_eq!(startable(&state, &facts, &[1], repair(2)), repair(2));
    }

    #[test]
    fn ten_terabytes_on_64_nodes_end_in_four_shards_per_node() {
        let shards = |total: u64, aim| {
            (0..).map(|splits| 1 << splits).find(|n| total / n <= split_limit(6 << 30, total, aim))
        };
        assert_eq!(shards(10 << 40, 4 * 64), Some(256));
        assert_eq!(shards(10 << 40, 0), Some(2048));
        assert_eq!(shards(20 << 30, 4 * 64), Some(4));
    }
}
