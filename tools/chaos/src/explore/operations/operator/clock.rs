//! A wall clock that jumps and is corrected later. It is not counted as a fault, so it excuses no failure.

use std::time::Duration;

use super::save;
use crate::explore::finding::Outcome;
use crate::explore::model::NEVER;
use crate::explore::operations::faults::hold;
use crate::explore::turn::Turn;
use crate::explore::world::World;

/// Corrects the clock when it is dropped.
struct WrongClock<'a>(&'a World);

impl Drop for WrongClock<'_> {
    fn drop(&mut self) {
        self.0.settings.host.offset_wall_clock(None, 0);
        self.0.watch.borrow_mut().clock_wrong_until = self.0.now();
    }
}

/// Steps the clock of one server until it restarts, or of all servers and tools. Checkpoints from before, during and
/// after that must be listed in this order.
pub(super) async fn step(turn: &Turn<'_>, node: Option<u32>, seconds: i64) -> Outcome<bool> {
    let world = turn.world;
    save(turn).await?;
    let running =
        Vec::from_iter(world.cluster.nodes().into_iter().filter_map(|node| world.cluster.process(node)));
    let process = node.and_then(|pick| running.get(pick as usize % running.len().max(1)).copied());
    world.settings.host.offset_wall_clock(process, seconds);
    world.watch.borrow_mut().clock_wrong_until = NEVER;
    let wrong = WrongClock(world);
    turn.begin();
    save(turn).await?;
    hold(turn, Duration::ZERO).await;
    drop(wrong);
    save(turn).await?;
    Ok(true)
}
