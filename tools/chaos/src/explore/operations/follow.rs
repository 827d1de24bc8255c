//! A namespace that follows the checkpoints of the default one.

use std::collections::BTreeMap;
use std::time::Duration;

use evershard::{ScanOptions, Table, definition};
use serde::Deserialize;
use tokio::time::timeout;

use super::{backups, tables};
use crate::explore::ctl::add_rows;
use crate::explore::finding::{Outcome, Stop};
use crate::explore::model::{BLOCKS, Change, Family, Seen};
use crate::explore::turn::Turn;
use crate::explore::world::World;

const COPY: &str = "copy";
/// A user's table beside the copies, whose row 0 is 1.
const FOREIGN: &str = "foreign";

#[derive(Deserialize)]
struct Followed {
    checkpoint: String,
}

/// Changes a few rows and takes a checkpoint, `rounds` times. The copy follows some of them, and must then equal their exports.
/// With `patience_ms`, a follower is killed after that time before each one that finishes.
pub(crate) async fn run(
    turn: &Turn<'_>,
    rounds: u32,
    beside_foreign: bool,
    patience_ms: Option<u64>,
) -> Outcome<bool> {
    let world = turn.world;
    for round in 0..rounds {
        let change = if round % 3 == 1 { Change::Remove } else { Change::Push };
        tables::write_once(turn, Family::Plain.name(), Family::Plain, change, &[(round / 2).into()], 1.0)
            .await?;
        let _catalog = world.catalog.read().await;
        backups::create(turn, false, true).await?;
        if round >= 2 && round % 5 != 2 {
            continue;
        }
        catch_up(turn, beside_foreign, patience_ms).await?;
    }
    Ok(true)
}

/// Brings the copy to the newest checkpoint, and compares the two.
pub(super) async fn catch_up(turn: &Turn<'_>, beside_foreign: bool, patience_ms: Option<u64>) -> Outcome {
    let world = turn.world;
    let words = ["--namespace", COPY, "checkpoint", "follow", "--once", "--output=json"];
    let words = [&words[..], &["--from", &world.url, "--from-namespace", "default"]].concat();
    // The copy has one writer, and the comparison needs it to stand still.
    let _copy = world.lock("/copy").await;
    let foreign = if beside_foreign { Some(create_foreign(world).await?) } else { None };
    if let Some(millis) = patience_ms {
        timeout(Duration::from_millis(millis), world.ctl(&words)).await.ok().transpose()?;
    }
    let Followed { checkpoint } = loop {
        let from = world.now();
        let reply = world.ctl(&words).await?;
        match serde_json::from_str(&reply.stdout) {
            Ok(followed) if reply.is_success() => break followed,
            _ if reply.code == Some(3)
                || reply.text().contains("fenced")
                || world.was_disturbed(from).await =>
            {
                turn.wait_for(format_args!("the follower: {}", reply.text())).await;
            }
            _ => return Err(Stop::failed(format_args!("cannot follow: {}", reply.text()))),
        }
    };
    if let Some(foreign) = foreign {
        expect_untouched(&foreign).await?;
    }
    expect_equal(world, &checkpoint).await?;
    turn.progress();
    Ok(())
}

async fn create_foreign(world: &World) -> Outcome<Table> {
    let table = world.connect_to(COPY).await?.create_table(definition::sparse(FOREIGN, 1, None)).await?;
    table.assign(&[0], &[1.0]).await?;
    Ok(table)
}

/// Also drops the table.
async fn expect_untouched(foreign: &Table) -> Outcome {
    let (client, found) = (foreign.client(), foreign.pull_vec(&[0]).await);
    if !found.as_ref().is_ok_and(|row| *row == [1.0]) {
        return Err(Stop::wrong(
            FOREIGN,
            format_args!("a follower left {found:?} of a table that is no copy"),
        ));
    }
    client.drop_table(FOREIGN).await?;
    client.close().await;
    Ok(())
}

async fn expect_equal(world: &World, checkpoint: &str) -> Outcome {
    let exported = backups::export(world, checkpoint, &[]).await?;
    let wanted: BTreeMap<String, Seen> =
        exported.into_iter().map(|(name, table)| (name, table.rows)).collect();
    let (client, mut found) = (world.connect_to(COPY).await?, BTreeMap::new());
    for table in
        client.admin().confirmed_routing().await?.tables.into_iter().filter_map(|table| table.definition)
    {
        let (name, mut rows) = (table.name, Seen::new());
        let mut add = |ids: &[u64], values: &[f32]| {
            add_rows(&mut rows, ids, values).map_err(|error| Stop::wrong(&name, error))
        };
        if table.tensor.is_some() {
            add(&Vec::from_iter(0..BLOCKS), &client.tensor(&name).await?.pull_vec().await?)?;
        } else {
            let mut scan = client.table(&name).await?.scan(ScanOptions::default());
            while let Some(piece) = scan.next_piece().await? {
                add(&piece.ids, &piece.values)?;
            }
        }
        found.insert(name, rows);
    }
    client.close().await;
    world.comparisons.update(|count| count + 1);
    match wanted.keys().chain(found.keys()).find(|name| wanted.get(*name) != found.get(*name)) {
        None => Ok(()),
        Some(name) => {
            let (found, wanted) = (found.get(name), wanted.get(name));
            Err(Stop::wrong(name, format_args!("the copy of {checkpoint} has {found:?}, not {wanted:?}")))
        }
    }
}
