//! Makes the reply to a pull from the stored rows and a step's sum, also while the step is partly applied.

use bytes::{BufMut, Bytes, BytesMut};
use evershard_model::{TableSchema, Writer};
use evershard_proto::v1::{ShardPull, ShardRows, StepPublication};
use evershard_shard::ShardMachine;
use evershard_shard::apply::{Preview, StepParts};

/// What a step has yet to make of the rows of one pull.
pub(super) struct Changes {
    /// The log index of the rows that they were computed from. The step's other rows are stored by then.
    pub(super) index: u64,
    sections: Vec<Section>,
}

/// The changes to one table.
struct Section {
    keys: usize,
    row_floats: usize,
    /// Among the section's keys, ascending.
    positions: Vec<usize>,
    weights: Vec<f32>,
}

impl Changes {
    /// Returns `None` if an entry has changed one of the rows meanwhile, or they cannot be read now.
    pub(super) fn of(
        machine: &ShardMachine,
        (publication, sum): (&StepPublication, &StepParts),
        pull: &ShardPull,
        may_read_disk: bool,
    ) -> Option<Self> {
        let (rows, step) = (machine.rows(), publication.step);
        // In this order: an entry records the step's progress before it counts as applied.
        let index = rows.applied();
        let progress = machine.step_progress(publication.job).unwrap_or_default();
        let applied_parts = progress.begun(step).unwrap_or((u32::from(progress.has(step)), 1));
        if applied_parts.0 > 0 && progress.index > index {
            return None;
        }
        let arithmetic = machine.lock_state().metadata.arithmetic;
        let expired_below = &|schema: &TableSchema| match schema.rules().steps_to_live {
            0 => 0,
            _ => {
                machine.lock_state().metadata.expired_below_after(schema, Writer::Job(publication.job), step)
            }
        };
        let preview =
            Preview { rows, sum, step, index, applied_parts, arithmetic, may_read_disk, expired_below };
        let (reader, mut sections, mut first) = (machine.reader(), Vec::new(), 0);
        for (table, count) in pull.tables.iter().zip(&pull.counts) {
            let count = *count as usize;
            let keys = &pull.keys[first * 8..][..count * 8];
            let schema = reader.check(*table, keys).ok()?;
            let keys = keys.as_chunks().0.iter().map(|raw| u64::from_le_bytes(*raw));
            let row_floats = schema.shape().dim as usize;
            let mut section = Section { keys: count, row_floats, positions: Vec::new(), weights: Vec::new() };
            preview.changed_rows(&schema, keys, |position, weights| {
                section.positions.push(position);
                section.weights.extend_from_slice(weights);
            })?;
            sections.push(section);
            first += count;
        }
        Some(Changes { index, sections })
    }

    /// Replaces the changed rows of `stored`, and adds those that it lacks. That reply must include the log up to `index`.
    pub(super) fn onto(&self, stored: ShardRows) -> ShardRows {
        let is_partial = !stored.marks.is_empty();
        let keys: usize = self.sections.iter().map(|section| section.keys).sum();
        let marks = if is_partial { stored.marks.to_vec() } else { vec![1; keys] };
        let (mut merge, mut first) = (Merge { old: &stored.rows, marks, next: 0, rows: BytesMut::new() }, 0);
        for section in &self.sections {
            let changed = section.weights.chunks_exact(section.row_floats);
            for (position, weights) in section.positions.iter().zip(changed) {
                merge.replace(first + position, weights);
            }
            first += section.keys;
            merge.keep_until(first, section.row_floats * 4);
        }
        let (marks, rows) = (if is_partial { merge.marks.into() } else { Bytes::new() }, merge.rows.freeze());
        let index = stored.index.min(self.index);
        ShardRows { rows_crc32: crc32fast::hash(&rows), rows, marks, index, step_entries: 0, ..stored }
    }
}

struct Merge<'a> {
    /// The rows of the marked keys from `next` on.
    old: &'a [u8],
    marks: Vec<u8>,
    next: usize,
    rows: BytesMut,
}

impl Merge<'_> {
    fn keep_until(&mut self, position: usize, row_bytes: usize) {
        let count = self.marks[self.next..position].iter().filter(|mark| **mark != 0).count();
        let (kept, rest) = self.old.split_at(count * row_bytes);
        self.rows.put_slice(kept);
        (self.old, self.next) = (rest, position);
    }

    fn replace(&mut self, position: usize, weights: &[f32]) {
        let row_bytes = size_of_val(weights);
        self.keep_until(position, row_bytes);
        if std::mem::replace(&mut self.marks[position], 1) != 0 {
            self.old = &self.old[row_bytes..];
        }
        let start = self.rows.len();
        self.rows.put_bytes(0, row_bytes);
        let places = self.rows[start..].as_chunks_mut().0.iter_mut();
        places.zip(weights).for_each(|(raw, weight)| *raw = weight.to_le_bytes());
        self.next += 1;
    }
}
