//! Reads with consistency "any". They may be stale, but a rebuilt replica has every write from before its disk was lost.

use std::time::Duration;

use evershard::{Consistency, ScanOptions};
use futures_util::future::try_join_all;
use tokio::time::{sleep, timeout};

use super::tables;
use crate::explore::ctl::add_rows;
use crate::explore::finding::{Outcome, Stop};
use crate::explore::model::Seen;
use crate::explore::turn::Turn;
use crate::explore::world::{Handle, World};

/// A server need not answer: it may be down, or lack a replica.
const PATIENCE: Duration = Duration::from_millis(500);
const REBUILT_WITHIN: Duration = Duration::from_secs(5);
const RETRY_AFTER: Duration = Duration::from_millis(20);
const PAUSE: Duration = Duration::from_millis(200);

/// Reads from one server, or from those that the client picks. In the background it goes on to the next until it is released.
pub(crate) async fn read(turn: &Turn<'_>, pick: u32) -> Outcome<bool> {
    turn.is_load.set(true);
    turn.begin();
    for round in (0..).take_while(|round| *round == 0 || turn.repeats()) {
        let (nodes, at) = (turn.world.cluster.nodes(), u64::from(pick) + round);
        check_all(turn.world, nodes.get(at as usize % (nodes.len() + 1)).copied(), PATIENCE).await?;
        sleep(turn.world.pause(PAUSE, round)).await;
    }
    Ok(true)
}

/// Checks the first answers of a server that has just started with an empty disk.
pub(super) async fn check_rebuilt(world: &World, node: u64) -> Outcome {
    check_all(world, Some(node), REBUILT_WITHIN).await
}

async fn check_all(world: &World, node: Option<u64>, patience: Duration) -> Outcome {
    // The others have a model of another kind, or are many and alike.
    let is_read = |name: &&String| !name.starts_with("job-") && !name.starts_with("small-");
    let names = Vec::from_iter(world.handles.borrow().keys().filter(is_read).cloned());
    let all = try_join_all(names.iter().map(|name| check(world, name, node)));
    timeout(patience, all).await.map_or(Ok(()), |checked| checked.map(drop))
}

/// Waits for an answer, without a deadline of its own.
async fn check(world: &World, name: &str, node: Option<u64>) -> Outcome {
    let from = node.and_then(|node| world.watch.borrow().wiped.get(&node).copied()).unwrap_or_default();
    let options = ScanOptions { consistency: Consistency::Any, node, ..ScanOptions::default() };
    let (ids, values) = loop {
        let Some(Handle::Sparse(table)) = world.handle(name) else { return Ok(()) };
        let read = if rand::random() {
            tables::scan(&table, options).await
        } else {
            tables::pull(world, &table, options).await
        };
        match read {
            Ok(rows) => break rows,
            Err(_) => sleep(RETRY_AFTER).await,
        }
    };
    world.comparisons.update(|count| count + 1);
    let mut seen = Seen::new();
    add_rows(&mut seen, &ids, &values)
        .and_then(|()| world.model.borrow().check_rows_apart(name, world.since(from), &seen))
        .map_err(|error| Stop::wrong(name, format_args!("in a read (Any) of server {node:?}, {error}")))
}
