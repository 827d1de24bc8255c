//! Applying what a restore puts into a new shard: rows of a checkpoint, and what the shard begins with beside them.
//!
//! Invariants:
//! - rows enter a new shard with version 0: a row or tombstone of a higher version is of an entry behind the loads, which
//!   replay has ahead of them, and stays;
//! - a new shard takes loads until it is told of sessions, which a restore does before the shard serves: a load that comes late, or twice,
//!   changes nothing that was pushed;
//! - a shard that serves takes them for a table whose definition says that it is being loaded. Its rows have the entry's version, as pushed
//!   ones do: the next checkpoint builds upon the shard's last one, and is of what changed since;
//! - the answer does not depend on rows.
//!
//! Not here: where rows come from (`evershard_control::backup`), the entry's layout (`evershard_proto::load_body`).

use std::sync::Arc;

use evershard_model::{CommandOutcome, TableSchema};
use evershard_proto::load_body::{LoadBody, LoadedRow};
use evershard_proto::v1;
use evershard_raft::state_machine::Halt;
use evershard_storage::table::{RowHeader, Slot};

use super::Target;
use super::push::PushScratch;
use crate::state::TableEntry;

/// Puts rows in.
///
/// # Errors
/// [`Halt`] when a row cannot be read from the store. Rows that were put in are put in again when it is applied again.
pub(super) fn apply(
    target: &Target<'_>,
    scratch: &mut PushScratch,
    body: &LoadBody,
) -> Result<CommandOutcome, Halt> {
    let number = body.table;
    let schema = {
        let state = target.state.lock();
        let schema = state.metadata.schemas.get(&number).map(Arc::clone);
        if state.metadata.sessions.floor() > 0 && !schema.as_ref().is_some_and(|schema| schema.is_loading()) {
            return Ok(CommandOutcome::Closed);
        }
        schema
    };
    let version = if schema.as_ref().is_some_and(|schema| schema.is_loading()) { target.index } else { 0 };
    put_all(target, scratch, body, schema, version, |_| true)
}

/// Puts in the rows of another table whose ids this one lacks, so a late or repeated entry overwrites nothing.
///
/// # Errors
/// As [`apply`].
pub(super) fn apply_copy(
    target: &Target<'_>,
    scratch: &mut PushScratch,
    body: &LoadBody,
) -> Result<CommandOutcome, Halt> {
    let Some(schema) = target.rows.schemas().get(&body.table).cloned() else {
        return Ok(CommandOutcome::Dropped { table: body.table });
    };
    if target.state.lock().metadata.holds.of(body.table).is_some() {
        return Ok(CommandOutcome::OutOfOrder);
    }
    target.state.lock().metadata.record_outside_write(body.table, target.clock_ms);
    put_all(target, scratch, body, Some(schema), target.index, |known| known.is_tombstone())
}

fn put_all(
    target: &Target<'_>,
    scratch: &mut PushScratch,
    body: &LoadBody,
    schema: Option<Arc<TableSchema>>,
    version: u64,
    is_replaced: fn(RowHeader) -> bool,
) -> Result<CommandOutcome, Halt> {
    let number = body.table;
    let shape = (body.shape.dim, body.shape.state, body.shape.notes);
    let schema = schema.filter(|schema| {
        let own = schema.shape();
        (own.dim, own.state, own.notes) == shape
    });
    let Some(schema) = schema else { return Ok(CommandOutcome::Invalid { table: number }) };
    let keys: Vec<u64> = body.rows().map(|row| row.key).collect();
    let range = target.rows.scope().range;
    if !keys.iter().all(|key| range.contains(*key)) {
        return Ok(CommandOutcome::Invalid { table: number });
    }
    let mut slots = Vec::new();
    scratch.with_settled_rows(target, (number, schema.shape()), &keys, |_, mut entry| {
        if version == 0 {
            entry.scans.forget_journal();
        }
        entry.table.find_batch(&keys, &mut slots);
        for (row, slot) in body.rows().zip(&slots) {
            if slot.is_none_or(|slot| is_replaced(entry.table.row(slot).header())) {
                put((number, version), &row, *slot, &mut entry);
            }
        }
    })?;
    Ok(CommandOutcome::Done)
}

fn put(
    (number, version): (u32, u64),
    loaded: &LoadedRow<'_>,
    slot: Option<Slot>,
    entry: &mut TableEntry<'_>,
) {
    let slot = match slot {
        Some(slot) if entry.table.row(slot).header().version >= version.max(1) => return,
        Some(slot) => {
            entry.scans.before_change(number, slot, loaded.key, entry.table.row(slot));
            slot
        }
        None => entry.insert(loaded.key),
    };
    let header = RowHeader { version, steps: loaded.steps, flags: loaded.flags };
    if header.is_counting() {
        return fill(entry.table.set_header(slot, header), loaded);
    }
    let mut row = entry.table.row_mut(slot);
    *row.header_mut() = header;
    fill(row.floats_mut(), loaded);
}

fn fill(own: &mut [f32], loaded: &LoadedRow<'_>) {
    for (own, float) in own.iter_mut().zip(loaded.floats()) {
        *own = float;
    }
}

/// Puts in what else there is. Nothing goes back.
pub(super) fn apply_state(target: &Target<'_>, loaded: &v1::LoadedState) -> CommandOutcome {
    let mut state = target.state.lock();
    let metadata = &mut state.metadata;
    if metadata.sessions.floor() > 0 {
        return CommandOutcome::Closed;
    }
    metadata.clock_ms = metadata.clock_ms.max(loaded.clock_ms);
    for v1::TableClock { table, clock } in &loaded.clocks {
        if metadata.schemas.get(table).is_some_and(|schema| schema.rules().counts_steps()) {
            let known = metadata.clocks.entry(*table).or_default();
            *known = (*known).max(*clock);
        }
    }
    // Only cluster version 10 restores this many jobs.
    if loaded.steps.len() > evershard_proto::limits::JOBS_MAX {
        metadata.steps.keep_more();
    }
    for v1::JobSteps { job, steps } in &loaded.steps {
        let is_behind = metadata.steps.progress(*job).is_none_or(|known| known.steps < *steps);
        if let Some(last) = steps.checked_sub(1)
            && is_behind
        {
            metadata.steps.record(*job, last, 0, 1, target.index);
        }
    }
    CommandOutcome::Done
}
