//! The dense layers of a run, which are part of its local state.
//!
//! `stored` finds the state that belongs to a checkpoint, and `tree` the place of each tensor in it. Nothing here builds objects:
//! only the Python package can load a state. The rows of a layer are its slices along the first dimension.

mod dtype;
mod stored;
#[cfg(test)]
mod tests;
mod tree;

use evershard_proto::namespace::{Scope, split};
use evershard_proto::state_table::{Note, is_local_state};

use super::measure::RowsDiff;
use super::{DiffError, Side};
use crate::manifest::{Content, TableEntry};
use crate::reader::description::text_of;
use crate::reader::record::job_of;
use crate::reader::{BatchRow, Description};
use crate::run::RowHead;
use crate::target::TargetError;
use stored::StateRows;
pub use tree::Layer;

/// How many values of a layer are in memory at a time, unless one row has more.
const PIECE_VALUES: u64 = 1 << 16;

/// Why a checkpoint has no layers that can be compared.
#[derive(Debug, thiserror::Error)]
pub enum LayersError {
    /// The comparison cannot continue.
    #[error(transparent)]
    Diff(#[from] DiffError),
    /// The job was dead, or its state was being replaced.
    #[error("the checkpoint lacks the local state of the run's last step")]
    Incomplete,
    /// The state has another format.
    #[error("its local state has a format that this build cannot read ({0})")]
    Format(&'static str),
}

impl From<TargetError> for LayersError {
    fn from(error: TargetError) -> Self {
        LayersError::Diff(error.into())
    }
}

/// A run of a checkpoint, or another job that has local state.
#[derive(Debug, Clone)]
pub struct StoredRun<'a> {
    /// As it is stored. In a checkpoint of the whole cluster, it includes the namespace.
    pub name: String,
    /// The table of its local state.
    pub table: &'a TableEntry,
}

/// Those of a checkpoint.
#[must_use]
pub fn runs_of(content: &Content) -> Vec<StoredRun<'_>> {
    let tables = content.tables.iter().filter(|table| is_local_state(&table.name));
    let runs = tables.filter_map(|table| {
        // A serving copy has no jobs.
        let name = match job_of(content, &table.name) {
            Some(job) => job.name.clone(),
            None => Scope::of(&table.name).stored(split(&table.name).1.splitn(3, '.').last()?)?,
        };
        Some(StoredRun { name, table })
    });
    runs.collect()
}

impl StoredRun<'_> {
    /// `None` unless it is a run.
    ///
    /// # Errors
    /// A file is missing or corrupt, or the store fails.
    pub async fn description(&self, side: Side<'_>) -> Result<Option<Description>, TargetError> {
        let clock = job_of(side.content, &self.table.name).map_or(u64::MAX, |job| job.step);
        Description::read(side.target, side.content, &self.table.name, clock).await
    }

    /// Reads its state table once, and calls `progress` after each batch of rows.
    ///
    /// # Errors
    /// See [`LayersError`].
    pub async fn layers(&self, side: Side<'_>, progress: &mut dyn FnMut()) -> Result<Layers, LayersError> {
        let (clock, state) = match job_of(side.content, &self.table.name) {
            Some(job) => stored::of_job(job)?,
            None => {
                stored::of_index(&text_of(side.target, side.content, self.table.number, Note::Index).await?)?
            }
        };
        let rows = StateRows::read(side.rows(self.table), self.table.number, state, progress).await?;
        Layers::of(rows, clock, state)
    }
}

/// The layers of one version.
#[derive(Debug)]
pub struct Layers {
    rows: StateRows,
    /// In the order of the model's `state_dict()`.
    pub layers: Vec<Layer>,
    /// The names of tensors that cannot be compared, such as sparse ones.
    pub skipped: Vec<String>,
}

impl Layers {
    fn of(rows: StateRows, clock: u64, state: Option<stored::Blob>) -> Result<Self, LayersError> {
        let found = match (rows.loaded_layers(clock)?, state) {
            (Some(loaded), _) => tree::of_module(&rows, loaded)?,
            (None, Some(state)) => tree::of_state(&rows, state)?,
            (None, None) => tree::Found::default(),
        };
        Ok(Layers { rows, layers: found.layers, skipped: found.skipped })
    }
}

/// A layer of one version or both.
#[derive(Debug, Clone)]
pub struct LayerDiff {
    /// Whether both have it, with the same type, shape and bits.
    pub is_same: bool,
    /// Ids are positions in the first dimension.
    pub rows: RowsDiff,
}

/// Some rows of a layer.
#[derive(Default)]
struct Piece {
    bytes: Vec<u8>,
    values: Vec<f32>,
    width: usize,
}

impl Piece {
    /// Reads up to `count` rows.
    fn read(&mut self, side: Option<(&Layers, &Layer)>, first: u64, count: u64) -> Result<(), LayersError> {
        let Some((layers, layer)) = side else { return Ok(()) };
        let count = count.min(layer.rows().saturating_sub(first));
        self.width = layer.width() as usize;
        self.bytes.resize((count * layer.row_bytes()) as usize, 0);
        if count > 0 {
            layer.read(&layers.rows, first * layer.row_bytes(), &mut self.bytes)?;
        }
        layer.kind.decode(&self.bytes, &mut self.values);
        Ok(())
    }

    fn row(&self, at: usize) -> Option<BatchRow<'_>> {
        let values = self.values.get(at * self.width..(at + 1) * self.width).filter(|row| !row.is_empty())?;
        let head = RowHead { version: 0, steps: 0, flags: 0 };
        Some(BatchRow { key: 0, head, values, notes: &[], weights: values.len() })
    }
}

/// Compares a layer. If its shape has changed, the positions that both versions have are matched. That needs shapes that differ
/// in their first two dimensions at most.
///
/// # Errors
/// See [`LayersError`].
pub fn diff_layer(
    a: Option<(&Layers, &Layer)>,
    b: Option<(&Layers, &Layer)>,
    top: usize,
) -> Result<LayerDiff, LayersError> {
    let layers = || a.iter().chain(&b).map(|(_, layer)| *layer);
    let both = a.zip(b).map(|((_, a), (_, b))| (a, b));
    let is_aligned =
        both.is_some_and(|(a, b)| a.shape.len() == b.shape.len() && a.shape.get(2..) == b.shape.get(2..));
    let mut is_same = both.is_some_and(|(a, b)| a.dtype == b.dtype && a.shape == b.shape);
    let rows = layers().map(Layer::rows).max().unwrap_or(0);
    let count = (PIECE_VALUES / layers().map(Layer::width).fold(1, u64::max)).max(1);
    let mut found = RowsDiff::new(top);
    let mut ones = Piece::default();
    let mut others = Piece::default();
    for first in (0..rows).step_by(count as usize) {
        ones.read(a, first, count)?;
        others.read(b, first, count)?;
        is_same = is_same && ones.bytes == others.bytes;
        for (at, id) in (first..rows.min(first + count)).enumerate() {
            match (ones.row(at), others.row(at)) {
                (Some(one), Some(other)) if is_aligned => found.in_both(id, &one, &other),
                (one, other) => {
                    one.iter().for_each(|row| found.only_in_first(id, row));
                    other.iter().for_each(|row| found.only_in_second(id, row));
                }
            }
        }
    }
    Ok(LayerDiff { is_same, rows: found })
}
