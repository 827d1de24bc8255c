//! What committed entries do to a shard: one file per command kind, and the only door to its state.
//!
//! An entry passes: kind and version (unknown: [`Halt`]) -> decode -> the command's file -> answer. A push passes: header
//! -> session -> parse -> validation of everything -> only then rows, table by table -> session record.
//!
//! Invariants:
//! - **total**: a decodable kind and version never panics, and halts only when this replica's disk does not give a row; what
//!   cannot be used is a refusal, the same on every replica;
//! - **whole or nothing**: everything is validated before the first row changes;
//! - **deterministic**: no clock, no randomness, no order of hashing; time enters with the entry;
//! - results do not depend on rows, so replay over a fuzzy flush gives the same results;
//! - a row whose version is not below the entry's index is skipped: it holds the entry already.
//!
//! Not here: order and durability (the raft crate), when rows reach the disk (`flush`).

mod age;
mod clear;
mod cold_rows;
mod cut;
mod duplicates;
mod evict;
mod finite;
mod hold;
mod load;
mod non_finite_events;
mod preview;
mod push;
mod push_check;
mod push_refusal;
mod records;
mod remove;
mod row_update;
mod schema;
mod scrub;
mod seal;
mod sessions;
mod split;
mod step;
mod step_parts;
mod step_sum;
mod table_sum;

use bytes::Bytes;
use evershard_model::optimizer::Arithmetic;
use evershard_model::{CommandOutcome, RowUse, TableSchema, Writer};
use evershard_proto::push_body::{
    KIND_PUSH, PUSH_VERSION, PUSH_VERSION_CLEAR, PUSH_VERSION_COUNTED, PUSH_VERSION_ENCODED,
    PUSH_VERSION_IDS, PUSH_VERSION_REPLACE,
};
use evershard_proto::shard_command::{ShardCommand, ShardCommandError};
use evershard_raft::state_machine::Halt;
use evershard_storage::table::{RowHeader, RowShape};
pub use hold::{held_tables, is_held_by};
use parking_lot::Mutex;
pub use preview::Preview;
pub use push_check::{validate_push, validate_push_except};
pub use push_refusal::PushRefusal;
pub use step_parts::{Division, StepParts};
pub use step_sum::{EqualRanges, NonFiniteStepEvent, PartBody, StepSum};

pub use crate::state::ShardScope;
use crate::state::{AppliedState, AwaitedCuts, NonFiniteJournal, Rows, ShardError, StepEntries};

/// Applies one shard's commands; keeps the buffers that pushes need.
#[derive(Debug, Default)]
pub struct Applier {
    push: push::PushScratch,
}

/// What an entry may change.
#[derive(Debug)]
pub struct Target<'a> {
    /// Sessions, schemas, clock. Locked briefly, not while rows change: the doors look at it too.
    pub(crate) state: &'a Mutex<AppliedState>,
    /// The rows.
    pub(crate) rows: &'a Rows,
    /// What is counted of values that are not finite: no state, and nothing depends on it.
    pub(crate) non_finite_events: &'a NonFiniteJournal,
    /// Who waits for cuts: no state, and nothing depends on it.
    pub(crate) cuts: &'a AwaitedCuts,
    /// Not replicated, and no entry's result depends on it.
    pub(crate) step_entries: &'a StepEntries,
    /// As in the shard metadata before the entry.
    pub(crate) arithmetic: Arithmetic,
    /// The entry's index.
    pub(crate) index: u64,
    /// The entry's term.
    pub(crate) term: u64,
    /// The leader's time as it proposed the entry.
    pub(crate) time_ms: u64,
    /// The replicated clock as of the entry, in milliseconds.
    pub(crate) clock_ms: u64,
}

impl Target<'_> {
    /// What the rows of a table record of this entry.
    fn row_use(&self, schema: &TableSchema, table_step: u64) -> RowUse {
        let time = || self.state.lock().metadata.table_time_ms(schema.number(), self.clock_ms);
        RowUse::at(if schema.rules().is_timed() { time() } else { 0 }, self.index, table_step)
    }

    /// Notes a write to a table, and returns the step for its rows: 0 unless its rules count steps.
    fn table_step(&self, schema: &TableSchema, writer: Writer, clock: u64) -> u64 {
        if !schema.rules().counts_steps() {
            return 0;
        }
        self.state.lock().metadata.advance_table_step(schema.number(), writer, clock)
    }

    /// Ends a write to a table. All of that write has treated the same rows as absent as the pulls before it.
    fn expire(&self, table: u32) {
        let risen = self.state.lock().metadata.expire(table);
        risen.inspect(|step| self.rows.set_expired_below(table, *step));
    }

    fn saturate(&self) -> CommandOutcome {
        self.state.lock().metadata.arithmetic = Arithmetic::Saturating;
        self.rows.schemas().keys().for_each(|table| self.expire(*table));
        CommandOutcome::Done
    }
}

impl Applier {
    /// Applies one command and answers its proposer.
    ///
    /// # Errors
    /// [`Halt`] when the command's kind or version is of another build, or the store cannot be read: the entry is not applied.
    pub(crate) fn command(&mut self, target: &Target<'_>, command: &Bytes) -> Result<Bytes, Halt> {
        match &command[..] {
            [
                KIND_PUSH,
                PUSH_VERSION | PUSH_VERSION_ENCODED | PUSH_VERSION_CLEAR | PUSH_VERSION_COUNTED
                | PUSH_VERSION_IDS | PUSH_VERSION_REPLACE,
                ..,
            ] => Ok(push::apply(target, &mut self.push, command)?.encode()),
            _ => match ShardCommand::decode_shared(command) {
                Ok(command) => Ok(self.shard_command(target, command)?.encode()),
                Err(ShardCommandError::Malformed { kind, .. }) if kind != 0 => {
                    Ok(CommandOutcome::Malformed.encode())
                }
                Err(error) => Err(Halt { index: target.index, reason: error.to_string() }),
            },
        }
    }

    /// Passes these rows to `take`, as tombstones if there are none. Blocks on the disk.
    pub(crate) fn read_rows(
        &mut self,
        rows: &Rows,
        (table, shape): (u32, RowShape),
        keys: &[u64],
        mut take: impl FnMut(u64, RowHeader, &[f32]),
    ) -> Result<(), ShardError> {
        self.push.settle(rows, (table, shape), keys, |_, entry| {
            for key in keys {
                match entry
                    .table
                    .find_slot(*key)
                    .map(|slot| entry.table.row(slot))
                    .filter(|row| !row.is_tombstone())
                {
                    Some(row) if row.header().is_counting() => take(*key, row.header(), row.notes()),
                    Some(row) => take(*key, row.header(), row.floats()),
                    None => take(*key, RowHeader { version: 0, steps: 0, flags: RowHeader::TOMBSTONE }, &[]),
                }
            }
        })
    }

    fn shard_command(&mut self, target: &Target<'_>, command: ShardCommand) -> Result<CommandOutcome, Halt> {
        if let Some(outcome) = seal::answer(target, &command) {
            return Ok(outcome);
        }
        match command {
            ShardCommand::Schema { table, dropped } => Ok(schema::apply(target, &table, dropped)),
            ShardCommand::Scrub { scrub_id } => Ok(scrub::apply(target, scrub_id)),
            ShardCommand::Step { job, step, part, of, body } => {
                target.step_entries.note(job, step, target.index);
                let part = step::StepPart { job, step, part, of, body };
                step::apply(target, &mut self.push, &part, None)
            }
            ShardCommand::Prepared(entry) => {
                target.step_entries.note(entry.job, entry.step, target.index);
                step::apply_prepared(target, &mut self.push, entry)
            }
            ShardCommand::Evict { table, rows, .. } => evict::apply(target, &mut self.push, table, &rows),
            ShardCommand::Cut { checkpoint, above, is_recorded } => {
                Ok(cut::apply(target, cut::Cut { checkpoint, above, is_recorded }))
            }
            ShardCommand::Load(body) => load::apply(target, &mut self.push, &body),
            ShardCommand::Copy(body) => load::apply_copy(target, &mut self.push, &body),
            ShardCommand::LoadState(state) => Ok(load::apply_state(target, &state)),
            ShardCommand::RelativeClocks => {
                target.state.lock().metadata.clock_offsets.get_or_insert_default();
                Ok(CommandOutcome::Done)
            }
            ShardCommand::LongRun => {
                let arithmetic = &mut target.state.lock().metadata.arithmetic;
                *arithmetic = Arithmetic::LongRun.max(*arithmetic);
                Ok(CommandOutcome::Done)
            }
            ShardCommand::Saturating => Ok(target.saturate()),
            ShardCommand::OutsideWrites => {
                target.state.lock().metadata.outside_writes.get_or_insert_default();
                Ok(target.saturate())
            }
            ShardCommand::Split(step) => split::apply(target, &mut self.push, &step),
            ShardCommand::Age(change) => Ok(age::apply(target, &change)),
            ShardCommand::Hold(entry) => Ok(hold::apply(target, &entry)),
            ShardCommand::Seal => Ok(seal::apply(target)),
            ShardCommand::Sessions { floor, live } => Ok(sessions::apply(target, floor, &live)),
        }
    }
}
