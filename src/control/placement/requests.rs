//! Operators' requests about placement: checks them against the nodes' health, and records them in the meta group.

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::capacity;
use evershard_meta::moves::{self, is_draining, move_of};
use evershard_meta::splits::{free_shards, upper_shard};
use evershard_meta::state::{find_group, serving};
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::replica::MetaView;
use evershard_node::routing::routing_table;
use evershard_proto::v1::change_placement_request::Change as Request;
use evershard_proto::v1::placement_command::Change;
use evershard_proto::v1::{
    BeginMoves, ErrorKind, GroupPlacement, MetaState, MoveReason, Placement, ReplicaMove, ShardSplit,
};

use super::balancer::plan;
use super::facts::{Facts, Health};
use super::planner::Planner;
use super::survey::{Survey, Surveyor};
use super::transfer::pin;

const RECORD_WITHIN: Duration = Duration::from_secs(10);

/// Answers on the meta leader.
#[derive(new)]
pub struct PlacementRequests {
    config: Arc<ServerConfig>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    surveyor: Arc<Surveyor>,
}

impl PlacementRequests {
    /// What runs and what is planned.
    pub async fn describe(&self) -> Result<Placement, RequestError> {
        let (state, survey) = self.look().await?;
        let (copies, facts) = (survey.copies(), survey.facts);
        let plan = plan(Arc::clone(&state), facts.clone()).await;
        let running =
            state.groups.iter().flat_map(|g| g.replicas.iter().filter_map(|placed| move_of(g, placed)));
        let mut free = free_shards(&state);
        let splits = state.pending_splits.iter().filter_map(|split| {
            let (parent, group) = (find_group(&state, split.group)?, split.group);
            let new_shard = upper_shard(&state, split).or_else(|| free.next())?;
            Some(ShardSplit { shard: parent.shard, group, new_shard, bytes: facts.bytes_of(group) })
        });
        let waits = plan.waits_for.map(|node| format!("nothing is balanced while node {node} is down"));
        let is_up = |node| facts.health(node) == Health::Up;
        Ok(Placement {
            replicas: state.replicas,
            previous_replicas: state.former_replicas,
            balance_paused: state.balance_paused || !self.config.auto_balance,
            draining: state.draining.clone(),
            running: running.map(|next| ReplicaMove { bytes: facts.bytes_of(next.group), ..next }).collect(),
            planned: plan.moves,
            copies,
            splits: splits.collect(),
            obstacles: plan.obstacles.into_iter().map(|(_, why)| why).chain(waits).collect(),
            routing: Some(routing_table(&state, &self.view.leaders(), is_up)),
        })
    }

    /// Records a change, or refuses it and changes nothing.
    pub async fn change(&self, request: Request) -> Result<(), RequestError> {
        self.view.leading_meta()?;
        // A request that is already fulfilled, or is refused here, logs no change.
        self.proposer.admit_attempt(Instant::now() + RECORD_WITHIN).await?;
        let (state, Survey { facts, .. }) = self.look().await?;
        let invalid = |why| RequestError::new(ErrorKind::Invalid, why);
        let changes = self.translate(&state, &facts, request).map_err(invalid)?;
        let mut after = MetaState::clone(&state);
        for change in &changes {
            moves::make(&mut after, change.clone()).map_err(invalid)?;
        }
        let concerned = match request {
            Request::Drain(exit) if !is_draining(&state, exit.node) => Some(exit.node),
            Request::Replicas(_) if after.replicas > state.replicas => Some(0),
            _ => None,
        };
        let obstacles = plan(Arc::new(after), facts.clone()).await.obstacles;
        if let Some((_, why)) = obstacles.into_iter().find(|(node, _)| Some(*node) == concerned) {
            return Err(invalid(why));
        }
        let deadline = Instant::now() + RECORD_WITHIN;
        for change in changes {
            self.proposer.change_placement(change, deadline).await?;
        }
        Ok(())
    }

    async fn look(&self) -> Result<(Arc<MetaState>, Survey), RequestError> {
        let term = self.view.leading_meta()?;
        let before = self.view.meta_state();
        let survey = self.surveyor.take(&before, term).await;
        let state = self.view.meta_state();
        // A node that joined meanwhile was not asked, and would count as down.
        let survey =
            if state.nodes == before.nodes { survey } else { self.surveyor.take(&state, term).await };
        Ok((state, survey))
    }

    fn translate(&self, state: &MetaState, facts: &Facts, request: Request) -> Result<Vec<Change>, String> {
        Ok(vec![match request {
            Request::Drain(exit) => Change::Drain(exit),
            Request::CancelDrain(node) => Change::CancelDrain(node),
            Request::Move(wanted) => return manual_move(state, facts, wanted),
            Request::CancelMove(shard) => Change::CancelMove(find_shard(state, shard)?.group),
            Request::Replicas(count) => Change::Replicas(count),
            Request::Balance(true) if !self.config.auto_balance => {
                return Err("the servers run with --auto-balance=false".into());
            }
            Request::Balance(is_on) => Change::Balance(is_on),
            Request::Split(group) => {
                find_group(state, group).map_or(Ok(()), |parent| facts.check_split(parent))?;
                capacity::check_table_shards(state, 0, 1)?;
                Change::BeginSplit(group)
            }
            Request::CancelSplit(group) => Change::CancelSplit(group),
        }])
    }
}

fn find_shard(state: &MetaState, shard: u32) -> Result<&GroupPlacement, String> {
    serving(state).find(|group| group.shard == shard).ok_or_else(|| format!("there is no shard {shard}"))
}

fn manual_move(state: &MetaState, facts: &Facts, wanted: ReplicaMove) -> Result<Vec<Change>, String> {
    let group = find_shard(state, wanted.shard)?;
    let replicas = &group.replicas;
    let stay = replicas.iter().filter(|r| !r.leaving && replicas.iter().all(|s| s.replaces != r.replica));
    let stay: Vec<u64> = stay.map(|placed| placed.node).collect();
    if wanted.to_node == 0 {
        return Err("a move needs a destination".into());
    }
    if stay.contains(&wanted.to_node) && !stay.contains(&wanted.from_node) {
        return Ok(Vec::new());
    }
    let planner = Planner::new(state, facts);
    let from = |from_node| ReplicaMove {
        group: group.group,
        from_node,
        reason: MoveReason::Manual.into(),
        ..wanted
    };
    let load = |node: u64| serving(state).filter(|g| g.replicas.iter().any(|r| r.node == node)).count();
    let preference =
        |node: &u64| (planner.check(&from(*node)).is_ok(), facts.health(*node) != Health::Up, load(*node));
    let source =
        Some(wanted.from_node).filter(|node| *node != 0).or_else(|| stay.into_iter().max_by_key(preference));
    let next = from(source.unwrap_or(0));
    moves::check(state, &next)?;
    planner.check(&next)?;
    Ok(vec![pin(group.group, next.to_node), Change::BeginMoves(BeginMoves { moves: vec![next] })])
}
