//! Lost disks: one that is replaced, a node that is gone for good, and all but one with an unsafe recovery.
//!
//! The guarantees cover one lost disk at a time, so each loss first waits until every group has all its voters.

use std::time::Duration;

use evershard_proto::v1::Placement;

use super::faults::{Faulty, hold};
use super::jobs::Job;
use super::placement::{await_known_successor, await_placement, current, ensure_spare, remove};
use super::tables::{self, Reading};
use crate::explore::finding::Outcome;
use crate::explore::world::{POWER, TOPOLOGY, Turn};
use crate::reshape::{describe, hosts, shards};

/// Waits until every server is ready, no replica is being replaced, and each one votes.
async fn await_whole(turn: &Turn<'_>) -> Placement {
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
async fn choose_victim(turn: &Turn<'_>, pick: u32) -> Option<u64> {
    let placement = await_whole(turn).await;
    let is_used = |node: &u64| shards(&placement).iter().any(|shard| hosts(shard, *node));
    let used: Vec<u64> = turn.world.cluster.nodes().into_iter().filter(is_used).collect();
    (placement.replicas >= 3).then(|| used[pick as usize % used.len()])
}

/// Restarts a server with an empty disk.
pub(crate) async fn wipe(turn: &Turn<'_>, pick: u32) -> Outcome<bool> {
    let world = turn.world;
    let _topology = world.lock(TOPOLOGY).await;
    let Some(node) = choose_victim(turn, pick).await else { return Ok(false) };
    let (faulty, power) = (Faulty::new(world), world.lock(POWER).await);
    world.cluster.wipe(node).await?;
    drop(power);
    world.log(format_args!("    server {node} is wiped"));
    hold(turn, Duration::ZERO).await;
    let power = world.lock(POWER).await;
    world.cluster.start_node(node).await?;
    drop((faulty, power));
    world.note_structural_change();
    Ok(true)
}

/// Destroys a server. Automatic repair must rebuild its replicas while the load goes on.
pub(crate) async fn lose(turn: &Turn<'_>, pick: u32) -> Outcome<bool> {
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
    world.watch.borrow_mut().repairs -= 1;
    Ok(true)
}

/// Wipes all servers but one that hosts every shard, recovers from it, and refills the others.
///
/// Only what was acknowledged since all replicas were last current may be lost. The model does not follow a rollback
/// of tables, jobs or nodes, so after a change of those the survivor first catches up.
pub(crate) async fn unsafe_recover(turn: &Turn<'_>, pick: u32) -> Outcome<bool> {
    let world = turn.world;
    let _topology = world.lock(TOPOLOGY).await;
    let mut jobs = Vec::new();
    for job in Job::all() {
        jobs.push(world.lock(&job.name()).await);
    }
    let _data = world.data.write().await;
    let (all, mut placement) = (world.cluster.nodes(), current(turn).await);
    // Where every server hosts every shard, no replica can have moved.
    let is_everywhere = all.len() == placement.replicas as usize && placement.running.is_empty();
    if !is_everywhere || world.watch.borrow().synced <= world.watch.borrow().last_structural_change {
        placement = await_whole(turn).await;
        world.note_structural_change();
    }
    let is_synced = async || {
        let look = world.look().await;
        look.has_current_meta_group(all.len())?;
        let watch = world.watch.borrow();
        (watch.synced > watch.last_structural_change).then_some(look).ok_or("replicas to catch up".to_owned())
    };
    let look = turn.until(is_synced).await;
    let hosts_all =
        |node: &u64| look.votes_in_meta(*node) && look.shards().iter().all(|shard| hosts(shard, *node));
    let mut able: Vec<u64> = all.iter().copied().filter(hosts_all).collect();
    // With two replicas, the one that is left is not a majority either.
    if able.is_empty() || placement.replicas < 2 {
        return Ok(false);
    }
    let first = pick as usize % able.len();
    able.rotate_left(first);
    // The hardest case is a survivor that lags.
    let survivor = able.iter().copied().find(|node| look.lags(*node)).unwrap_or(able[0]);
    let lost: Vec<u64> = all.iter().copied().filter(|node| *node != survivor).collect();
    let cluster_id = placement.routing.map(|routing| routing.cluster_id).unwrap_or_default();

    let (faulty, power) = (Faulty::new(world), world.lock(POWER).await);
    world.era.update(|era| era + 1);
    let synced = world.watch.borrow().synced;
    world.model.borrow().may_lose(synced);
    world.watch.borrow_mut().has_lost_entries = true;
    world.log(format_args!("    server {survivor} survives; it was current at {synced:.2?}"));
    for node in &lost {
        world.cluster.kill(*node).await?;
    }
    for node in &lost {
        world.cluster.wipe(*node).await?;
    }
    drop((faulty, power));
    turn.begin();
    let url = world.cluster.endpoint(survivor);
    let names = lost.iter().map(u64::to_string).collect::<Vec<String>>().join(",");
    let words = ["--survivor", &url, "--lost-nodes", &names, "--cluster-id", &cluster_id, "--yes"];
    loop {
        let reply = world.ctl(&[&["cluster", "unsafe-recover"][..], &words].concat()).await?;
        if reply.is_success() {
            break;
        }
        turn.wait_for(format_args!("the recovery: {}", reply.text())).await;
    }
    let power = world.lock(POWER).await;
    for node in lost {
        world.cluster.start_node(node).await?;
    }
    drop(power);
    world.reconnect().await?;
    let handles = world.handles.borrow().clone();
    for (name, handle) in handles {
        tables::reopen(turn, &name, handle.number()).await;
    }
    tables::apply_cap(world, synced);
    world.note_structural_change();
    turn.waiting_for.replace(format!("the rows of survivor {survivor}"));
    tables::check_all(turn, Reading::Scan).await?;
    Ok(true)
}
