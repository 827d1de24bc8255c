//! Adding and draining nodes, moves, splits, the replica count and leader transfers. Each must finish by itself.

use std::time::Duration;

use evershard_proto::v1::change_placement_request::Change;
use evershard_proto::v1::{Placement, ShardDescription};
use tokio::time::timeout;

use super::tables;
use crate::explore::finding::Outcome;
use crate::explore::model::Family;
use crate::explore::placement::{describe, drain as drain_change, hosts, move_replica, nodes, shards};
use crate::explore::turn::Turn;
use crate::explore::world::{POWER, TOPOLOGY};

const NODES_MAX: usize = 6;
const LEARNER_WITHIN: Duration = Duration::from_millis(1500);
/// An idle client refreshes its list of servers every 20 seconds.
const CLIENT_REFRESH: Duration = Duration::from_secs(25);
/// The cluster may refuse a move, a split or a transfer, for example during another. It is skipped after this time.
const ACCEPTED_WITHIN: Duration = Duration::from_secs(3);

/// How an operation chooses its server.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Pick {
    Nth(u32),
    LeaderOf(u32),
}

impl Pick {
    pub(super) async fn among(self, turn: &Turn<'_>, nodes: &[u64]) -> Option<u64> {
        let look = turn.world.look().await;
        let node = match self {
            Pick::Nth(pick) => choose(nodes, pick),
            Pick::LeaderOf(shard) => {
                look.leader(shard).filter(|leader| nodes.contains(leader)).or(choose(nodes, shard))
            }
        };
        node.inspect(|node| turn.hits(&[*node], &look))
    }
}

/// Waits until the meta leader's placement satisfies `is_done`.
pub(super) async fn await_placement(
    turn: &Turn<'_>,
    what: &str,
    is_done: impl Fn(&Placement) -> bool,
) -> Placement {
    let attempt = async || match turn.world.cluster.placement(None).await {
        Ok(placement) if is_done(&placement) => Ok(placement),
        Ok(placement) => Err(format!("{what}: {}", describe(&placement))),
        Err(error) => Err(format!("{what}: {error}")),
    };
    turn.until(attempt).await
}

pub(super) async fn current(turn: &Turn<'_>) -> Placement {
    await_placement(turn, "the placement", |now| !shards(now).is_empty()).await
}

async fn request(turn: &Turn<'_>, change: Change) {
    turn.until(async || turn.world.cluster.placement(Some(change)).await).await;
    turn.world.log(format_args!("    recorded {change:?}"));
}

/// Lets the next steps start once new replicas exist, so that they meet the copy and not only the request.
async fn begin_copying(turn: &Turn<'_>) {
    let has_learner =
        async || turn.world.look().await.has_learner().then_some(()).ok_or("a new replica".to_owned());
    // A change can also need no new replica, or be over already.
    let _ = timeout(LEARNER_WITHIN, turn.until(has_learner)).await;
    turn.begin();
}

fn choose<T: Clone>(all: &[T], pick: u32) -> Option<T> {
    all.get(pick as usize % all.len().max(1)).cloned()
}

/// Starts a server and waits until it has joined. The caller holds the topology lock.
pub(super) async fn join(turn: &Turn<'_>) -> Outcome<u64> {
    let node = {
        let _power = turn.world.lock(POWER).await;
        turn.world.cluster.add_node().await?
    };
    await_placement(turn, &format!("server {node} to join"), |now| nodes(now).contains(&node)).await;
    turn.world.watch.borrow_mut().joined.insert(node, turn.world.now());
    turn.world.note_topology_change();
    turn.progress();
    Ok(node)
}

/// Waits until idle clients know a server other than `leaving`.
pub(super) async fn await_known_successor(turn: &Turn<'_>, leaving: u64) {
    let world = turn.world;
    let is_known =
        |node| world.watch.borrow().joined.get(&node).is_none_or(|at| *at + CLIENT_REFRESH < world.now());
    while !world.cluster.nodes().into_iter().any(|node| node != leaving && is_known(node)) {
        turn.wait_for("idle clients to learn of the new servers").await;
        turn.progress();
    }
}

/// Adds a server unless there are more servers than replicas of a shard. The caller holds the topology lock.
pub(super) async fn ensure_spare(turn: &Turn<'_>) -> Outcome {
    if turn.world.cluster.nodes().len() <= current(turn).await.replicas as usize {
        join(turn).await?;
    }
    Ok(())
}

pub(crate) async fn add_node(turn: &Turn<'_>) -> Outcome<bool> {
    let _topology = turn.world.lock(TOPOLOGY).await;
    if turn.world.cluster.nodes().len() >= NODES_MAX {
        return Ok(false);
    }
    turn.begin();
    join(turn).await?;
    Ok(true)
}

pub(crate) async fn drain(turn: &Turn<'_>, pick: Pick) -> Outcome<bool> {
    let world = turn.world;
    let _topology = world.lock(TOPOLOGY).await;
    let before = world.cluster.nodes();
    ensure_spare(turn).await?;
    let Some(node) = pick.among(turn, &before).await else { return Ok(false) };
    await_known_successor(turn, node).await;
    remove(turn, node).await;
    let _power = world.lock(POWER).await;
    world.cluster.destroy(node).await?;
    world.cluster.release(node);
    Ok(true)
}

/// Empties a live or dead server, and waits until the cluster no longer lists it.
pub(super) async fn remove(turn: &Turn<'_>, node: u64) {
    request(turn, drain_change(node, true)).await;
    begin_copying(turn).await;
    await_placement(turn, &format!("the removal of server {node}"), |now| !nodes(now).contains(&node)).await;
    turn.world.note_topology_change();
}

pub(crate) async fn set_replicas(turn: &Turn<'_>, count: u32) -> Outcome<bool> {
    let world = turn.world;
    let _topology = world.lock(TOPOLOGY).await;
    let count = if count == current(turn).await.replicas { count % 3 + 1 } else { count.max(1) };
    while world.cluster.nodes().len() < count as usize {
        join(turn).await?;
    }
    request(turn, Change::Replicas(count)).await;
    begin_copying(turn).await;
    let has_count = |shard: &ShardDescription| shard.replicas.len() == count as usize;
    let is_done = |now: &Placement| now.running.is_empty() && shards(now).iter().all(has_count);
    await_placement(turn, &format!("{count} replicas"), is_done).await;
    world.note_topology_change();
    Ok(true)
}

pub(crate) async fn move_one(turn: &Turn<'_>, shard: u32, from: Pick, to: u32) -> Outcome<bool> {
    let world = turn.world;
    let topology = world.lock(TOPOLOGY).await;
    ensure_spare(turn).await?;
    let Some(shard) = choose(shards(&current(turn).await), shard) else { return Ok(false) };
    let (used, free): (Vec<u64>, Vec<u64>) =
        world.cluster.nodes().into_iter().partition(|node| hosts(&shard, *node));
    let (Some(from), Some(to)) = (from.among(turn, &used).await, choose(&free, to)) else { return Ok(false) };
    if timeout(ACCEPTED_WITHIN, request(turn, move_replica(shard.shard, from, to))).await.is_err() {
        return Ok(false);
    }
    begin_copying(turn).await;
    drop(topology);
    let is_done = |now: &Placement| now.running.iter().all(|running| running.group != shard.group);
    let after = await_placement(turn, &format!("the move of shard {}", shard.shard), is_done).await;
    world.note_topology_change();
    // If a fault kept `to` silent, repair may have chosen another server.
    Ok(shards(&after).iter().any(|of| of.shard == shard.shard && hosts(of, to)))
}

pub(crate) async fn split(turn: &Turn<'_>, shard: u32) -> Outcome<bool> {
    let world = turn.world;
    let Some(shard) = choose(shards(&current(turn).await), shard) else { return Ok(false) };
    let middle = shard.range_start + (shard.range_end - shard.range_start) / 2;
    let capped = world.lock(Family::MaxRows.name()).await;
    world.model.borrow_mut().ranges.extend([(shard.range_start, middle), (middle + 1, shard.range_end)]);
    tables::apply_cap(world, world.now());
    drop(capped);
    if timeout(ACCEPTED_WITHIN, request(turn, Change::Split(shard.group))).await.is_err() {
        return Ok(false);
    }
    turn.begin();
    let is_done = |now: &Placement| now.splits.iter().all(|split| split.group != shard.group);
    let after = await_placement(turn, &format!("the split of shard {}", shard.shard), is_done).await;
    Ok(shards(&after).iter().all(|of| of.group != shard.group))
}

pub(crate) async fn transfer_leader(turn: &Turn<'_>, shard: u32, to: u32) -> Outcome<bool> {
    let look = turn.world.look().await;
    let Some(shard) = choose(look.shards(), shard) else { return Ok(false) };
    let others =
        shard.replicas.iter().map(|replica| replica.node).filter(|n| Some(*n) != look.leader(shard.shard));
    let Some(to) = choose(&others.collect::<Vec<u64>>(), to) else { return Ok(false) };
    turn.begin();
    let transfer = async {
        turn.world.client().admin().transfer_leader(shard.shard, to).await.ok()?;
        let leads = async || turn.world.look().await.leader(shard.shard).filter(|leader| *leader == to);
        Some(turn.until(async || leads().await.ok_or(format!("server {to} to lead"))).await)
    };
    Ok(matches!(timeout(ACCEPTED_WITHIN, transfer).await, Ok(Some(_))))
}

/// Ends an upgrade. The command needs an answer from every server.
pub(crate) async fn raise_version(turn: &Turn<'_>) -> Outcome<bool> {
    turn.begin();
    loop {
        let reply = turn.world.ctl(&["cluster", "raise-version", "--yes"]).await?;
        if reply.is_success() {
            return Ok(true);
        }
        turn.wait_for(format_args!("a higher cluster version: {}", reply.text())).await;
    }
}
