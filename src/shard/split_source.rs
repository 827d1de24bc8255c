//! Reads a replica for a split, while it goes on applying entries: first all rows, then those that changed since.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use evershard_model::KeyRange;
use evershard_proto::load_body::{LoadBodyBuilder, LoadShape};
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::SplitRows;
use evershard_storage::table::{RowHeader, RowShape};

use super::machine::ShardMachine;
use super::{ShardStatus, cut};
use crate::state::{
    ChangeTracker, ChangedKeys, CopyRound, CutSink, ShardError, ShardMetadata, SkipReason, rows_a_lock,
};

/// Rows are sent once this much is collected.
const BATCH_BYTES: usize = 256 << 10;
const ROW_HEADER_BYTES: usize = 16;
/// Changed rows that are read between two entries.
const READ_AT_ONCE: usize = 512;

/// The replica could not be copied.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    #[error("the replica {0}")]
    Skipped(SkipReason),
    #[error(transparent)]
    Read(#[from] ShardError),
    #[error("a table was cleared, or too many rows changed, during the copy")]
    Overtaken,
}

/// Tracks changes for as long as it lives. One per replica at a time.
pub struct SplitSource {
    machine: Arc<ShardMachine>,
}

/// What one round copies.
pub struct Round {
    machine: Arc<ShardMachine>,
    /// `None` for all rows.
    keys: Option<ChangedKeys>,
    /// It has the tables of all these rows.
    pub state: ShardMetadata,
    /// See [`CopyRound::brakes`].
    pub brakes: bool,
}

impl SplitSource {
    pub fn begin(machine: &Arc<ShardMachine>) -> (Self, Round) {
        machine.rows().changes.set(true);
        let source = SplitSource { machine: Arc::clone(machine) };
        let round = source.round(None);
        (source, round)
    }

    /// The rows that changed since the last round.
    pub fn next_round(&self) -> Result<Round, SourceError> {
        Ok(self.round(Some(self.machine.rows().changes.take().ok_or(SourceError::Overtaken)?)))
    }

    fn round(&self, keys: Option<ChangedKeys>) -> Round {
        let state = self.machine.lock_state().metadata.clone();
        Round { machine: Arc::clone(&self.machine), keys, state, brakes: false }
    }
}

impl Drop for SplitSource {
    fn drop(&mut self) {
        self.machine.rows().changes.set(false);
    }
}

impl Round {
    /// `None` for all rows.
    pub fn keys(&self) -> Option<&ChangedKeys> {
        self.keys.as_ref()
    }

    pub fn bytes(&self) -> u64 {
        let rows: Vec<(u32, u64)> = match &self.keys {
            Some(keys) => keys.iter().map(|(table, keys)| (*table, keys.len() as u64)).collect(),
            None => {
                ShardStatus::of(&self.machine).tables.iter().map(|table| (table.table, table.rows)).collect()
            }
        };
        let row_bytes = |table| Some(ROW_HEADER_BYTES + 4 * self.state.schemas.get(&table)?.shape().floats());
        rows.into_iter().filter_map(|(table, rows)| Some(rows * row_bytes(table)? as u64)).sum()
    }

    /// Passes batches to `send` with the position of their keys in `halves`. It returns false to stop. Blocks on the disk.
    pub fn read(
        self,
        (scan, halves): (u64, Vec<KeyRange>),
        send: impl FnMut(usize, SplitRows) -> bool,
    ) -> Result<(), SourceError> {
        let changes = &self.machine.rows().changes;
        let (is_first, brakes) = (self.keys.is_none(), self.brakes);
        changes.begin_round(CopyRound { is_first, brakes, rows_sent: 0, bytes_left: self.bytes() });
        let shapes = self.state.schemas.iter().map(|(number, schema)| (*number, schema.shape())).collect();
        let mut batches = Batches { shapes, halves, open: BTreeMap::new(), bytes: 0, send, changes };
        let stopped = || SourceError::Skipped(SkipReason::Stopped);
        if self.keys.is_none() {
            let (ticket, _) = cut::cut_here(&self.machine, scan, None).map_err(SourceError::Skipped)?;
            batches.shapes.retain(|table, _| ticket.shapes().contains_key(table));
            if batches.shapes.len() != ticket.shapes().len() {
                return Err(SourceError::Overtaken);
            }
            ticket.rows(&mut batches, &mut || true).map_err(SourceError::Skipped)?;
        }
        for (table, keys) in self.keys.into_iter().flatten() {
            let Some(shape) = batches.shapes.get(&table).copied() else { continue };
            let mut keys = Vec::from_iter(keys);
            keys.sort_unstable();
            for keys in keys.chunks(rows_a_lock(READ_AT_ONCE, shape)) {
                let add = |key, header, floats: &[f32]| batches.add(table, key, header, floats);
                self.machine.lock_applier().read_rows(self.machine.rows(), (table, shape), keys, add)?;
                batches.send_above(BATCH_BYTES).continue_value().ok_or_else(stopped)?;
            }
        }
        batches.send_above(0).continue_value().ok_or_else(stopped)?;
        changes.begin_round(CopyRound::default());
        Ok(())
    }
}

#[derive(Default)]
struct Batch {
    rows: BTreeMap<u64, (RowHeader, Vec<f32>)>,
    removed: Vec<u64>,
}

struct Batches<'a, F> {
    shapes: BTreeMap<u32, RowShape>,
    halves: Vec<KeyRange>,
    /// By table and half.
    open: BTreeMap<(u32, usize), Batch>,
    bytes: usize,
    send: F,
    changes: &'a ChangeTracker,
}

impl<F: FnMut(usize, SplitRows) -> bool> Batches<'_, F> {
    fn add(&mut self, table: u32, key: u64, header: RowHeader, floats: &[f32]) {
        let Some(half) = self.halves.iter().position(|half| half.contains(key)) else { return };
        let batch = self.open.entry((table, half)).or_default();
        if header.is_tombstone() {
            batch.removed.push(key);
        } else {
            batch.rows.insert(key, (header, floats.to_vec()));
        }
        self.bytes += ROW_HEADER_BYTES + size_of_val(floats);
    }

    fn send_above(&mut self, bytes: usize) -> ControlFlow<()> {
        if self.bytes <= bytes {
            return ControlFlow::Continue(());
        }
        let rows = self.open.values().map(|batch| batch.rows.len() + batch.removed.len()).sum();
        self.changes.note_sent(rows, std::mem::take(&mut self.bytes) as u64);
        for ((table, half), Batch { rows, removed }) in std::mem::take(&mut self.open) {
            let Some(RowShape { dim, state, notes }) = self.shapes.get(&table).copied() else { continue };
            let mut body = LoadBodyBuilder::new(table, LoadShape { dim, state, notes });
            for (key, (header, floats)) in rows {
                body.push((key, header.steps, header.flags), &[&floats]);
            }
            let load = ShardCommand::Load(body.finish()).encode();
            if !(self.send)(half, SplitRows { round: 0, load, removed }) {
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    }
}

impl<F: FnMut(usize, SplitRows) -> bool> CutSink for Batches<'_, F> {
    fn row(&mut self, table: u32, key: u64, header: RowHeader, floats: &[f32]) -> ControlFlow<()> {
        self.add(table, key, header, floats);
        self.send_above(BATCH_BYTES)
    }
}
