//! Raising and lowering the eviction rule of a table that is in use.

use std::time::Duration;

use evershard_proto::key::mix64;
use tokio::time::sleep;

use super::tables::{self, Reading};
use crate::explore::finding::Outcome;
use crate::explore::model::{Change, Contents, Family};
use crate::explore::turn::Turn;
use crate::explore::world::{EVICTION_INTERVAL, Handle};

/// See [`Family::eviction_scaled`]. Most are near 100, where a miscount changes what is evicted.
const PERCENTS: [u64; 8] = [50, 75, 100, 100, 110, 125, 150, 300];
const ROUNDS_MAX: u64 = 10;

/// Pushes and then changes the rule, `times` times, and in the background until it is released.
pub(crate) async fn change(turn: &Turn<'_>, family: Family, times: u64, salt: u64) -> Outcome<bool> {
    turn.is_load.set(true);
    for round in (0..ROUNDS_MAX).take_while(|round| *round < times || turn.repeats()) {
        let (ids, number) = tables::draw(turn.world, family, salt, round);
        tables::write_once(turn, family.name(), family, Change::Push, &ids, number).await?;
        let random = mix64(!(salt << 32 | round));
        sleep(Duration::from_millis((random >> 32) % (2 * EVICTION_INTERVAL.as_millis() as u64))).await;
        set_rule(turn, family, PERCENTS[random as usize % PERCENTS.len()]).await?;
    }
    Ok(true)
}

async fn set_rule(turn: &Turn<'_>, family: Family, percent: u64) -> Outcome {
    let (world, name) = (turn.world, family.name());
    let _catalog = world.catalog.read().await;
    let _name = tables::lock_name(world, name).await;
    let _writer = world.lock(name).await;
    let contents = world.model.borrow().current(name);
    let (Some(Handle::Sparse(table)), Some(Contents::Rows(rows))) = (world.handle(name), contents) else {
        return Ok(());
    };
    let rule =
        family.eviction_scaled(percent, tables::check(world, name, Reading::Linearizable).await?.len());
    world.log(format_args!("    table {name} gets {rule:?}"));
    rows.borrow_mut().begin_rule(rule, world.now());
    tables::apply_cap(world, world.now());
    turn.until(async || table.set_rules(None, Some(rule)).await.map_err(|error| error.to_string())).await;
    let from = world.now();
    let seen = tables::check(world, name, Reading::Linearizable).await?;
    rows.borrow_mut().end_rule(rule, world.since(from), &seen);
    tables::apply_cap(world, from);
    Ok(())
}
