//! Applies the entries of a split: freezing the group that is split, and filling its halves.
//!
//! Rows enter a half with version 0, as a restore's do. Replay puts them in again in order, and leaves rows that were
//! pushed or marked later.

use evershard_model::{CommandOutcome, SessionTable};
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::split_entry::Step;
use evershard_proto::v1::{SplitMarks, SplitRows, SplitState, TableDescription};
use evershard_raft::state_machine::Halt;
use evershard_storage::mutants::Mutant;
use evershard_storage::table::RowHeader;

use super::push::PushScratch;
use super::{Target, load, schema};
use crate::state::{LAST_ROUND, ShardMetadata, rows_a_lock};

/// Rows that are marked under one taking of the lock; fewer of wide ones.
const MARKED_AT_ONCE: usize = 4096;

pub(super) fn apply(
    target: &Target<'_>,
    scratch: &mut PushScratch,
    step: &Step,
) -> Result<CommandOutcome, Halt> {
    let low = match step {
        Step::State(state) => return Ok(begin_round(target, state)),
        Step::Rows(rows) => return put_rows(target, scratch, rows),
        Step::Marks(marks) => return mark(target, scratch, marks),
        Step::Freeze(low) | Step::Thaw(low) => *low,
    };
    let frozen_for = &mut target.state.lock().metadata.frozen_for;
    match step {
        // A later attempt exists only once the earlier one has failed.
        Step::Freeze(_) if low >= *frozen_for => *frozen_for = low,
        Step::Thaw(_) if low == *frozen_for => *frozen_for = 0,
        _ => return Ok(CommandOutcome::Closed),
    }
    Ok(CommandOutcome::Done)
}

fn begin_round(target: &Target<'_>, entry: &SplitState) -> CommandOutcome {
    let Ok(parent) = ShardMetadata::decode(&entry.small_state) else { return CommandOutcome::Malformed };
    let round = target.state.lock().metadata.filled_round;
    if entry.round <= round {
        return if entry.round == round {
            begun(&target.state.lock().metadata)
        } else {
            CommandOutcome::Closed
        };
    }
    let is_last = entry.round == LAST_ROUND;
    if is_last && entry.keeps_ages && target.time_ms < target.clock_ms {
        // A replay starts at this entry and knows only its time, so it would derive other offsets.
        return CommandOutcome::Closed;
    }
    target.state.lock().metadata.ages.extend(&parent.ages);
    let dropped = parent
        .dropped
        .keys()
        .map(|number| (TableDescription { number: *number, ..Default::default() }, true));
    for (table, is_dropped) in
        dropped.chain(parent.schemas.values().map(|schema| (schema.description(), false)))
    {
        if !is_dropped && schema::is_known(target, &table) {
            continue;
        }
        let outcome = schema::apply(target, &table, is_dropped);
        // After an unsafe recovery, a half is filled from a copy that may be older than what it has.
        if !matches!(outcome, CommandOutcome::Done | CommandOutcome::Dropped { .. }) {
            return outcome;
        }
    }
    parent.ages.iter().for_each(|(table, aging)| target.rows.set_expired_below(*table, aging.expired_below));
    let metadata = &mut target.state.lock().metadata;
    metadata.filled_round = entry.round;
    if is_last {
        let timed = parent.schemas.values().filter(|schema| entry.keeps_ages && schema.rules().is_timed());
        for table in timed.map(|schema| schema.number()) {
            // A millisecond later, because the indexes that order writes within one start again.
            let time_ms = parent.table_time_ms(table, parent.clock_ms).saturating_add(1);
            metadata.set_table_time(table, time_ms, target.clock_ms.max(parent.clock_ms));
        }
        metadata.sessions = SessionTable::restore(parent.sessions.floor(), parent.sessions.live(), []);
        metadata.clock_ms = metadata.clock_ms.max(parent.clock_ms);
        (metadata.steps, metadata.clocks, metadata.clock_offsets) =
            (parent.steps, parent.clocks, parent.clock_offsets);
        metadata.kept_above = parent.kept_above.map(|_| target.index);
        metadata.ancestry = parent.ancestry;
        metadata.arithmetic = parent.arithmetic;
        metadata.outside_writes = parent.outside_writes;
        if !Mutant::SplitDropsHold.is_on() {
            metadata.holds = parent.holds;
        }
    }
    begun(metadata)
}

fn begun(metadata: &ShardMetadata) -> CommandOutcome {
    match metadata.filled_round {
        LAST_ROUND => CommandOutcome::Filled { kept_above: metadata.kept_above.unwrap_or(0) },
        _ => CommandOutcome::Done,
    }
}

fn put_rows(
    target: &Target<'_>,
    scratch: &mut PushScratch,
    entry: &SplitRows,
) -> Result<CommandOutcome, Halt> {
    let round = target.state.lock().metadata.filled_round;
    if entry.round != round || [0, LAST_ROUND].contains(&round) {
        return Ok(CommandOutcome::Closed);
    }
    let Ok(ShardCommand::Load(body)) = ShardCommand::decode(&entry.load) else {
        return Ok(CommandOutcome::Malformed);
    };
    let outcome = load::apply(target, scratch, &body)?;
    let shape = target.rows.schemas().get(&body.table).map(|schema| schema.shape());
    let Some(shape) = shape.filter(|_| outcome == CommandOutcome::Done) else { return Ok(outcome) };
    scratch.with_settled_rows(target, (body.table, shape), &entry.removed, |_, mut rows| {
        for key in &entry.removed {
            if let Some(slot) = rows.table.find_slot(*key)
                && rows.table.row(slot).header().version == 0
            {
                rows.bury(body.table, slot, *key, 0);
            }
        }
    })?;
    Ok(outcome)
}

/// No value changes, so a late copy of the entry is harmless.
fn mark(target: &Target<'_>, scratch: &mut PushScratch, marks: &SplitMarks) -> Result<CommandOutcome, Halt> {
    if target.state.lock().metadata.filled_round != LAST_ROUND {
        return Ok(CommandOutcome::Closed);
    }
    let (number, version) = (marks.table, target.index);
    let Some(shape) = target.rows.schemas().get(&number).map(|schema| schema.shape()) else {
        return Ok(CommandOutcome::Done);
    };
    for keys in marks.keys.chunks(rows_a_lock(MARKED_AT_ONCE, shape)) {
        scratch.with_settled_rows(target, (number, shape), keys, |_, mut rows| {
            for &key in keys {
                match rows.table.find_slot(key) {
                    Some(slot) if rows.table.row(slot).header().version >= version => {}
                    Some(slot) => {
                        rows.scans.before_change(number, slot, key, rows.table.row(slot));
                        rows.table.set_header(slot, RowHeader { version, ..rows.table.row(slot).header() });
                    }
                    None => {
                        let slot = rows.insert(key);
                        let header = RowHeader { version, steps: 0, flags: RowHeader::TOMBSTONE };
                        rows.table.set_header(slot, header);
                    }
                }
            }
        })?;
    }
    Ok(CommandOutcome::Done)
}
