//! Rows on their way to whoever wants them.

use evershard_proto::precision::Precision;

use crate::run::{RowHead, RunShape, StoredRow};

/// Rows of one table, in ascending order of their keys. Used again and again, it takes no new memory.
#[derive(Debug, Clone, Default)]
pub struct Batch {
    heads: Vec<(u64, RowHead, usize)>,
    floats: Vec<f32>,
    shape: Option<RunShape>,
}

/// A row of a batch.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct BatchRow<'a> {
    /// Where it lives.
    pub key: u64,
    /// Version, steps, flags.
    pub head: RowHead,
    /// Weights, then optimizer state; none of a counting record.
    pub values: &'a [f32],
    /// Notes.
    pub notes: &'a [f32],
    /// Of `values`, how many are weights.
    pub weights: usize,
}

impl Batch {
    /// How many rows there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.heads.len()
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.heads.is_empty()
    }

    /// The row at this place, counted from 0; `None` behind the last.
    #[must_use]
    pub fn row(&self, at: usize) -> Option<BatchRow<'_>> {
        let (key, head, end) = *self.heads.get(at)?;
        let start = at.checked_sub(1).map_or(0, |before| self.heads[before].2);
        let floats = &self.floats[start..end];
        let dim = self.shape.map_or(0, |shape| shape.dim as usize);
        let state = self.shape.map_or(0, |shape| shape.state as usize);
        let (weights, values) = if head.is_live() { (dim, dim + state) } else { (0, 0) };
        let (values, notes) = floats.split_at(values.min(floats.len()));
        Some(BatchRow { key, head, values, notes, weights })
    }

    /// All of them.
    pub fn rows(&self) -> impl Iterator<Item = BatchRow<'_>> {
        (0..self.len()).filter_map(|at| self.row(at))
    }

    /// Rows that do not fit `dim` stay as they are, for the caller to report.
    pub(super) fn widen(&mut self, precision: Precision, dim: u32) {
        let words = precision.words(dim as usize);
        let Some(shape) = self.shape.as_mut().filter(|shape| shape.dim as usize == words) else { return };
        shape.dim = dim;
        let (stored, mut start) = (std::mem::take(&mut self.floats), 0);
        for (_, head, end) in &mut self.heads {
            let mut rest = &stored[std::mem::replace(&mut start, *end)..*end];
            if head.is_live() {
                self.floats.extend(precision.widened(&rest[..words], dim as usize));
                rest = &rest[words..];
            }
            self.floats.extend_from_slice(rest);
            *end = self.floats.len();
        }
    }

    pub(super) fn clear(&mut self) {
        self.heads.clear();
        self.floats.clear();
    }

    pub(super) fn push(&mut self, row: &StoredRow<'_>, shape: RunShape) {
        self.shape = Some(shape);
        row.read_floats(&mut self.floats);
        self.heads.push((row.key, row.head, self.floats.len()));
    }
}
