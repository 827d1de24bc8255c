//! Applying a part of a job's step: the summed gradients of its contributors, for one key range.
//!
//! Invariants:
//! - a part is applied once, in order, whoever proposed it and whatever it was summed of (`StepTable`);
//! - nobody can take a step back: a section that cannot be used (its table was dropped meanwhile) is left out, and so is a row
//!   whose sum is not finite, unless the table clips;
//! - the answer depends on the steps before it alone.
//!
//! Not here: sums (`step_sum`), rows (`row_update`).

use std::sync::Arc;

use bytes::Bytes;
use evershard_model::{CommandOutcome, NonFinite, Source, StepAdmission, StepAttempt, TableSchema, Writer};
use evershard_proto::push_body::{self, Operation, PushBody};
use evershard_proto::v1::PreparedEntry;
use evershard_proto::v1::prepared_entry::Action;
use evershard_raft::state_machine::Halt;
use evershard_storage::mutants::Mutant;

use super::Target;
use super::push::{PushScratch, change_section};
use super::push_check::check_section;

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
    let steps = &mut state.metadata.steps;
    let is_done = match action {
        Some(Action::Prepare(part)) => steps.prepare(job, attempt, part),
        Some(Action::Discard(_)) => {
            steps.discard(job, attempt);
            true
        }
        Some(Action::KeepMoreJobs(_)) => {
            steps.keep_more();
            true
        }
        Some(Action::Commit(part)) => {
            let parts = steps.prepared_parts(job, attempt).unwrap_or_default();
            if let Some(body) = parts.get(part as usize).cloned() {
                let stored = StepPart { job, step, part, of: parts.len() as u32, body };
                drop(state);
                if !push_body::is_intact(&stored.body) {
                    let reason = format!("part {part} of step {step} of job {job} was corrupted in memory");
                    return Err(Halt { index: target.index, reason });
                }
                return apply(target, scratch, &stored);
            }
            steps.progress(job).is_some_and(|known| known.has(step))
        }
        None => return Ok(CommandOutcome::Malformed),
    };
    Ok(if is_done { CommandOutcome::Done } else { CommandOutcome::OutOfOrder })
}

/// Under `Reject` each gradient was finite, but their sum may not be.
pub(super) fn policy_for_sums(schema: &TableSchema) -> NonFinite {
    match schema.non_finite() {
        NonFinite::Reject => NonFinite::SkipRow,
        policy => policy,
    }
}

/// Applies one part.
///
/// # Errors
/// [`Halt`] when a row cannot be read from the store. Rows that have the part already are skipped when it is applied again.
pub(super) fn apply(
    target: &Target<'_>,
    scratch: &mut PushScratch,
    entry: &StepPart,
) -> Result<CommandOutcome, Halt> {
    let StepPart { job, step, part, of, ref body } = *entry;
    let schemas = {
        let state = target.state.lock();
        match state.metadata.steps.admit(job, step, part, of) {
            StepAdmission::Next => {}
            StepAdmission::Before => return Ok(CommandOutcome::Done),
            StepAdmission::OutOfOrder => return Ok(CommandOutcome::OutOfOrder),
        }
        Arc::clone(&state.metadata.schemas)
    };
    scratch.non_finite_events.begin();
    let Ok(body) = PushBody::parse_step(body) else { return Ok(CommandOutcome::Malformed) };
    let scope = target.rows.scope();
    let is_lost = Mutant::FailoverLosesStep.is_on()
        && scratch.last_step_term.replace(target.term).is_some_and(|term| term != target.term);
    for section in body.sections().filter(|section| section.operation == Operation::Gradient && !is_lost) {
        let Some(schema) = schemas.get(&section.table) else { continue };
        let table_step = target.table_step(schema, Writer::Job(job), step);
        if check_section(body.version, &section, schema, &scope).is_err() {
            continue;
        }
        change_section(target, scratch, &section, (schema, policy_for_sums(schema)), step, table_step)?;
    }
    if part + 1 == of {
        let tables = target.state.lock().metadata.tables_of(job);
        tables.into_iter().for_each(|table| target.expire(table));
    }
    target.state.lock().metadata.steps.record(job, step, part, of, target.index);
    scratch.non_finite_events.count(target, Source::Step { job });
    Ok(CommandOutcome::Done)
}
