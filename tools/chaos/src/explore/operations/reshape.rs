//! The placement operations as faults of `evershard-chaos run`: each starts on a settled cluster, and must leave one.

use super::placement::{self, Pick, await_placement, join};
use super::{faults, losses};
use crate::explore::finding::Outcome;
use crate::explore::placement::{has_share, is_settled};
use crate::explore::turn::Turn;
use crate::explore::world::TOPOLOGY;
use crate::fault::Fault;

/// The cluster has at most this many servers more than at the start.
const EXTRA_NODES_MAX: u64 = 2;

/// Carries out any fault, and tells the witness.
pub(crate) async fn inject(
    turn: &Turn<'_>,
    fault: Fault,
    target: faults::Target,
    shard: u32,
    millis: u64,
) -> Outcome<bool> {
    let counts = if fault.changes_placement() {
        prepare(turn, fault).await?;
        turn.fault.set(Some(fault));
        reshape(turn, fault, shard).await?
    } else {
        turn.fault.set(Some(fault));
        faults::strike(turn, fault, target, shard, millis).await?
    };
    let Some(witness) = &turn.world.witness else { return Ok(turn.began.get().is_some()) };
    turn.hit.get().into_iter().for_each(|number| witness.ended(number, counts));
    Ok(counts)
}

/// Keeps the number of servers near the initial one.
async fn prepare(turn: &Turn<'_>, fault: Fault) -> Outcome {
    let (count, initial) = (turn.world.cluster.nodes().len() as u64, turn.world.setup.nodes);
    if matches!(fault, Fault::Lose | Fault::Drain) && count <= initial {
        let _topology = turn.world.lock(TOPOLOGY).await;
        join(turn).await?;
    } else if fault == Fault::Add && count >= initial + EXTRA_NODES_MAX {
        placement::drain(turn, Pick::Nth(count as u32 - 1)).await?;
    }
    await_placement(turn, "earlier moves to finish", is_settled).await;
    turn.progress();
    Ok(())
}

async fn reshape(turn: &Turn<'_>, fault: Fault, shard: u32) -> Outcome<bool> {
    let (world, leader) = (turn.world, Pick::LeaderOf(shard));
    let counts = match fault {
        Fault::Lose => losses::lose(turn, leader).await?,
        Fault::Drain => placement::drain(turn, leader).await?,
        Fault::Move => placement::move_one(turn, shard, leader, 0).await?,
        Fault::Split => {
            leader.among(turn, &world.cluster.nodes()).await;
            placement::split(turn, shard).await?
        }
        _ => {
            let (_topology, look) = (world.lock(TOPOLOGY).await, world.look().await);
            turn.begin();
            let node = join(turn).await?;
            turn.hits(&[node], &look);
            await_placement(turn, &format!("new server {node} to get its share"), |now| has_share(now, node))
                .await;
            true
        }
    };
    turn.progress();
    await_placement(turn, "placement work to end", is_settled).await;
    Ok(counts)
}
