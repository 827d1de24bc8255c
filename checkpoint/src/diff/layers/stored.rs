//! The bytes in a run's state table. `python/evershard/_local_state/table.py` writes them.

use std::collections::HashMap;

use evershard_proto::key::id_of;
use evershard_proto::state_table::{DIM, Note, ROW_BYTES, bytes_of, packed, state_ids};
use serde::Deserialize;

use super::LayersError;
use crate::diff::DiffError;
use crate::diff::scratch::Scratch;
use crate::manifest::JobEntry;
use crate::reader::description::parse;
use crate::reader::record::{Record, Stored};
use crate::reader::{Batch, TableRows};

/// Takes the place of the rank in the ids of notes and their attachments.
const ATTACHED: u32 = 0xfff;
/// The ids of frozen tensors begin here. Only notes and attachments follow them.
const FIRST_FROZEN: u64 = 0xffe1 << 48;
const BUFFER_BYTES: usize = 1 << 20;

/// Bytes in consecutive rows.
#[derive(Debug, Clone, Copy)]
pub(super) struct Blob {
    first_id: u64,
    is_packed: bool,
    pub(super) size: u64,
}

impl Blob {
    pub(super) fn plain(first_id: u64, size: u64) -> Self {
        Blob { first_id, is_packed: false, size }
    }

    fn of(rank: u32, (_, _, size, digest): &Stored) -> Self {
        Blob { first_id: state_ids(rank, digest, *size).start, is_packed: digest.contains('-'), size: *size }
    }

    fn row_bytes(self) -> u64 {
        (if self.is_packed { packed::ROW_BYTES } else { ROW_BYTES }) as u64
    }

    fn has(self, id: u64) -> bool {
        id.checked_sub(self.first_id).is_some_and(|row| row < self.size.div_ceil(self.row_bytes()))
    }
}

/// The clock of a job's first rank, and its state. Before the first commit there is none.
pub(super) fn of_job(job: &JobEntry) -> Result<(u64, Option<Blob>), LayersError> {
    let clock = job.workers.first().map_or(job.step, |worker| worker.clock);
    let record = Record::of(job).filter(|_| !job.incomplete);
    found(clock, record.and_then(|record| record.at(clock)).as_ref())
}

/// The same from the text of [`Note::Index`].
pub(super) fn of_index(text: &[u8]) -> Result<(u64, Option<Blob>), LayersError> {
    #[derive(Default, Deserialize)]
    struct Index {
        clock: u64,
        stored: Vec<Stored>,
    }
    let index: Index = parse(text).unwrap_or_default();
    found(index.clock, index.stored.iter().find(|(_, at, ..)| *at == index.clock))
}

fn found(clock: u64, state: Option<&Stored>) -> Result<(u64, Option<Blob>), LayersError> {
    if state.is_none() && clock > 0 {
        return Err(LayersError::Incomplete);
    }
    Ok((clock, state.map(|state| Blob::of(0, state))))
}

/// What `load_state_dict()` has changed since the commit of `clock`. See `python/evershard/_run/stored/journal.py`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Journal {
    clock: Option<u64>,
    has_only_writes: bool,
    undo: Vec<Stored>,
    pending: Vec<Stored>,
    #[serde(rename = "final")]
    ended: Vec<Stored>,
}

/// The rows that can have layers. A checkpoint has them in the order of their hashes, so they are set aside first.
#[derive(Debug)]
pub(super) struct StateRows {
    bytes: Scratch,
    /// By id: the row's offset in `bytes`.
    places: HashMap<u64, u64>,
}

impl StateRows {
    pub(super) fn new() -> Self {
        StateRows { bytes: Scratch::new(BUFFER_BYTES), places: HashMap::new() }
    }

    pub(super) async fn read(
        mut rows: TableRows,
        table: u32,
        state: Option<Blob>,
        progress: &mut dyn FnMut(),
    ) -> Result<Self, DiffError> {
        let mut kept = StateRows::new();
        let mut batch = Batch::default();
        while rows.next_batch(&mut batch).await? {
            for row in batch.rows() {
                let id = id_of(table, row.key);
                let state = state.filter(|state| state.has(id));
                if state.is_some() || id >= FIRST_FROZEN {
                    kept.add(id, &row.values[..row.weights], state.is_some_and(|state| state.is_packed))?;
                }
            }
            progress();
        }
        Ok(kept)
    }

    /// A row of another width counts as missing.
    pub(super) fn add(&mut self, id: u64, floats: &[f32], is_packed: bool) -> Result<(), DiffError> {
        let (rows @ [_], []) = floats.as_chunks::<{ DIM as usize }>() else { return Ok(()) };
        self.places.insert(id, self.bytes.len());
        let end = self.bytes.end(packed::ROW_BYTES)?;
        if is_packed {
            let start = end.len();
            end.resize(start + packed::ROW_BYTES, 0);
            packed::unpack(rows, end[start..].as_chunks_mut().0);
        } else {
            end.extend(bytes_of(floats));
        }
        Ok(())
    }

    /// No blob can be larger.
    pub(super) fn size(&self) -> u64 {
        self.bytes.len()
    }

    pub(super) fn fill(&self, blob: Blob, mut offset: u64, mut bytes: &mut [u8]) -> Result<(), LayersError> {
        if offset.checked_add(bytes.len() as u64).is_none_or(|end| end > blob.size) {
            return Err(LayersError::Format("a part ends after the state"));
        }
        while !bytes.is_empty() {
            let id = blob.first_id.checked_add(offset / blob.row_bytes());
            let place = id.and_then(|id| self.places.get(&id)).ok_or(LayersError::Incomplete)?;
            let within = offset % blob.row_bytes();
            let count = bytes.len().min((blob.row_bytes() - within) as usize);
            let (some, rest) = bytes.split_at_mut(count);
            self.bytes.read(place + within, some)?;
            bytes = rest;
            offset += count as u64;
        }
        Ok(())
    }

    /// Whether the state is that of an `est.Run`, which describes itself.
    pub(super) fn is_of_run(&self) -> bool {
        [Note::Description, Note::Next].iter().any(|note| self.places.contains_key(&note.ids().start))
    }

    /// The layers that a script has loaded or ended with after the commit of `clock`. They belong to the tables' rows.
    pub(super) fn loaded_layers(&self, clock: u64) -> Result<Option<Blob>, LayersError> {
        // The journal is the note after the index, and fits into a row.
        let id = Note::Index.ids().end;
        if !self.places.contains_key(&id) {
            return Ok(None);
        }
        let mut text = vec![0; ROW_BYTES];
        self.fill(Blob::plain(id, ROW_BYTES as u64), 0, &mut text)?;
        text.retain(|byte| *byte != 0);
        let journal: Journal = parse(&text).unwrap_or_default();
        if journal.clock != Some(clock) {
            return Ok(None);
        }
        if !journal.undo.is_empty() && journal.pending.is_empty() && !journal.has_only_writes {
            return Err(LayersError::Incomplete);
        }
        Ok(journal.pending.first().or(journal.ended.first()).map(|layers| Blob::of(ATTACHED, layers)))
    }
}
