//! Applying a push: session, validation of everything, then rows, then the session's record.
//!
//! Invariants:
//! - a sequence number changes rows at most once, and is recorded if and only if it was the next one;
//! - nothing is changed by a push that is refused, but its session's record;
//! - rows change under the lock for writing, section by section, and removed ones some at a time: a reader never sees half a row;
//! - rows that are on disk only are read before the lock is taken (`cold_rows`).
//!
//! Not here: what changes in one row (`row_update`), which rows go (`remove`), what is checked (`push_check`).

use std::collections::BTreeMap;
use std::sync::Arc;

use evershard_model::optimizer::Arithmetic;
use evershard_model::{
    Admission, NonFinite, PushOutcome, Refusal, RefusalKind, Source, TableSchema, Writer, is_of_worker,
};
use evershard_proto::push_body::checksum_of;
use evershard_proto::push_body::{HEADER_BYTES, Operation, PushBody, Section};
use evershard_raft::state_machine::Halt;
use evershard_storage::table::RowShape;

use super::cold_rows::ColdRows;
use super::duplicates::Distinct;
use super::finite::{self, Magnitude};
use super::hold::held_tables;
use super::non_finite_events::NonFiniteEvents;
use super::push_check::validate_push;
use super::push_refusal::PushRefusal;
use super::row_update::{RowUpdate, RowUpdateScratch};
use super::{Target, clear, remove};
use crate::state::{Rows, ShardError, TableEntry};

/// Buffers that grow to the size of a message and stay.
#[derive(Debug, Default)]
pub(super) struct PushScratch {
    distinct: Distinct,
    cold: ColdRows,
    update: RowUpdateScratch,
    pub(super) non_finite_events: NonFiniteEvents,
    /// Keys of a body that has ids: computed once, looked at several times.
    keys: Vec<u64>,
    /// Used only by the mutant `failover-loses-step`.
    pub(super) last_step_term: Option<u64>,
}

/// Applies one push.
///
/// # Errors
/// [`Halt`] when a row cannot be read from the store. Rows of earlier sections may have the push already, at its index: when it
/// is applied again, they are skipped.
pub(super) fn apply(
    target: &Target<'_>,
    scratch: &mut PushScratch,
    bytes: &[u8],
) -> Result<PushOutcome, Halt> {
    // Taken out: sections borrow from it while the other buffers change.
    let mut keys = std::mem::take(&mut scratch.keys);
    let outcome = apply_with(target, scratch, &mut keys, bytes);
    scratch.keys = keys;
    outcome
}

fn apply_with(
    target: &Target<'_>,
    scratch: &mut PushScratch,
    keys: &mut Vec<u64>,
    bytes: &[u8],
) -> Result<PushOutcome, Halt> {
    let Some((session, seq)) = session_of(bytes) else {
        // Without a whole header there is nobody to remember it for.
        return Ok(PushOutcome::Refused(Refusal { kind: RefusalKind::Malformed, table: 0 }));
    };
    if seq == 0 {
        return Ok(PushOutcome::Refused(Refusal { kind: RefusalKind::SeqZero, table: 0 }));
    }
    let (schemas, holds) = {
        let state = target.state.lock();
        if let Admission::Answer(outcome) = state.metadata.sessions.admit(session, seq) {
            return Ok(outcome);
        }
        if state.metadata.frozen_for != 0 {
            // The number is not used up. Its client sends it again, here after a thaw or else to the halves.
            return Ok(PushOutcome::OutOfOrder { expected: seq });
        }
        (Arc::clone(&state.metadata.schemas), Arc::clone(&state.metadata.holds))
    };
    scratch.non_finite_events.begin();
    let refusal = match check(target, &schemas, bytes, keys) {
        // As on a frozen shard, its client sends it again.
        Ok(body) if held_tables(&holds, &body).next().is_some() => {
            return Ok(PushOutcome::OutOfOrder { expected: seq });
        }
        Ok(body) => {
            for section in body.sections() {
                let schema = schemas.get(&section.table);
                let table_step = schema
                    .map_or(0, |schema| target.table_step(schema, Writer::Session(session), body.clock));
                match (section.operation, schema) {
                    (Operation::Clear, _) => clear::apply(target, section.table),
                    (Operation::Remove, Some(schema)) => {
                        remove::apply(target, scratch, &section, schema.shape())?;
                    }
                    (_, Some(schema)) => {
                        change_section(
                            target,
                            scratch,
                            &section,
                            (schema, schema.non_finite()),
                            body.clock,
                            table_step,
                        )?;
                    }
                    (_, None) => {}
                }
                if table_step > 0 {
                    target.expire(section.table);
                }
                if !is_of_worker(session) {
                    target.state.lock().metadata.record_outside_write(section.table, target.clock_ms);
                }
            }
            None
        }
        Err(refusal) => Some(refusal),
    };
    {
        let sessions = &mut target.state.lock().metadata.sessions;
        sessions.record(session, seq, refusal);
        if target.arithmetic >= Arithmetic::Saturating {
            sessions.record_checksum(session, checksum_of(bytes));
        }
    }
    scratch.non_finite_events.count(target, Source::Session(session));
    Ok(match refusal {
        None => PushOutcome::Applied { index: target.index },
        Some(refusal) => PushOutcome::Refused(refusal),
    })
}

/// Everything that is checked before the first row changes.
fn check<'a>(
    target: &Target<'_>,
    schemas: &BTreeMap<u32, Arc<TableSchema>>,
    bytes: &'a [u8],
    keys: &'a mut Vec<u64>,
) -> Result<PushBody<'a>, Refusal> {
    let scope = target.rows.scope();
    // The log has just verified the entry's checksum.
    let body = PushBody::parse_with_keys(bytes, keys)
        .map_err(|source| PushRefusal::Malformed { shard: scope.shard, source }.refusal())?;
    validate_push(&body, schemas, &scope).map_err(|refusal| refusal.refusal())?;
    if body.sections().next().is_none() {
        return Err(Refusal { kind: RefusalKind::Withdrawn, table: 0 });
    }
    Ok(body)
}

/// Changes the rows of a section that was checked and removes none; `policy` is what becomes of values that are not finite.
pub(super) fn change_section(
    target: &Target<'_>,
    scratch: &mut PushScratch,
    section: &Section<'_>,
    (schema, policy): (&TableSchema, NonFinite),
    clock: u64,
    table_step: u64,
) -> Result<(), Halt> {
    let dirty = policy != NonFinite::Reject && !Magnitude::of(section).is_finite();
    let skip_rows = dirty && policy == NonFinite::SkipRow;
    let clip = dirty && policy == NonFinite::Clip;
    if dirty {
        scratch.non_finite_events.add(section.table, policy, finite::bad_rows(section));
    }
    let mut distinct = std::mem::take(&mut scratch.distinct);
    let counts = schema.rules().counts();
    let is_skipped = |row| skip_rows && !Magnitude::of_row(section, row).is_finite();
    distinct.collect(section, (clip, counts), is_skipped);
    let mut bad_sums = None;
    // Without sums, the scan above has seen every value.
    let per_row = if dirty || distinct.has_sums() { policy } else { NonFinite::Reject };
    let happened = target.row_use(schema, table_step);
    let changed = scratch.with_settled_rows(
        target,
        (section.table, schema.shape()),
        distinct.keys(),
        |update, table| {
            bad_sums = RowUpdate::new(section, (schema, per_row), target, clock, happened)
                .run(section, &distinct, update, table);
        },
    );
    scratch.distinct = distinct;
    scratch.non_finite_events.add(section.table, policy, bad_sums);
    changed
}

impl PushScratch {
    /// Runs `change` under the lock for writing, with these keys' rows in memory or known to be nowhere, and room for those.
    /// Not at all when there is no such table.
    ///
    /// # Errors
    /// [`Halt`] when a row cannot be read from the store.
    pub(super) fn with_settled_rows(
        &mut self,
        target: &Target<'_>,
        (number, shape): (u32, RowShape),
        keys: &[u64],
        change: impl FnOnce(&mut RowUpdateScratch, TableEntry<'_>),
    ) -> Result<(), Halt> {
        target.rows.changes.note(number, keys);
        let changed = self.settle(target.rows, (number, shape), keys, change);
        changed.map_err(|error| Halt { index: target.index, reason: error.to_string() })
    }

    /// The same for a reader that keeps entries from being applied meanwhile.
    pub(super) fn settle(
        &mut self,
        rows: &Rows,
        (number, shape): (u32, RowShape),
        keys: &[u64],
        change: impl FnOnce(&mut RowUpdateScratch, TableEntry<'_>),
    ) -> Result<(), ShardError> {
        self.cold.clear();
        loop {
            {
                let mut set = rows.write();
                // Schemas and tables change together; the caller found the schema.
                let Some(mut table) = set.table_mut(number) else { return Ok(()) };
                if self.cold.settle(keys, &mut table) {
                    change(&mut self.update, table);
                    set.account();
                    return Ok(());
                }
            }
            self.cold.read(rows, number, shape)?;
        }
    }
}

/// Session and sequence number, from the header alone.
fn session_of(bytes: &[u8]) -> Option<(u64, u64)> {
    let head = bytes.get(..HEADER_BYTES)?;
    let word = |at: usize| head.get(at..at + 8)?.try_into().ok().map(u64::from_le_bytes);
    Some((word(8)?, word(16)?))
}
