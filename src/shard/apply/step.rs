//! Applying a part of a job's step: the summed gradients of its contributors for one key range, or records of a span.
//!
//! Invariants:
//! - a part is applied once, in order, whoever proposed it and whatever it was summed of (`StepTable`);
//! - nobody can take a step back: a section that cannot be used (its table was dropped meanwhile) is left out, and so is a row
//!   whose sum is not finite, unless the table clips;
//! - gradients for a held table wait, and records are prepared only under their job's hold (`hold`);
//! - the answer depends on the steps and holds before it alone.
//!
//! Not here: sums (`step_sum`), rows (`row_update`, `records`).

use std::sync::Arc;

use bytes::Bytes;
use evershard_model::{CommandOutcome, Source, StepAdmission, StepAttempt, Writer};
use evershard_proto::push_body::{self, Operation, PUSH_VERSION_RECORDS, PushBody};
use evershard_proto::v1::prepared_entry::Action;
use evershard_proto::v1::{PreparedEntry, Span};
use evershard_raft::state_machine::Halt;
use evershard_storage::mutants::Mutant;

use super::hold::{held_tables, is_held_by};
use super::push::{PushScratch, change_section};
use super::push_check::check_section;
use super::{Target, records};
use crate::state::ShardMetadata;

/// One part of a step.
#[derive(Debug)]
pub(super) struct StepPart {
    pub(super) job: u64,
    pub(super) step: u64,
    pub(super) part: u32,
    pub(super) of: u32,
    pub(super) body: Bytes,
}

/// Stores, applies or drops a prepared sum.
///
/// # Errors
/// As [`apply`], and when a stored part was corrupted in memory.
pub(super) fn apply_prepared(
    target: &Target<'_>,
    scratch: &mut PushScratch,
    entry: PreparedEntry,
) -> Result<CommandOutcome, Halt> {
    let PreparedEntry { job, step, ballot, action } = entry;
    let attempt = StepAttempt { ballot, step };
    let mut state = target.state.lock();
    let ShardMetadata { steps, holds, schemas, .. } = &mut state.metadata;
    let outcome = |is_done| Ok(if is_done { CommandOutcome::Done } else { CommandOutcome::OutOfOrder });
    let (part, span) = match action {
        Some(Action::Prepare(part)) => {
            let is_allowed = part.body.get(1) != Some(&PUSH_VERSION_RECORDS)
                || PushBody::parse_step(&part.body)
                    .is_ok_and(|body| is_held_by(job, holds, &body, |table| schemas.contains_key(&table)));
            return outcome(is_allowed && steps.prepare(job, attempt, part));
        }
        Some(Action::Discard(_)) => {
            steps.discard(job, attempt);
            return outcome(true);
        }
        Some(Action::KeepMoreJobs(_)) => {
            steps.keep_more();
            return outcome(true);
        }
        Some(Action::Commit(part)) => (part, None),
        Some(Action::EndSpan(end)) => (end.part, end.span),
        None => return Ok(CommandOutcome::Malformed),
    };
    let parts = steps.prepared_parts(job, attempt).unwrap_or_default();
    let Some(body) = parts.get(part as usize).cloned() else {
        return outcome(steps.progress(job).is_some_and(|known| known.has(step)));
    };
    let stored = StepPart { job, step, part, of: parts.len() as u32, body };
    drop(state);
    if !push_body::is_intact(&stored.body) {
        let reason = format!("part {part} of step {step} of job {job} was corrupted in memory");
        return Err(Halt { index: target.index, reason });
    }
    apply(target, scratch, &stored, span.as_ref())
}

/// Applies one part. The last one of a span comes with that `span`.
///
/// # Errors
/// [`Halt`] when a row cannot be read from the store. Rows that have the part already are skipped when it is applied again.
pub(super) fn apply(
    target: &Target<'_>,
    scratch: &mut PushScratch,
    entry: &StepPart,
    span: Option<&Span>,
) -> Result<CommandOutcome, Halt> {
    let StepPart { job, step, part, of, ref body } = *entry;
    let (schemas, holds) = {
        let state = target.state.lock();
        match state.metadata.steps.admit(job, step, part, of) {
            StepAdmission::Next => {}
            StepAdmission::Before => return Ok(CommandOutcome::Done),
            StepAdmission::OutOfOrder => return Ok(CommandOutcome::OutOfOrder),
        }
        (Arc::clone(&state.metadata.schemas), Arc::clone(&state.metadata.holds))
    };
    scratch.non_finite_events.begin();
    let Ok(body) = PushBody::parse_step(body) else { return Ok(CommandOutcome::Malformed) };
    if held_tables(&holds, &body).next().is_some() {
        return Ok(CommandOutcome::OutOfOrder);
    }
    let scope = target.rows.scope();
    let is_lost = Mutant::FailoverLosesStep.is_on()
        && scratch.last_step_term.replace(target.term).is_some_and(|term| term != target.term);
    for section in body.sections().filter(|_| !is_lost) {
        let Some(schema) = schemas.get(&section.table) else { continue };
        let is_usable = || check_section(body.version, &section, schema, &scope).is_ok();
        if section.operation == Operation::Gradient {
            let table_step = target.table_step(schema, Writer::Job(job), step);
            if is_usable() {
                let policy = schema.non_finite().for_sums();
                change_section(target, scratch, &section, (schema, policy), step, table_step)?;
            }
        } else if section.operation == Operation::Record && is_usable() {
            records::apply(target, scratch, &section, schema)?;
        }
    }
    let is_last = part + 1 == of;
    let span = span.filter(|_| is_last);
    for trained in span.iter().flat_map(|span| &span.tables) {
        let Some(schema) = schemas.get(&trained.table) else { continue };
        // The first write fixes the job's offset, and the last one the table's step.
        target.table_step(schema, Writer::Job(job), trained.first);
        target.table_step(schema, Writer::Job(job), trained.last);
    }
    if is_last {
        let tables = target.state.lock().metadata.tables_of(job);
        tables.into_iter().for_each(|table| target.expire(table));
    }
    {
        let steps = &mut target.state.lock().metadata.steps;
        steps.record(job, step, part, of, target.index);
        span.inspect(|span| steps.end_span(job, step, span.steps));
    }
    scratch.non_finite_events.count(target, Source::Step { job });
    Ok(CommandOutcome::Done)
}
