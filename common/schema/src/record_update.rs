//! What a write does to one record: admission, initial values, notes, the optimizer, and the rounding of 16-bit weights.
//!
//! Invariants:
//! - a record that is absent, a tombstone or only counting starts from the table's initial values;
//! - a gradient makes a row only of an id that its table admits: by its hash, and then by how often it came, this push included.
//!   The push that gets it there trains it. Until then a counting record keeps the number; of an id whose hash is not admitted
//!   nothing is kept. Values that are set or added make a row in any case, and a row that is there is trained in any case.
//!
//! Not here: where records are kept, their versions, and whether one has expired.

use evershard_proto::precision::Precision;
use evershard_proto::push_body::{Operation, steps_from_floats};
use evershard_row::{RowHeader, RowShape};

use crate::optimizer::{Arithmetic, Stepper};
use crate::{RowUse, TableSchema};

/// Whether an id has or gets a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admitted {
    /// Nothing is kept of it.
    No,
    /// Not yet, after so many occurrences.
    Counting(u32),
    /// It is written, with this many occurrences in its notes.
    Yes(Start, u32),
}

/// What a record holds before it is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    /// A live row.
    Row,
    /// Nothing of use.
    Blank,
    /// No row, but the weights are the initial ones of its id already.
    InitialWeights,
}

/// One operation on the records of one table, at one clock.
#[derive(Debug)]
pub struct RecordUpdate<'a> {
    operation: Operation,
    schema: &'a TableSchema,
    shape: RowShape,
    arithmetic: Arithmetic,
    stepper: Option<Stepper>,
    /// A 16-bit row's weights, as f32.
    wide: Vec<f32>,
}

impl<'a> RecordUpdate<'a> {
    /// For gradients, `lr` replaces the table's rate, which is otherwise scheduled by `clock`.
    #[must_use]
    pub fn new(
        schema: &'a TableSchema,
        operation: Operation,
        arithmetic: Arithmetic,
        lr: Option<f32>,
        clock: u64,
    ) -> Self {
        let optimizer = schema.optimizer().filter(|_| operation == Operation::Gradient);
        let stepper = optimizer.map(|optimizer| optimizer.stepper(lr, clock).with(arithmetic));
        RecordUpdate { operation, schema, shape: schema.shape(), arithmetic, stepper, wide: Vec::new() }
    }

    /// Decides about an id that comes `occurrences` times. `before` is its record, unless that is absent or has expired.
    #[inline(always)]
    #[must_use]
    pub fn admit(&self, id: u64, before: Option<RowHeader>, occurrences: u32) -> Admitted {
        if before.is_some_and(|header| header.is_live()) {
            return Admitted::Yes(Start::Row, occurrences);
        }
        let rules = self.schema.rules();
        if self.operation != Operation::Gradient || rules.admits_all() {
            return Admitted::Yes(Start::Blank, occurrences);
        }
        if !rules.admits_id(id) {
            return Admitted::No;
        }
        let counted = before.filter(RowHeader::is_counting).map_or(0, |header| header.steps);
        let occurrences = counted.saturating_add(occurrences);
        if rules.admits_frequency(occurrences) {
            Admitted::Yes(Start::Blank, occurrences)
        } else {
            Admitted::Counting(occurrences)
        }
    }

    /// Writes the notes of a counting record. Its frequency is in the header, and is noted when it becomes a row.
    pub fn count(&self, notes: &mut [f32], is_new: bool, happened: RowUse) {
        if is_new {
            notes.fill(0.0);
        }
        self.schema.rules().note(notes, RowUse { occurrences: 0, ..happened });
    }

    /// Applies `values` to an admitted record, and may change them. A new row's header gets version 0.
    #[inline(always)]
    pub fn write(
        &mut self,
        (id, start): (u64, Start),
        (header, floats): (&mut RowHeader, &mut [f32]),
        values: &mut [f32],
        happened: RowUse,
    ) {
        let (floats, notes) = floats.split_at_mut(self.shape.notes_at());
        let (words, state) = floats.split_at_mut(self.shape.dim as usize);
        if start != Start::Row {
            *header = RowHeader::default();
            notes.fill(0.0);
            self.schema.optimizer().inspect(|optimizer| optimizer.initial_state(state));
        }
        // Assigned weights need no initial values.
        if start == Start::Blank && !self.operation.overwrites() {
            self.schema.fill_new_words(id, words, &mut self.wide);
        }
        self.schema.rules().note(notes, happened);
        if self.schema.precision().is_half() {
            self.update_half(id, header, [words, state, notes], values);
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
        let mut buffer = std::mem::take(&mut self.wide);
        buffer.resize(self.schema.dim() as usize, 0.0);
        let wide = &mut buffer[..];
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
        self.wide = buffer;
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
            // A gradient without an optimizer was refused, and the others are not updates.
            (Operation::Gradient, None) | (Operation::Remove | Operation::Clear | Operation::Record, _) => {}
        }
    }
}

#[multiversion::multiversion(targets("x86_64+avx2"))]
fn narrow_stochastically(precision: Precision, weights: &[f32], seed: u32, words: &mut [f32]) {
    precision.narrow_stochastically(weights, seed, words);
}
