//! Lost disks: one that is replaced, and a node that is gone for good.
//!
//! The guarantees cover one lost disk at a time, so each loss first waits until every group has all its voters.

use std::time::Duration;

use evershard_proto::v1::Placement;

use super::any_reads;
use super::faults::{Faulty, hold};
use super::placement::{Pick, await_known_successor, await_placement, current, ensure_spare, remove};
use crate::explore::finding::Outcome;
use crate::explore::placement::{describe, hosts, shards};
use crate::explore::turn::Turn;
use crate::explore::world::{POWER, TOPOLOGY};

/// Waits until every server is ready, no replica is being replaced, and each one votes.
pub(super) async fn await_whole(turn: &Turn<'_>) -> Placement {
    let world = turn.world;
    let is_whole = async || {
        let (look, placement) = (turn.look_while_refilling().await, world.cluster.placement(None).await?);
        look.is_ready(world.cluster.nodes().len())?;
        look.has_all_voters(placement.replicas as usize)?;
        let is_still =
            placement.running.is_empty() && (placement.balance_paused || placement.planned.is_empty());
        if is_still { Ok(placement) } else { Err(format!("moves to finish: {}", describe(&placement))) }
    };
    let placement = turn.until(is_whole).await;
    turn.progress();
    placement
}

/// A server that hosts a shard, if the cluster can afford to lose its disk. The caller holds the topology lock.
pub(super) async fn choose_victim(turn: &Turn<'_>, pick: Pick) -> Option<u64> {
    let placement = await_whole(turn).await;
    let is_used = |node: &u64| shards(&placement).iter().any(|shard| hosts(shard, *node));
    let used: Vec<u64> = turn.world.cluster.nodes().into_iter().filter(is_used).collect();
    if placement.replicas >= 3 { pick.among(turn, &used).await } else { None }
}

/// Restarts a server with an empty disk. If it `is_read`, clients ask it for rows at once.
pub(crate) async fn wipe(turn: &Turn<'_>, pick: u32, is_read: bool) -> Outcome<bool> {
    let world = turn.world;
    let topology = world.lock(TOPOLOGY).await;
    let Some(node) = choose_victim(turn, Pick::Nth(pick)).await else { return Ok(false) };
    let (faulty, power) = (Faulty::new(world), world.lock(POWER).await);
    let before = world.now();
    world.cluster.wipe(node).await?;
    world.watch.borrow_mut().wiped.insert(node, before);
    drop(power);
    world.log(format_args!("    server {node} is wiped"));
    hold(turn, Duration::ZERO).await;
    let power = world.lock(POWER).await;
    world.cluster.start_node(node).await?;
    drop((faulty, power));
    world.note_topology_change();
    drop(topology);
    if is_read {
        any_reads::check_rebuilt(world, node).await?;
    }
    Ok(true)
}

/// Destroys a server. Automatic repair must rebuild its replicas while the load goes on.
pub(crate) async fn lose(turn: &Turn<'_>, pick: Pick) -> Outcome<bool> {
    let world = turn.world;
    let _topology = world.lock(TOPOLOGY).await;
    if current(turn).await.replicas < 3 {
        return Ok(false);
    }
    ensure_spare(turn).await?;
    let Some(node) = choose_victim(turn, pick).await else { return Ok(false) };
    await_known_successor(turn, node).await;
    let power = world.lock(POWER).await;
    world.watch.borrow_mut().repairs += 1;
    world.cluster.destroy(node).await?;
    drop(power);
    turn.begin();
    let is_repaired = |now: &Placement| shards(now).iter().all(|shard| !hosts(shard, node));
    await_placement(turn, &format!("the repair of lost server {node}"), is_repaired).await;
    turn.progress();
    remove(turn, node).await;
    world.cluster.release(node);
    world.watch.borrow_mut().repairs -= 1;
    Ok(true)
}
