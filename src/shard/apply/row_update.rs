//! What a section does to each of its distinct rows, in batches: find and prefetch, then row by row.
//!
//! Invariants:
//! - a row whose version is not below the entry's index is left alone: it holds this entry already, and
//!   what came after;
//! - an expired record is absent;
//! - running digests are told the old value of a row before it changes.
//!
//! Not here: which keys and sums (`duplicates`), what becomes of one record (`RecordUpdate`), rows that are
//! removed (`remove`).

use evershard_model::optimizer::Arithmetic;
use evershard_model::{Admitted, BadRows, NonFinite, RecordUpdate, RowUse, TableSchema, are_finite};
use evershard_proto::key::id_of;
use evershard_proto::push_body::{Operation, Section};
use evershard_storage::mutants::Mutant;
use evershard_storage::table::{Probe, RowHeader, Slot, Table};

use super::duplicates::Distinct;
use super::non_finite_events::add_row;
use super::{Target, finite};
use crate::state::TableEntry;

/// Buffers of a row update.
#[derive(Debug, Default)]
pub(super) struct RowUpdateScratch {
    pub(super) values: Vec<f32>,
}

/// One section at one index.
#[derive(Debug)]
pub(super) struct RowUpdate<'a> {
    record: RecordUpdate<'a>,
    schema: &'a TableSchema,
    policy: NonFinite,
    index: u64,
    /// What rows note of this push; how often their ids came is each row's own.
    happened: RowUse,
}

impl<'a> RowUpdate<'a> {
    pub(super) fn new(
        section: &Section<'_>,
        (schema, policy): (&'a TableSchema, NonFinite),
        target: &Target<'_>,
        clock: u64,
        happened: RowUse,
    ) -> Self {
        let record = RecordUpdate::new(schema, section.operation, target.arithmetic, section.lr, clock);
        RowUpdate { record, schema, policy, index: target.index, happened }
    }

    /// For [`RowUpdate::change_copy`]. The index and the time of the step's entry are unknown, but no weight depends on them.
    pub(super) fn of_step(
        schema: &'a TableSchema,
        policy: NonFinite,
        arithmetic: Arithmetic,
        step: u64,
        lr: Option<f32>,
    ) -> Self {
        let record = RecordUpdate::new(schema, Operation::Gradient, arithmetic, lr, step);
        RowUpdate { record, schema, policy, index: 0, happened: RowUse::at(0, 0, 0) }
    }

    /// Changes every distinct row of the section. Answers those whose values, each of them finite, have a sum that is not.
    pub(super) fn run(
        mut self,
        section: &Section<'_>,
        distinct: &Distinct,
        scratch: &mut RowUpdateScratch,
        mut entry: TableEntry<'_>,
    ) -> Option<BadRows> {
        let mut bad_sums = None;
        // Only the test mutant `GradientsShifted` changes this.
        let mut shift = 0;
        scratch.values.clear();
        scratch.values.resize(section.dim as usize, 0.0);
        for (batch, keys) in distinct.keys().chunks(Table::BATCH).enumerate() {
            let probe = Probe::new(entry.table, keys, entry.table.shape().floats());
            for (offset, key) in keys.iter().enumerate() {
                let slot = probe.slot(entry.table, offset);
                // Otherwise `cold_rows` has counted it. Counting twice would make a row that is used once look hot.
                if entry.table.is_whole()
                    && let Some(slot) = slot
                {
                    entry.table.count_use(slot);
                }
                let position = batch * Table::BATCH + offset - shift;
                distinct.values(section, position, &mut scratch.values);
                self.happened.occurrences = distinct.occurrences(position);
                let is_gone = |slot| entry.table.row(slot).is_tombstone();
                shift += usize::from(Mutant::GradientsShifted.is_on() && slot.is_some_and(is_gone));
                if self.make_finite(*key, &mut scratch.values, &mut bad_sums) {
                    self.change(*key, slot, scratch, &mut entry);
                }
            }
        }
        bad_sums
    }

    /// Applies the policy to sums that are not finite; false to leave the row out. Under `Reject` there are none: validation saw
    /// to it.
    fn make_finite(&self, key: u64, values: &mut [f32], bad_sums: &mut Option<BadRows>) -> bool {
        if self.policy == NonFinite::Reject || are_finite(values) {
            return true;
        }
        add_row(bad_sums, || finite::bad_value(id_of(self.schema.number(), key), values, true));
        self.policy.repair(values)
    }

    fn change(
        &mut self,
        key: u64,
        slot: Option<Slot>,
        scratch: &mut RowUpdateScratch,
        entry: &mut TableEntry<'_>,
    ) {
        let before = slot.map(|slot| entry.table.row(slot).header());
        if before.is_some_and(|header| header.version >= self.index) && !Mutant::VersionIgnored.is_on() {
            return;
        }
        let expired_below = entry.table.expired_below;
        let is_expired = |slot| self.schema.rules().is_expired(entry.table.row(slot).notes(), expired_below);
        let before = before.filter(|_| expired_below == 0 || !slot.is_some_and(is_expired));
        let id = id_of(self.schema.number(), key);
        match self.record.admit(id, before, self.happened.occurrences) {
            Admitted::No => {}
            Admitted::Counting(steps) => {
                let slot = entry.slot_to_change(key, slot);
                let header = RowHeader { version: self.index, steps, flags: RowHeader::COUNTING };
                self.record.count(entry.table.set_header(slot, header), before.is_none(), self.happened);
            }
            Admitted::Yes(start, occurrences) => {
                let slot = entry.slot_to_change(key, slot);
                let mut row = entry.table.row_mut(slot);
                let mut header = row.header();
                let happened = RowUse { occurrences, ..self.happened };
                self.record.write(
                    (id, start),
                    (&mut header, row.floats_mut()),
                    &mut scratch.values,
                    happened,
                );
                *row.header_mut() = RowHeader { version: self.index, ..header };
            }
        }
    }

    /// Applies `scratch.values` to a copy of a row. Returns false if the weights stay as they are.
    pub(super) fn change_copy(
        &mut self,
        key: u64,
        occurrences: u32,
        (before, floats): (Option<RowHeader>, &mut [f32]),
        scratch: &mut RowUpdateScratch,
    ) -> bool {
        let id = id_of(self.schema.number(), key);
        if self.make_finite(key, &mut scratch.values, &mut None)
            && let Admitted::Yes(start, occurrences) = self.record.admit(id, before, occurrences)
        {
            let happened = RowUse { occurrences, ..self.happened };
            let header = &mut before.unwrap_or_default();
            self.record.write((id, start), (header, floats), &mut scratch.values, happened);
            return true;
        }
        false
    }
}
