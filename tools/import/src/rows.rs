//! Rows on their way in, one batch after the other.

use evershard_proto::push_body::steps_to_floats;

use super::ImportError;
use super::chunks::{CHUNK, Reader};
use evershard_proto::slots::Slot;

/// Some rows.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ImportBatch {
    /// Of each row.
    pub ids: Vec<u64>,
    /// Row by row. The last row of a dense tensor may be short.
    pub values: Vec<f32>,
}

/// The optimizer state of the rows.
pub(crate) struct State {
    pub(crate) slots: Vec<(Slot, Reader<f32>)>,
    pub(crate) steps: Reader<u64>,
    /// A dense tensor in Parquet repeats each block's steps for all of its elements.
    pub(crate) steps_per_element: bool,
}

/// The rows of a table that is being imported.
pub struct ImportRows {
    /// None: they are the rows' numbers.
    ids: Option<Reader<u64>>,
    values: Reader<f32>,
    state: Option<State>,
    width: usize,
    values_left: u64,
    next: u64,
}

impl std::fmt::Debug for ImportRows {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ImportRows").field("next", &self.next).finish_non_exhaustive()
    }
}

impl ImportRows {
    pub(crate) fn new(
        ids: Option<Reader<u64>>,
        values: Reader<f32>,
        state: Option<State>,
        width: u32,
        elements: u64,
    ) -> Self {
        ImportRows { ids, values, state, width: width.max(1) as usize, values_left: elements, next: 0 }
    }

    /// Writes the next rows over those in `batch`. `false`: there are no more.
    ///
    /// # Errors
    /// A file is cut, damaged, or cannot be read.
    pub fn next_batch(&mut self, batch: &mut ImportBatch) -> Result<bool, ImportError> {
        batch.ids.clear();
        batch.values.clear();
        if self.values_left == 0 {
            return Ok(false);
        }
        let most = (CHUNK / self.width).max(1) * self.width;
        let count = usize::try_from(self.values_left).unwrap_or(usize::MAX).min(most);
        match &mut self.state {
            None => self.values.read(count, &mut batch.values)?,
            Some(state) => {
                for start in (0..count).step_by(self.width) {
                    let count = self.width.min(count - start);
                    self.values.read(count, &mut batch.values)?;
                    state.append(count, self.width, &mut batch.values)?;
                }
            }
        }
        self.values_left -= count as u64;
        let rows = count.div_ceil(self.width);
        match &mut self.ids {
            Some(ids) => ids.read(rows, &mut batch.ids)?,
            None => batch.ids.extend(self.next..self.next + rows as u64),
        }
        self.next += rows as u64;
        Ok(true)
    }

    /// Reads all that is left, and does nothing with it: what is wrong with it is known before anything is done. `tell` hears after each
    /// batch of how many rows there were.
    ///
    /// With `largest`, values must be finite, and weights at most that large.
    ///
    /// # Errors
    /// As [`ImportRows::next_batch`]; a value is not finite, if only finite ones are wanted.
    pub fn check(mut self, largest: Option<f32>, mut tell: impl FnMut(u64)) -> Result<(), ImportError> {
        let mut batch = ImportBatch::default();
        loop {
            let first = self.next;
            if !self.next_batch(&mut batch)? {
                return Ok(());
            }
            let width = self.width.max(batch.values.len() / batch.ids.len().max(1));
            // Optimizer state follows the weights, and has 32 bits in every table.
            let is_wrong = |(at, value): (usize, &f32), largest: f32| {
                !value.is_finite() || (value.abs() > largest && at % width < self.width)
            };
            if let Some(at) = largest
                .and_then(|largest| batch.values.iter().enumerate().position(|it| is_wrong(it, largest)))
            {
                let (row, column) = (at / width, at % width);
                let (id, value) = (batch.ids[row], batch.values[at]);
                return Err(ImportError::NotFinite { row: first + row as u64, id, column, value });
            }
            tell(batch.ids.len() as u64);
        }
    }
}

impl State {
    /// Completes a row after its `count` weights. The last block of a tensor is padded to `width`.
    fn append(&mut self, count: usize, width: usize, out: &mut Vec<f32>) -> Result<(), ImportError> {
        out.resize(out.len() + width - count, 0.0);
        for (slot, reader) in &mut self.slots {
            let end = out.len() + slot.count;
            reader.read(count.min(slot.count), out)?;
            out.resize(end, slot.initial);
        }
        let mut steps = Vec::new();
        self.steps.read(if self.steps_per_element { count } else { 1 }, &mut steps)?;
        let steps = u32::try_from(steps[0])
            .map_err(|_| ImportError::Input(format!("step count {} is out of range", steps[0])))?;
        out.extend(steps_to_floats(steps));
        Ok(())
    }
}
