//! Makes the reply to a pull from the rows before a step and the step's sum.

use bytes::{BufMut, Bytes, BytesMut};
use evershard_proto::v1::{ShardPull, ShardRows, StepPublication};
use evershard_shard::ShardMachine;
use evershard_shard::apply::{Preview, StepParts};

/// Replaces the rows of `before`, a reply to `pull`, that the step changes, and adds those that it lacks. Returns `None` if the
/// step has begun to apply, or the rows cannot be read now.
pub(super) fn after_step(
    machine: &ShardMachine,
    (publication, sum): (&StepPublication, &StepParts),
    (pull, before): (&ShardPull, ShardRows),
    may_read_disk: bool,
) -> Option<ShardRows> {
    let (rows, step) = (machine.rows(), publication.step);
    // In this order: an entry records the step's progress before it counts as applied.
    let index = rows.applied();
    let progress = machine.step_progress(publication.job).unwrap_or_default();
    if progress.has(step) || progress.begun(step).is_some() {
        return None;
    }
    let arithmetic = machine.lock_state().metadata.arithmetic;
    let preview = Preview { rows, sum, step, index, arithmetic, may_read_disk };
    let (reader, is_partial) = (machine.reader(), !before.marks.is_empty());
    let marks = if is_partial { before.marks.to_vec() } else { vec![1; pull.keys.len() / 8] };
    let (mut merge, mut first) = (Merge { old: &before.rows, marks, next: 0, rows: BytesMut::new() }, 0);
    for (table, count) in pull.tables.iter().zip(&pull.counts) {
        let keys = &pull.keys[first * 8..][..*count as usize * 8];
        let schema = reader.check(*table, keys).ok()?;
        let keys = keys.as_chunks().0.iter().map(|raw| u64::from_le_bytes(*raw));
        preview.changed_rows(&schema, keys, |position, weights| merge.replace(first + position, weights))?;
        first += *count as usize;
        merge.keep_until(first, schema.shape().dim as usize * 4);
    }
    let (marks, rows) = (if is_partial { merge.marks.into() } else { Bytes::new() }, merge.rows.freeze());
    Some(ShardRows { rows_crc32: crc32fast::hash(&rows), rows, marks, ..before })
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
