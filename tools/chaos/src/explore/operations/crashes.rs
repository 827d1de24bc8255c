//! Faults that only the simulator has: a kill at the moment when a server reaches a failpoint, and a power cut.

use std::time::Duration;

use tokio::time::sleep;

use super::faults::Faulty;
use crate::error::ChaosError;
use crate::explore::finding::Outcome;
use crate::explore::turn::Turn;
use crate::explore::world::POWER;

/// Some points come after the operation has returned, such as the deletion of a replica.
const REACHED_WITHIN: Duration = Duration::from_secs(4);
const DOWN_FOR: Duration = Duration::from_millis(200);
/// Syncs hang for this long before a power cut, so that it has writes to lose.
const STALL: Duration = Duration::from_millis(100);

/// Runs `cause`. Victim 0 is the server that reaches the point, and any other number counts on from that one.
pub(crate) async fn at_point(
    turn: &Turn<'_>,
    point: &str,
    victim: u32,
    cause: impl Future<Output = Outcome<bool>>,
) -> Outcome<bool> {
    let world = turn.world;
    let Some(mut trap) = world.settings.host.set_trap(point) else { return Ok(false) };
    let is_over = tokio_util::sync::CancellationToken::new();
    let cause = async {
        let outcome = cause.await;
        is_over.cancel();
        outcome
    };
    let crash = async {
        let too_late = async {
            is_over.cancelled().await;
            sleep(REACHED_WITHIN).await;
        };
        let process = tokio::select! {
            biased;
            process = &mut trap => process.ok(),
            () = too_late => None,
        };
        drop(trap);
        let all = world.cluster.nodes();
        let Some(at) =
            all.iter().position(|node| process.is_some() && world.cluster.process(*node) == process)
        else {
            // It belongs to a clone or a drill.
            process.into_iter().for_each(|process| world.settings.host.resume(process));
            return Ok(false);
        };
        let (_faulty, power) = (Faulty::new(world), world.lock(POWER).await);
        let victim = all[(at + victim as usize) % all.len()];
        world.log(format_args!("    server {} is at {point}; killing {victim}", all[at]));
        world.cluster.kill(victim).await?;
        world.cluster.signal(all[at], libc::SIGCONT);
        drop(power);
        sleep(DOWN_FOR).await;
        let _power = world.lock(POWER).await;
        world.cluster.start_node(victim).await?;
        Ok(true)
    };
    Ok(tokio::try_join!(cause, crash)?.1)
}

/// Kills one server or all during `load`. Their logs lose writes that were not synced.
pub(crate) async fn cut_power(
    turn: &Turn<'_>,
    server: Option<u32>,
    load: impl Future<Output = Outcome<bool>>,
) -> Outcome<bool> {
    let (world, host) = (turn.world, &turn.world.settings.host);
    let directory = |node: &u64| world.dir.join(format!("node-{node}"));
    let cut = async {
        let (_faulty, power) = (Faulty::new(world), world.lock(POWER).await);
        let all = world.cluster.nodes();
        let victims = server.map_or_else(|| all.clone(), |pick| vec![all[pick as usize % all.len()]]);
        if !victims.iter().all(|node| host.stall_syncs(&directory(node))) {
            return Ok(false);
        }
        turn.begin();
        sleep(STALL).await;
        for node in &victims {
            world.cluster.kill(*node).await?;
            let path = directory(node);
            let lost = host.drop_unsynced(&path).map_err(|source| ChaosError::File {
                action: "undo writes in",
                path,
                source,
            })?;
            world.log(format_args!("    server {node} loses its power and {lost} writes"));
        }
        drop(power);
        sleep(DOWN_FOR).await;
        let _power = world.lock(POWER).await;
        for node in victims {
            world.cluster.start_node(node).await?;
        }
        Outcome::Ok(true)
    };
    Ok(tokio::try_join!(load, cut)?.1)
}
