//! What a section does to each of its distinct rows, in batches: find and prefetch, then row by row.
//!
//! Invariants:
//! - a row whose version is not below the entry's index is left alone: it holds this entry already, and
//!   what came after;
//! - a row that is absent, or a tombstone, or only counting, starts from the table's initial values. An expired record is absent;
//! - a gradient makes a row only of an id that its table admits: by its hash, and then by how often it came, this push included.
//!   The push that gets it there trains it. Until then a counting record keeps the number; of an id whose hash is not admitted
//!   nothing is kept. Values that are set or added make a row in any case, and a row that is there is trained in any case;
//! - running digests are told the old value of a row before it changes.
//!
//! Not here: which keys and sums (`duplicates`), the arithmetic (`optimizer`), rows that are removed (`remove`).

use evershard_model::optimizer::{Arithmetic, Stepper};
use evershard_model::{BadRows, NonFinite, RowUse, TableSchema};
use evershard_proto::key::id_of;
use evershard_proto::precision::Precision;
use evershard_proto::push_body::{Operation, Section, steps_from_floats};
use evershard_storage::mutants::Mutant;
use evershard_storage::table::{Probe, RowHeader, RowShape, Slot, Table};

use super::duplicates::Distinct;
use super::non_finite_events::add_row;
use super::{Target, finite};
use crate::state::TableEntry;

/// Buffers of a row update.
#[derive(Debug, Default)]
pub(super) struct RowUpdateScratch {
    pub(super) values: Vec<f32>,
    /// A 16-bit row's weights, as f32.
    wide: Vec<f32>,
}

/// Whether an id has or gets a row.
enum Admitted {
    No,
    /// Not yet, after so many occurrences.
    Counting(u32),
    Yes {
        fresh: bool,
    },
}

/// One section at one index.
#[derive(Debug)]
pub(super) struct RowUpdate<'a> {
    operation: Operation,
    schema: &'a TableSchema,
    shape: RowShape,
    policy: NonFinite,
    index: u64,
    arithmetic: Arithmetic,
    stepper: Option<Stepper>,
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
        let stepper = match section.operation {
            Operation::Gradient => schema
                .optimizer()
                .map(|optimizer| optimizer.stepper(section.lr, clock).with(target.arithmetic)),
            Operation::Set | Operation::Replace | Operation::Add | Operation::Remove | Operation::Clear => {
                None
            }
        };
        RowUpdate {
            operation: section.operation,
            schema,
            shape: schema.shape(),
            policy,
            index: target.index,
            arithmetic: target.arithmetic,
            stepper,
            happened,
        }
    }

    /// For [`RowUpdate::change_copy`]. The index and the time of the step's entry are unknown, but no weight depends on them.
    pub(super) fn of_step(
        schema: &'a TableSchema,
        policy: NonFinite,
        arithmetic: Arithmetic,
        step: u64,
        lr: Option<f32>,
    ) -> Self {
        let stepper = schema.optimizer().map(|optimizer| optimizer.stepper(lr, step).with(arithmetic));
        let (operation, shape, happened) = (Operation::Gradient, schema.shape(), RowUse::at(0, 0, 0));
        RowUpdate { operation, schema, shape, policy, index: 0, arithmetic, stepper, happened }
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
        if self.policy == NonFinite::Reject || finite::are_finite(values) {
            return true;
        }
        add_row(bad_sums, || finite::bad_value(id_of(self.schema.number(), key), values, true));
        if self.policy == NonFinite::SkipRow {
            return false;
        }
        finite::clip(values);
        true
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
        match self.admit(key, before) {
            Admitted::No => {}
            Admitted::Counting(occurrences) => self.count(key, slot, occurrences, before.is_none(), entry),
            Admitted::Yes { fresh } => {
                let slot = self.slot_to_change(key, slot, entry);
                let mut row = entry.table.row_mut(slot);
                let mut header = row.header();
                self.write(key, fresh, (&mut header, row.floats_mut()), scratch);
                *row.header_mut() = header;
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
        self.happened.occurrences = occurrences;
        if self.make_finite(key, &mut scratch.values, &mut None)
            && let Admitted::Yes { fresh } = self.admit(key, before)
        {
            self.write(key, fresh, (&mut before.unwrap_or_default(), floats), scratch);
            return true;
        }
        false
    }

    #[inline(always)]
    fn admit(&mut self, key: u64, before: Option<RowHeader>) -> Admitted {
        let fresh = before.is_none_or(|header| !header.is_live());
        if fresh && self.operation == Operation::Gradient && !self.schema.rules().admits_all() {
            let counted = before.filter(RowHeader::is_counting).map_or(0, |header| header.steps);
            let occurrences = counted.saturating_add(self.happened.occurrences);
            if !self.schema.rules().admits_id(id_of(self.schema.number(), key)) {
                return Admitted::No;
            }
            if !self.schema.rules().admits_frequency(occurrences) {
                return Admitted::Counting(occurrences);
            }
            self.happened.occurrences = occurrences;
        }
        Admitted::Yes { fresh }
    }

    #[inline(always)]
    fn write(
        &mut self,
        key: u64,
        fresh: bool,
        (header, floats): (&mut RowHeader, &mut [f32]),
        scratch: &mut RowUpdateScratch,
    ) {
        let (floats, notes) = floats.split_at_mut(self.shape.notes_at());
        let (words, state) = floats.split_at_mut(self.shape.dim as usize);
        if fresh {
            notes.fill(0.0);
        }
        self.schema.rules().note(notes, self.happened);
        let (id, operation) = (id_of(self.schema.number(), key), self.operation);
        let RowUpdateScratch { values, wide } = scratch;
        if fresh {
            *header = RowHeader::default();
            let is_half = self.schema.precision().is_half();
            // Assigned weights need no initial values.
            let initialised = if operation.overwrites() || is_half { 0 } else { words.len() };
            self.schema.fill_new_row(id, &mut words[..initialised], state);
            if is_half && !operation.overwrites() {
                self.schema.fill_new_words(id, words, wide);
            }
        }
        header.version = self.index;
        if self.schema.precision().is_half() {
            self.update_half(id, header, [words, state, notes], values, wide);
        } else {
            self.update(header, words, state, values);
        }
    }

    /// Updates a 16-bit row in f32. Assigned weights are rounded to the nearest value, and computed ones stochastically.
    fn update_half(
        &mut self,
        id: u64,
        header: &mut RowHeader,
        [words, state, notes]: [&mut [f32]; 3],
        values: &mut [f32],
        wide: &mut Vec<f32>,
    ) {
        let (precision, operation) = (self.schema.precision(), self.operation);
        let is_added = u32::from(operation == Operation::Add);
        let additions = match notes.last_mut().filter(|_| self.schema.notes_additions()) {
            Some(note) => {
                *note = f32::from_bits(note.to_bits().wrapping_add(is_added));
                note.to_bits()
            }
            None => {
                if operation == Operation::Add {
                    header.steps = self.arithmetic.next_step(header.steps);
                }
                0
            }
        };
        wide.resize(self.schema.dim() as usize, 0.0);
        precision.widen(words, wide);
        self.update(header, wide, state, values);
        if operation.overwrites() {
            // Only the policy that clips infinities lets larger values get here.
            wide.iter_mut()
                .for_each(|weight| *weight = weight.clamp(-precision.largest(), precision.largest()));
            precision.narrow(wide, words);
        } else {
            if self.arithmetic >= Arithmetic::Saturating {
                let largest = precision.largest();
                for weight in wide.iter_mut() {
                    // An infinity comes only from a push that the table's policy allows.
                    *weight = if weight.is_finite() { weight.clamp(-largest, largest) } else { *weight };
                }
            }
            let seed = self.schema.rounding_seed(id, header.steps.wrapping_add(additions));
            narrow_stochastically(precision, wide, seed, words);
        }
    }

    fn update(&mut self, header: &mut RowHeader, weights: &mut [f32], state: &mut [f32], values: &mut [f32]) {
        match (self.operation, &mut self.stepper) {
            (Operation::Gradient, Some(stepper)) => {
                header.steps = self.arithmetic.next_step(header.steps);
                stepper.step(weights, state, values, header.steps);
            }
            (Operation::Set, _) => weights.copy_from_slice(values),
            (Operation::Replace, _) => {
                let (new_weights, rest) = values.split_at(weights.len());
                let (new_state, steps) = rest.split_at(state.len());
                weights.copy_from_slice(new_weights);
                state.copy_from_slice(new_state);
                header.steps = steps_from_floats(steps);
            }
            (Operation::Add, _) => {
                for (weight, value) in weights.iter_mut().zip(values) {
                    *weight += *value;
                }
            }
            // A gradient without an optimizer was refused; removing and clearing are no changes.
            (Operation::Gradient, None) | (Operation::Remove | Operation::Clear, _) => {}
        }
    }

    /// Keeps how often an id came that is not admitted yet.
    fn count(
        &self,
        key: u64,
        slot: Option<Slot>,
        occurrences: u32,
        is_new: bool,
        entry: &mut TableEntry<'_>,
    ) {
        let slot = self.slot_to_change(key, slot, entry);
        let header = RowHeader { version: self.index, steps: occurrences, flags: RowHeader::COUNTING };
        let notes = entry.table.set_header(slot, header);
        if is_new {
            notes.fill(0.0);
        }
        // Its frequency is in the header: noted when it becomes a row.
        self.schema.rules().note(notes, RowUse { occurrences: 0, ..self.happened });
    }

    fn slot_to_change(&self, key: u64, slot: Option<Slot>, entry: &mut TableEntry<'_>) -> Slot {
        let Some(slot) = slot else { return entry.insert(key) };
        entry.scans.before_change(self.schema.number(), slot, key, entry.table.row(slot));
        slot
    }
}

#[multiversion::multiversion(targets("x86_64+avx2"))]
fn narrow_stochastically(precision: Precision, weights: &[f32], seed: u32, words: &mut [f32]) {
    precision.narrow_stochastically(weights, seed, words);
}
