//! Turns the records of one table into those of another, whose width, optimizer, type or rules may differ.

use evershard_storage::table::{RowHeader, RowRef};

use crate::{RowNotes, RowUse, TableSchema};

/// Converts the records of `source` for `target`.
#[derive(Debug)]
pub struct Conversion<'a> {
    source: &'a TableSchema,
    target: &'a TableSchema,
    keeps_state: bool,
    /// For the notes that the source lacks.
    now: RowUse,
    wide: Vec<f32>,
}

/// A weight that the target cannot store.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct UnfitWeight(pub f32);

impl<'a> Conversion<'a> {
    /// Optimizer state is kept `with_state`, if it means the same in both tables.
    #[must_use]
    pub fn new(source: &'a TableSchema, target: &'a TableSchema, with_state: bool, now: RowUse) -> Self {
        let is_same_rule = match (source.optimizer(), target.optimizer()) {
            (Some(old), Some(new)) => old.keeps_state_of(new),
            (old, new) => old.is_none() && new.is_none(),
        };
        let keeps_state = with_state && is_same_rule && source.dim() == target.dim();
        Conversion { source, target, keeps_state, now, wide: Vec::new() }
    }

    /// Sets `floats` to the stored floats of the new record, and returns its header's `steps`. A live row needs `weights` if the
    /// widths differ.
    ///
    /// # Errors
    /// A weight is not finite, or beyond the range of the target's type.
    pub fn convert(
        &mut self,
        record: RowRef<'_>,
        weights: Option<&[f32]>,
        floats: &mut Vec<f32>,
    ) -> Result<u32, UnfitWeight> {
        let header = record.header();
        let shape = self.target.shape();
        floats.clear();
        floats.resize(shape.stored_floats(header), 0.0);
        let notes_at = floats.len() - shape.notes as usize;
        let (values, notes) = floats.split_at_mut(notes_at);
        self.target.rules().write(notes, self.notes_of(header, record.notes()));
        if !header.is_live() {
            return Ok(header.steps);
        }
        let (words, state) = values.split_at_mut(shape.dim as usize);
        match weights {
            None if self.source.precision() == self.target.precision() => {
                words.copy_from_slice(record.weights())
            }
            None => {
                self.wide.resize(self.source.dim() as usize, 0.0);
                self.source.precision().widen(record.weights(), &mut self.wide);
                store(self.target, &self.wide, words)?;
            }
            Some(weights) => store(self.target, weights, words)?,
        }
        if !self.keeps_state {
            self.target.optimizer().inspect(|optimizer| optimizer.initial_state(state));
            return Ok(0);
        }
        state.copy_from_slice(record.state());
        if self.source.notes_additions() && self.target.notes_additions() {
            let last = notes.len() - 1;
            notes[last] = record.notes().last().copied().unwrap_or(0.0);
        }
        Ok(header.steps)
    }

    fn notes_of(&self, header: RowHeader, notes: &[f32]) -> RowNotes {
        let rules = self.source.rules();
        let known = rules.read(notes);
        // A row's updates are a lower bound of its frequency.
        let frequency = if rules.max_rows > 0 || !header.is_live() { known.frequency } else { header.steps };
        RowNotes {
            frequency,
            seconds: if rules.is_timed() { known.seconds } else { self.now.seconds },
            clock: if rules.counts_steps() { known.clock } else { self.now.clock },
            moment: known.moment,
        }
    }
}

fn store(target: &TableSchema, weights: &[f32], words: &mut [f32]) -> Result<(), UnfitWeight> {
    let largest = target.precision().largest();
    // False for NaN.
    let fits = |weight: &f32| weight.abs() <= largest;
    if !weights.iter().fold(true, |all, weight| all & fits(weight)) {
        return Err(UnfitWeight(weights.iter().copied().find(|weight| !fits(weight)).unwrap_or(f32::NAN)));
    }
    target.precision().narrow(weights, words);
    Ok(())
}
