//! Clients that outlive a rollback or a redeployment.
//!
//! Their pushes may fail. One that is acknowledged must be in the table that it named, and none may affect a new client.

use std::time::Duration;

use evershard::{ScanOptions, Table, definition};
use futures_util::future::join_all;
use tokio::time::timeout;

use crate::explore::finding::{Outcome, Stop};
use crate::explore::operations::tables::scan;
use crate::explore::world::World;

const NAMESPACE: &str = "survivors";
const PATIENCE: Duration = Duration::from_secs(3);
/// Enough for a push to reach every shard.
const ROWS: u64 = 16;
const NEW_TABLES_MAX: usize = 16;

/// Connects a client, which creates the table unless it exists, and pushes to it.
pub(super) async fn open(world: &World, name: &str) -> Outcome<Table> {
    let table = world.connect_to(NAMESPACE).await?.create_table(definition::sparse(name, 1, None)).await?;
    add(&table, 0).await?;
    Ok(table)
}

fn ids(batch: u64) -> Vec<u64> {
    (batch * ROWS..(batch + 1) * ROWS).collect()
}

pub(super) async fn add(table: &Table, batch: u64) -> Outcome {
    table.add(&ids(batch), &[1.0; ROWS as usize]).await?;
    Ok(())
}

/// Lets the old clients push between the pushes of new ones, and closes all of them.
pub(super) async fn check(world: &World, old: &[Table]) -> Outcome {
    // Where tables and sessions are counted, these take the numbers that the old clients still use.
    let mut new = vec![open(world, &world.unique_name("new")).await?];
    while new.len() < NEW_TABLES_MAX
        && old.iter().any(|old| new.iter().all(|new| new.number() < old.number()))
    {
        new.push(open(world, &world.unique_name("new")).await?);
    }
    let pushes = old.iter().zip(1..).map(|(table, batch)| timeout(PATIENCE, add(table, batch)));
    for ((table, batch), pushed) in old.iter().zip(1..).zip(join_all(pushes).await) {
        world.log(format_args!("    a surviving client pushes to {}: {pushed:?}", table.name()));
        let _ = timeout(PATIENCE, table.client().close()).await;
        if matches!(pushed, Ok(Ok(()))) {
            let rows = async { new[0].client().table(table.name()).await?.pull_vec(&ids(batch)).await }.await;
            if !rows.as_ref().is_ok_and(|rows| *rows == [1.0; ROWS as usize]) {
                let what =
                    format_args!("an old client's push was acknowledged, but {} has {rows:?}", table.name());
                return Err(Stop::wrong(NAMESPACE, what));
            }
        }
    }
    for table in new {
        add(&table, 0).await?;
        let (ids, rows) = scan(&table, ScanOptions::default()).await?;
        if rows != [2.0; ROWS as usize] {
            let what =
                format_args!("after two pushes of a new client, {} has {ids:?}: {rows:?}", table.name());
            return Err(Stop::wrong(NAMESPACE, what));
        }
        world.comparisons.update(|count| count + 1);
        table.client().close().await;
    }
    Ok(())
}
