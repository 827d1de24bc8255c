//! Faults that lose no data: those of `evershard-chaos run`, and an outage that outlasts the repair timer.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::explore::finding::Outcome;
use crate::explore::turn::Turn;
use crate::explore::world::{POWER, World};
use crate::fault::Fault;
use crate::strike::Strike;

/// How far an outage outlasts `replace_after_seconds`.
const REPAIR_TIME: Duration = Duration::from_secs(5);
const LEADER_WITHIN: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Target {
    Leader,
    Follower,
    MetaLeader,
}

/// Counts as a fault in progress until it is dropped.
pub(super) struct Faulty<'a>(&'a World);

impl<'a> Faulty<'a> {
    pub(super) fn new(world: &'a World) -> Self {
        world.watch.borrow_mut().faults += 1;
        Faulty(world)
    }
}

impl Drop for Faulty<'_> {
    fn drop(&mut self) {
        let mut watch = self.0.watch.borrow_mut();
        watch.faults -= 1;
        (watch.last_fault, watch.last_disturbance) = (self.0.now(), self.0.now());
    }
}

/// Lets the next steps start, and returns after `least` or when the operation is released, whichever is later.
pub(super) async fn hold(turn: &Turn<'_>, least: Duration) {
    turn.begin();
    match &turn.world.witness {
        Some(witness) => drop(witness.interruption().run_until_cancelled(sleep(least)).await),
        None => drop(tokio::join!(sleep(least), turn.release.cancelled())),
    }
}

/// Returns whether the fault hit what it was meant to.
pub(super) async fn strike(
    turn: &Turn<'_>,
    fault: Fault,
    target: Target,
    shard: u32,
    millis: u64,
) -> Outcome<bool> {
    let world = turn.world;
    if (world.cluster.nodes().len() as u64) < fault.servers_min() {
        return Ok(false);
    }
    let power = world.lock(POWER).await;
    // An election may be under way because of another fault.
    let deadline = world.now() + if world.witness.is_some() { LEADER_WITHIN } else { Duration::ZERO };
    let (look, shard, meant) = loop {
        let look = world.look().await;
        let shard = shard % look.shards().len().max(1) as u32;
        let meant = match target {
            Target::Leader => look.leader(shard),
            Target::Follower => look.follower(shard),
            Target::MetaLeader => look.meta_leader(),
        };
        if meant.is_some() || world.now() >= deadline {
            break (look, shard, meant);
        }
        turn.wait_for("a server to hit").await;
    };
    // Only a server that answers is sure to handle SIGTERM.
    let Some(node) = meant.or_else(|| look.answering().first().copied()) else { return Ok(false) };
    let _faulty = Faulty::new(world);
    let strike = Strike::hit(&world.cluster, fault, shard, node, &look).await?;
    drop(power);
    turn.hits(&strike.nodes, &look);
    hold(turn, Duration::from_millis(millis)).await;
    let _power = world.lock(POWER).await;
    Ok(strike.end(&world.cluster, &world.client()).await? && meant.is_some())
}

/// Keeps the largest minority of the servers down until their replicas are due to be replaced.
pub(crate) async fn outage(turn: &Turn<'_>, first: u32) -> Outcome<bool> {
    let (world, all) = (turn.world, turn.world.cluster.nodes());
    let minority = all.iter().cycle().skip(first as usize % all.len()).take((all.len() - 1) / 2);
    let away: Vec<u64> = minority.copied().collect();
    if away.is_empty() {
        return Ok(false);
    }
    let _faulty = Faulty::new(world);
    let power = world.lock(POWER).await;
    for node in &away {
        world.cluster.kill(*node).await?;
    }
    drop(power);
    world.log(format_args!("    servers {away:?} are down"));
    hold(turn, Duration::from_secs(world.setup.replace_after_seconds) + REPAIR_TIME).await;
    let _power = world.lock(POWER).await;
    for node in away {
        world.cluster.start_node(node).await?;
    }
    Ok(true)
}
