//! Creating, writing, reading and dropping tables and tensors.

use std::time::Duration;

use evershard::{
    CachedRows, Consistency, Error, ErrorKind, PullOptions, PushOptions, PushPart, ScanOptions, Summary,
    Table, TopKOptions,
};
use evershard_proto::key::mix64;
use evershard_proto::v1::Statistic;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;
use tokio::time::sleep;

use crate::explore::ctl::add_rows;
use crate::explore::finding::{Outcome, Stop};
use crate::explore::model::{BLOCK, BLOCKS, Change, Contents, Family, Rows, Seen, Time, encode};
use crate::explore::turn::Turn;
use crate::explore::world::{Handle, World};

/// Writes choose among this many ids, so that they meet.
pub(super) const IDS: u64 = 96;
/// Enough for a row on almost every one of 128 shards.
const SMALL_TABLE_ROWS: u64 = 400;
const TABLES_AT_ONCE: usize = 16;
const PAUSE: Duration = Duration::from_millis(40);
/// Each write to a row that may be evicted adds a candidate to the model.
const EVICTING_WRITES_MAX: u64 = 30;
/// Where memory is scarce, a write has at most this many rows, so that earlier ones have to make room.
const SCARCE_WRITE_ROWS: usize = 32;
const STALENESS_MS: u32 = 300;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Reading {
    Scan,
    Leader,
    Linearizable,
    Bounded,
}

/// Held while a table is created, dropped or restored alone.
pub(super) async fn lock_name(world: &World, name: &str) -> OwnedMutexGuard<()> {
    world.lock(&format!("/name/{name}")).await
}

/// Creates a table unless it exists. The caller shares the catalog lock.
pub(crate) async fn ensure(world: &World, name: &str, family: Family, empty: Contents) -> Outcome<Handle> {
    let _name = lock_name(world, name).await;
    if let Some(handle) = world.handle(name) {
        return Ok(handle);
    }
    world.model.borrow_mut().begin_change(name, Some(empty), world.now());
    let (client, definition) = (world.client(), family.definition(name));
    let handle = match family {
        Family::Tensor => Handle::Dense(client.create_tensor(definition).await?),
        _ => Handle::Sparse(client.create_table(definition).await?),
    };
    world.model.borrow_mut().end_change(name, world.now());
    world.handles.borrow_mut().insert(name.to_owned(), handle.clone());
    Ok(handle)
}

/// Opens the table that has `number`. A node can still name its predecessor for a moment.
pub(super) async fn reopen(turn: &Turn<'_>, name: &str, number: u32) {
    let client = turn.world.client();
    let open = async || {
        let handle = if name == Family::Tensor.name() {
            client.tensor(name).await.map(Handle::Dense)
        } else {
            client.table(name).await.map(Handle::Sparse)
        };
        let handle = handle.map_err(|error| error.to_string())?;
        (handle.number() == number).then_some(handle).ok_or(format!("table {name} to have number {number}"))
    };
    let handle = turn.until(open).await;
    turn.world.handles.borrow_mut().insert(name.to_owned(), handle);
    turn.progress();
}

/// Writes `times` times, and in the background until it is released.
pub(crate) async fn write(
    turn: &Turn<'_>,
    family: Family,
    change: Change,
    times: u64,
    salt: u64,
) -> Outcome<bool> {
    turn.is_load.set(true);
    let most = if family.evicts() || matches!(family, Family::Bulk | Family::Half) {
        EVICTING_WRITES_MAX
    } else {
        u64::MAX
    };
    let mut contested = 0;
    for round in (0..most).take_while(|round| *round < times || turn.repeats()) {
        let (ids, number) = draw(turn.world, family, salt, round);
        if family == Family::Bulk && turn.world.setup.scarcity.is_some() {
            for ids in ids.chunks(SCARCE_WRITE_ROWS) {
                write_once(turn, family.name(), family, change, ids, number).await?;
                sleep(PAUSE).await;
            }
        } else {
            write_once(turn, family.name(), family, change, &ids, number).await?;
        }
        // Each write during a restore adds to the states that the model must allow.
        let is_contested = turn.world.model.borrow().changed_since(family.name(), turn.world.now());
        contested = if is_contested { contested + 1 } else { 0 };
        sleep(turn.world.pause(PAUSE, round).max(PAUSE * contested / 4)).await;
    }
    Ok(true)
}

/// The ids and the number of a write.
pub(super) fn draw(world: &World, family: Family, salt: u64, round: u64) -> (Vec<u64>, f32) {
    let random = mix64(salt << 32 | round);
    let ids = match family {
        Family::Tensor => (random % BLOCKS..BLOCKS).collect(),
        Family::Bulk => (0..world.setup.bulk_rows).filter(|id| round == 0 || id % 32 == round).collect(),
        _ => (0..IDS).filter(|id| mix64(random ^ id).is_multiple_of(4)).collect(),
    };
    let numbers: &[f32] = if family == Family::Half {
        &[-2.0, -1.0, 1.0, 2.0]
    } else {
        &[-3.0, -2.0, -1.0, 1.0, 2.0, 4.0, 7.0]
    };
    (ids, numbers[(random >> 32) as usize % numbers.len()])
}

pub(super) async fn write_once(
    turn: &Turn<'_>,
    name: &str,
    family: Family,
    change: Change,
    ids: &[u64],
    number: f32,
) -> Outcome {
    let world = turn.world;
    if world.handle(name).is_none() {
        let _catalog = world.catalog.read().await;
        ensure(world, name, family, Rows::new(family).into()).await?;
    }
    let _writer = world.lock(name).await;
    let Some(handle) = world.handle(name) else { return Ok(()) };
    turn.begin();
    let clock = world.model.borrow_mut().begin_write(name, change, ids, number, world.now());
    let clock = clock + world.setup.age.map_or(0, |age| age.clock);
    if family == Family::MaxRows {
        apply_cap(world, world.now());
    }
    let written = match &handle {
        Handle::Sparse(table) => {
            let values = encode(ids, table.dim(), number);
            if let Some(rule) = family.eviction().filter(|_| family == Family::Decay && number < 0.0) {
                // If a restore makes this fail, the write below reports what it should.
                let _ = table
                    .set_rules(None, Some(evershard::Eviction { half_life_steps: 1 + clock % 3, ..rule }))
                    .await;
            }
            match change {
                // Under these rules the first stage can evict rows of the second, which the model does not allow.
                Change::Push if number < 0.0 && !matches!(family, Family::StepsToLive | Family::MaxRows) => {
                    let parts = vec![PushPart::Rows { table, ids, gradients: &values }];
                    let urgent = [(table.number(), ids[..ids.len() / 2].to_vec())].into();
                    let groups = [(parts, PushOptions { clock, ..PushOptions::default() })];
                    let client = table.client();
                    async {
                        client.push_staged_begin(&groups, &urgent).await?.wait_in_stages(sleep(PAUSE)).await
                    }
                    .await
                }
                Change::Push => {
                    table.push_with(ids, &values, PushOptions { clock, ..PushOptions::default() }).await
                }
                Change::Assign => table.assign(ids, &values).await,
                Change::Add => table.add(ids, &values).await,
                Change::Remove => table.remove(ids).await,
                Change::Clear => table.clear().await,
            }
        }
        Handle::Dense(tensor) => {
            let (blocks, values) = (BLOCKS - ids.len() as u64..BLOCKS, encode(ids, BLOCK, number));
            match change {
                Change::Push => tensor.push_rows(blocks, &values).await,
                Change::Add => tensor.add_rows(blocks, &values).await,
                _ => tensor.assign_rows(blocks, &values).await,
            }
        }
    };
    let may_fail = world.model.borrow_mut().end_write(name, written.is_ok(), world.now());
    written.map(drop).or_else(|error| if may_fail { Ok(()) } else { Err(error.into()) })
}

/// Pushes to `count` small tables, and creates those that are missing.
pub(crate) async fn create_many(turn: &Turn<'_>, count: u32) -> Outcome<bool> {
    let ids: Vec<u64> = (0..SMALL_TABLE_ROWS).collect();
    let create = async |at| {
        write_once(turn, &format!("small-{at}"), Family::Momentum, Change::Push, &ids, 1.0).await?;
        turn.progress();
        Outcome::Ok(())
    };
    stream::iter(0..count).map(create).buffer_unordered(TABLES_AT_ONCE).try_collect::<()>().await?;
    Ok(true)
}

/// One of the `names` that users may drop or restore alone. A job's table must stay in step with its job.
pub(super) fn pick_table<'a>(names: impl Iterator<Item = &'a String>, pick: u32) -> Option<String> {
    let is_free = |name: &&String| !name.starts_with("job-") && *name != Family::Bulk.name();
    let is_one_of_many = |name: &&String| name.starts_with("small-") && *name != "small-0";
    let names: Vec<&String> = names.filter(|name| is_free(name) && !is_one_of_many(name)).collect();
    names.get(pick as usize % names.len().max(1)).map(|name| (*name).clone())
}

pub(crate) async fn drop_one(turn: &Turn<'_>, pick: u32) -> Outcome<bool> {
    let world = turn.world;
    let _catalog = world.catalog.read().await;
    let name =
        pick_table(world.handles.borrow().keys(), pick).unwrap_or_else(|| Family::Plain.name().to_owned());
    if name == Family::Plain.name() {
        ensure(world, &name, Family::Plain, Rows::new(Family::Plain).into()).await?;
    }
    let _name = lock_name(world, &name).await;
    turn.begin();
    drop_table(world, &name).await
}

/// Returns whether the table existed. The caller holds its lock.
pub(super) async fn drop_table(world: &World, name: &str) -> Outcome<bool> {
    if world.handles.borrow_mut().remove(name).is_none() {
        return Ok(false);
    }
    world.log(format_args!("    dropping table {name}"));
    world.model.borrow_mut().begin_change(name, None, world.now());
    world.client().drop_table(name).await?;
    world.model.borrow_mut().end_change(name, world.now());
    Ok(true)
}

/// Reads every table, and in the background again until it is released.
pub(crate) async fn read(turn: &Turn<'_>, reading: Reading) -> Outcome<bool> {
    turn.is_load.set(true);
    turn.begin();
    for round in 0.. {
        check_all(turn, reading).await?;
        if !turn.repeats() {
            break;
        }
        sleep(turn.world.pause(10 * PAUSE, round)).await;
    }
    Ok(true)
}

/// Compares every table with the model.
pub(super) async fn check_all(turn: &Turn<'_>, reading: Reading) -> Outcome {
    let names: Vec<String> = turn.world.handles.borrow().keys().cloned().collect();
    let check = async |name: String| {
        check(turn.world, &name, reading).await?;
        if !turn.repeats() {
            turn.progress();
        }
        Outcome::Ok(())
    };
    stream::iter(names).map(check).buffer_unordered(TABLES_AT_ONCE).try_collect().await
}

/// Compares a table with the model, and returns its rows.
pub(super) async fn check(world: &World, name: &str, reading: Reading) -> Outcome<Seen> {
    let mut from = world.now();
    let Some(handle) = world.handle(name) else { return Ok(Seen::new()) };
    let consistency = match reading {
        Reading::Scan | Reading::Leader => Consistency::Leader,
        Reading::Linearizable => Consistency::Linearizable,
        Reading::Bounded => {
            from = from.saturating_sub(Duration::from_millis(STALENESS_MS.into()));
            Consistency::Bounded
        }
    };
    let options = ScanOptions { consistency, max_staleness_ms: STALENESS_MS, ..ScanOptions::default() };
    // Before the read, which brings rows to memory.
    if let Handle::Sparse(table) = &handle {
        check_size(world, table, options, from).await?;
    }
    let read = match &handle {
        Handle::Dense(tensor) => tensor.pull_vec().await.map(|values| ((0..BLOCKS).collect(), values)),
        Handle::Sparse(table) if reading == Reading::Scan || name.starts_with("job-") => {
            scan(table, options).await
        }
        Handle::Sparse(table) => {
            if reading == Reading::Leader && name != Family::Bulk.name() {
                let compared = check_cached(world, table).await.and(check_top_k(table).await);
                let compared = compared.and(check_summary(table).await);
                if !world.model.borrow().changed_since(name, from) {
                    compared?;
                }
            }
            pull(world, table, options).await
        }
    };
    let is_contested = world.model.borrow().changed_since(name, from);
    let seen = match read {
        Err(_) if is_contested => return Ok(Seen::new()),
        Ok((ids, values)) => {
            let mut seen = Seen::new();
            add_rows(&mut seen, &ids, &values).map_err(|error| Stop::wrong(name, error))?;
            Some(seen)
        }
        Err(error) if error.kind() == ErrorKind::UnknownTable => None,
        Err(error) => return Err(error.into()),
    };
    world.comparisons.update(|count| count + 1);
    let (model, window) = (world.model.borrow(), world.since(from));
    let resolved = match &seen {
        Some(seen) if is_contested => model.check_rows_apart(name, window, seen),
        seen => model.resolve(name, window, None, seen.as_ref()).map(drop),
    };
    resolved.map_err(|error| Stop::wrong(name, format_args!("in a read ({reading:?}), {error}")))?;
    Ok(seen.unwrap_or_default())
}

/// The size must be one that the table had since `from`, when the handle was current.
async fn check_size(world: &World, table: &Table, options: ScanOptions, from: Time) -> Outcome {
    let (name, size) = (table.name(), table.size(options).await);
    let model = world.model.borrow();
    let Some(Contents::Rows(rows)) = model.current(name).filter(|_| !model.changed_since(name, from)) else {
        return Ok(());
    };
    let (size, sizes) = (size?, rows.borrow().sizes(world.since(from)));
    if sizes.contains(&size) {
        return Ok(());
    }
    Err(Stop::wrong(name, format_args!("its size ({:?}) is {size}, expected {sizes:?}", options.consistency)))
}

/// Refreshes rows that were cached by an earlier check. They must equal a plain pull, unless an entry was applied
/// meanwhile.
async fn check_cached(world: &World, table: &Table) -> Outcome {
    let ids = Vec::from_iter(0..SMALL_TABLE_ROWS);
    let cached = world.cached_rows.borrow_mut().remove(&table.number());
    let mut cached = cached.unwrap_or_else(|| CachedRows::new(table.clone(), ids.clone()));
    let plain = async || {
        let mut rows = vec![0.0; ids.len() * table.dim()];
        table.pull_with(&ids, PullOptions::default(), &mut rows).await.map(|info| (info, rows))
    };
    // The read that follows reports errors.
    let (Ok(before), Ok(_), Ok(after)) = (plain().await, cached.refresh().await, plain().await) else {
        return Ok(());
    };
    if before == after && cached.rows() != after.1 {
        return Err(Stop::wrong(table.name(), "refreshed rows differ from a plain pull"));
    }
    world.cached_rows.borrow_mut().insert(table.number(), cached);
    Ok(())
}

/// A search for the highest first column must agree with a plain pull, unless an entry was applied meanwhile.
async fn check_top_k(table: &Table) -> Outcome {
    const K: usize = 7;
    let ids = Vec::from_iter(0..SMALL_TABLE_ROWS);
    let plain = async || {
        let (mut rows, options) =
            (vec![0.0; ids.len() * table.dim()], PullOptions { want_exists: true, ..PullOptions::default() });
        table.pull_with(&ids, options, &mut rows).await.map(|info| (info, rows))
    };
    let query: Vec<f32> = (0..table.dim()).map(|column| f32::from(column == 0)).collect();
    let search = table.top_k(&query, K as u32, TopKOptions::default());
    let (Ok(before), Ok(found), Ok(after)) = (plain().await, search.await, plain().await) else {
        return Ok(());
    };
    let first = |id: &u64| after.1[*id as usize * table.dim()] + 0.0;
    let mut expected: Vec<u64> = ids.iter().copied().filter(|id| after.0.exists[*id as usize] != 0).collect();
    expected.sort_by(|a, b| first(b).total_cmp(&first(a)));
    expected.truncate(K);
    if before == after && found[0].ids != expected {
        return Err(Stop::wrong(
            table.name(),
            format_args!("top-k found {:?}, not {expected:?}", found[0].ids),
        ));
    }
    Ok(())
}

/// The shards' highest weight of each row must be that of a plain pull, unless an entry was applied meanwhile.
async fn check_summary(table: &Table) -> Outcome {
    let ids = Vec::from_iter(0..SMALL_TABLE_ROWS);
    let plain = async || {
        let mut rows = vec![0.0; ids.len() * table.dim()];
        table.pull_with(&ids, PullOptions::default(), &mut rows).await.map(|info| (info, rows))
    };
    let summary = table.summarize(&ids, Summary { statistic: Statistic::Max, by_row: true });
    let (Ok(before), Ok(Some(found)), Ok(after)) = (plain().await, summary.await, plain().await) else {
        return Ok(());
    };
    let highest = |row: &[f32]| f64::from(row.iter().copied().fold(f32::NEG_INFINITY, f32::max));
    if before == after && !after.1.chunks(table.dim()).map(highest).eq(found) {
        return Err(Stop::wrong(table.name(), "a summary differs from a plain pull"));
    }
    Ok(())
}

pub(super) async fn scan(table: &Table, options: ScanOptions) -> Result<(Vec<u64>, Vec<f32>), Error> {
    let mut scan = table.scan(options);
    let (mut ids, mut values) = (Vec::new(), Vec::new());
    while let Some(piece) = scan.next_piece().await? {
        ids.extend(piece.ids);
        values.extend(piece.values);
    }
    Ok((ids, values))
}

/// Pulls every id that can have been written, from the replicas that a scan would ask. Returns the rows that exist.
pub(super) async fn pull(
    world: &World,
    table: &Table,
    terms: ScanOptions,
) -> Result<(Vec<u64>, Vec<f32>), Error> {
    let count = if table.name() == Family::Bulk.name() { world.setup.bulk_rows } else { SMALL_TABLE_ROWS };
    let (ids, ScanOptions { consistency, max_staleness_ms, node, .. }) = (Vec::from_iter(0..count), terms);
    let options =
        PullOptions { consistency, max_staleness_ms, node, want_exists: true, ..PullOptions::default() };
    let mut values = vec![0.0; ids.len() * table.dim()];
    let exists = table.pull_with(&ids, options, &mut values).await?.exists;
    let rows = ids.into_iter().zip(values.chunks(table.dim())).zip(exists).filter(|(_, exists)| *exists != 0);
    let (ids, rows): (Vec<u64>, Vec<&[f32]>) = rows.map(|(row, _)| row).unzip();
    Ok((ids, rows.concat()))
}

/// Tells the model that rows of the capped table can be evicted on the shards it knows now, from `since` on.
pub(super) fn apply_cap(world: &World, since: Duration) {
    let (name, model) = (Family::MaxRows.name(), world.model.borrow());
    if let (Some(handle), Some(Contents::Rows(rows))) = (world.handle(name), model.current(name)) {
        rows.borrow_mut().apply_cap(handle.number(), &model.ranges, since);
    }
}
