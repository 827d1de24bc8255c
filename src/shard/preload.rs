//! Loads a replica's rows with sequential scans before a long replay, which would read most of them one by one.
//!
//! After a restart, only stores that are small relative to the log are loaded, so restart time still does not grow with
//! the table. Nothing may be applied or flushed during the scan: every stored row is then current.

use std::ops::{ControlFlow, RangeInclusive};
use std::thread::Builder;

use evershard_model::KeyRange;
use evershard_storage::table::{RowHeader, Table};

use super::{ShardError, ShardMachine};
use crate::state::Fetched;

/// A sequential read of a row is at least this much cheaper than a random one.
const SCAN_ADVANTAGE: u64 = 8;
/// A shorter replay is quick either way.
const REPLAY_BYTES_MIN: u64 = 4 << 20;
/// A longer one is worth all the memory that is free.
const LONG_REPLAY_BYTES_MIN: u64 = 256 << 20;
/// A smaller snapshot arrives before much log has piled up behind it.
const SNAPSHOT_BYTES_MIN: u64 = if cfg!(test) { 1 } else { 256 << 20 };
/// Each scans a part of the keys. Inserting is serial, so more would gain little.
const THREADS: u64 = 4;
/// Bytes of rows that are loaded under one lock.
const BATCH_BYTES: usize = if cfg!(test) { 64 } else { 128 << 10 };

/// Loads all rows if that speeds up replaying `replay_bytes` of log after a restart, while `is_wanted`.
///
/// # Errors
/// The store cannot be read.
pub fn preload(
    machine: &ShardMachine,
    replay_bytes: u64,
    is_wanted: &(dyn Fn() -> bool + Sync),
) -> Result<(), ShardError> {
    let stored = machine.store().metrics().disk_bytes;
    // Such a log touches most rows, so it would bring them to memory anyway.
    let budget = machine.rows().budget();
    if replay_bytes >= LONG_REPLAY_BYTES_MIN.max(stored / 2) && budget.has_room_for(stored / 2) {
        return load(machine, || is_wanted() && !budget.is_crowded());
    }
    // The margin is for the node's other replicas.
    let fits = || is_wanted() && budget.has_room_for(stored.saturating_mul(4));
    if replay_bytes < REPLAY_BYTES_MIN.max(stored / SCAN_ADVANTAGE) || !fits() {
        return Ok(());
    }
    load(machine, fits)
}

/// Loads the rows of a large snapshot that was taken under load, if most of them fit. Such a replica is not ready, so
/// its warm-up would come after the replay.
pub(super) fn preload_snapshot(machine: &ShardMachine) {
    let (stored, budget) = (machine.store().metrics().disk_bytes, machine.rows().budget());
    if stored >= SNAPSHOT_BYTES_MIN
        && !machine.ready()
        && budget.has_room_for(stored / 2)
        && let Err(error) = load(machine, || !budget.is_crowded())
    {
        machine.rows().report(&error);
    }
}

fn load(machine: &ShardMachine, fits: impl Fn() -> bool + Sync) -> Result<(), ShardError> {
    let rows = machine.rows();
    let tables: Vec<_> =
        rows.read().tables().iter().map(|(number, table)| (*number, table.all_departures())).collect();
    let KeyRange { start, end } = rows.scope().range;
    let first_of = |part: u64| start + (end - start) / THREADS * part;
    // Returns the tables of which it could not load every row.
    let load_part = |part: u64| {
        let keys = first_of(part)..=if part + 1 == THREADS { end } else { first_of(part + 1) };
        let mut partial = Vec::new();
        for (number, _) in &tables {
            if !fits() || !load_keys(machine, *number, &keys, &fits)? {
                partial.push(*number);
            }
        }
        Ok::<_, ShardError>(partial)
    };
    let partial: Result<Vec<_>, _> = std::thread::scope(|scope| {
        let load_part = &load_part;
        let spawn = |part| Builder::new().name("preload".into()).spawn_scoped(scope, move || load_part(part));
        let threads: Vec<_> = (0..THREADS).map(|part| (part, spawn(part))).collect();
        let results = threads.into_iter().map(|(part, thread)| match thread {
            Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            Err(_) => load_part(part),
        });
        results.collect()
    });
    let (partial, mut set) = (partial?.concat(), rows.write());
    for (number, departures) in &tables {
        // The sweeper may have unloaded rows meanwhile.
        if let Some(entry) = set.table_mut(*number)
            && !partial.contains(number)
            && entry.table.all_departures() == *departures
        {
            entry.table.set_whole();
        }
    }
    set.account();
    Ok(())
}

/// Returns whether all of the table's rows in `keys` are in memory now.
fn load_keys(
    machine: &ShardMachine,
    number: u32,
    keys: &RangeInclusive<u64>,
    fits: impl Fn() -> bool,
) -> Result<bool, ShardError> {
    let (rows, flushed) = (machine.rows(), machine.flushed_index());
    let take_in = |batch: &mut Vec<u64>, fetched: &mut Fetched| {
        let (mut set, mut is_all) = (rows.write(), true);
        let floor = set.floor(number);
        if let Some(entry) = set.table_mut(number) {
            for (key, (_, header, floats)) in batch.iter().zip(fetched.iter()) {
                if header.version < floor || (header.is_tombstone() && header.version <= flushed) {
                    continue;
                }
                if is_loadable(entry.table, header, floats) {
                    entry.table.load(*key, header, floats);
                } else {
                    is_all = false;
                }
            }
        }
        set.account();
        batch.clear();
        fetched.clear();
        is_all
    };
    let (mut batch, mut fetched, mut bytes, mut is_all) = (Vec::new(), Fetched::default(), 0, true);
    let found = |key, header, floats: &[f32]| {
        if !keys.contains(&key) {
            return ControlFlow::Break(());
        }
        fetched.push(batch.len(), header, floats);
        batch.push(key);
        bytes += size_of::<RowHeader>() + size_of_val(floats);
        if bytes >= BATCH_BYTES {
            bytes = 0;
            is_all &= take_in(&mut batch, &mut fetched);
            if !fits() {
                is_all = false;
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    };
    let scanned = machine.store().scan_table((number, *keys.start()), || (), found);
    scanned.map_err(|source| rows.store_error(source))?;
    Ok(take_in(&mut batch, &mut fetched) && is_all)
}

/// Other rows are left to the ordinary cold read: replay needs a tombstone, and a row of the wrong size is reported there.
fn is_loadable(table: &Table, header: RowHeader, floats: &[f32]) -> bool {
    !header.is_tombstone() && floats.len() == table.shape().stored_floats(header)
}
