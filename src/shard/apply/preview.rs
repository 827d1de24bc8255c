//! Computes what a step will make of some rows, on copies. Nothing is stored.
//!
//! It leaves out the parts of the step that are applied already. Another part may be applied meanwhile. Every row that it has
//! changed is then newer than [`Preview::index`], and the preview gives up instead of applying the step twice.

use evershard_model::TableSchema;
use evershard_model::optimizer::Arithmetic;
use evershard_proto::key::id_of;
use evershard_storage::table::{RowHeader, RowRef};

use super::StepParts;
use super::row_update::{RowUpdate, RowUpdateScratch};
use crate::state::{Rows, visit_records};

/// The result of one step on one shard.
pub struct Preview<'a> {
    pub rows: &'a Rows,
    /// Must be indexed.
    pub sum: &'a StepParts,
    pub step: u64,
    /// A log index that includes the job's earlier steps, and exactly the `applied_parts` of this one.
    pub index: u64,
    /// How many, and of how many. The second is at least 1.
    pub applied_parts: (u32, u32),
    pub arithmetic: Arithmetic,
    pub may_read_disk: bool,
    /// The step below which a table's rows have expired once this step has written to it.
    pub expired_below: &'a dyn Fn(&TableSchema) -> u64,
}

impl Preview<'_> {
    /// Gives `take` the position and the stored weights of each key whose row the step will change, in ascending order. Returns
    /// `None` if it gives up.
    pub fn changed_rows(
        &self,
        schema: &TableSchema,
        keys: impl Iterator<Item = u64>,
        mut take: impl FnMut(usize, &[f32]),
    ) -> Option<()> {
        let (shape, find) = (schema.shape(), self.sum.finder(schema.number()));
        let (applied, of) = self.applied_parts;
        let parts = self.sum.ranges(of);
        let expiring_below = if self.sum.writes(schema.number()) { (self.expired_below)(schema) } else { 0 };
        let due = |key| find(key).filter(|_| parts.number_of(key) >= applied);
        let keys = keys.enumerate().map(|(position, key)| (key, (position, due(key))));
        let (keys, sums): (Vec<_>, Vec<_>) =
            keys.filter(|(_, (_, sum))| sum.is_some() || expiring_below > 0).unzip();
        let (headers, mut floats) = self.copy_rows(schema, &keys)?;
        let (policy, lr) = (schema.non_finite().for_sums(), self.sum.rate(schema.number()));
        let mut update = RowUpdate::of_step(schema, policy, self.arithmetic, self.step, lr);
        let mut scratch = RowUpdateScratch::default();
        let mut wide = Vec::new();
        for (at, row) in floats.chunks_exact_mut(shape.floats()).enumerate() {
            let (position, sum) = sums[at];
            let is_trained = sum.is_some_and(|(sum, place)| {
                self.sum.read_as_logged(sum, place, &mut scratch.values);
                update.change_copy(keys[at], sum.occurrences_at(place), (headers[at], row), &mut scratch)
            });
            let expires = !is_trained
                && headers[at].is_some_and(|header| header.is_live())
                && schema.rules().is_expired(&row[shape.notes_at()..], expiring_below);
            let words = &mut row[..shape.dim as usize];
            if expires {
                schema.fill_new_words(id_of(schema.number(), keys[at]), words, &mut wide);
            }
            if is_trained || expires {
                take(position, words);
            }
        }
        Some(())
    }

    /// The headers and the floats of these rows as of `index`. An expired record has no header.
    fn copy_rows(&self, schema: &TableSchema, keys: &[u64]) -> Option<(Vec<Option<RowHeader>>, Vec<f32>)> {
        let width = schema.shape().floats();
        let mut headers = vec![None; keys.len()];
        let mut floats = vec![0.0; keys.len() * width];
        let mut is_overtaken = false;
        let copy = |at: usize, row: RowRef<'_>, is_expired: bool| {
            is_overtaken |= row.header().version > self.index;
            headers[at] = (!is_expired).then(|| row.header());
            floats[at * width..][..row.floats().len()].copy_from_slice(row.floats());
        };
        let is_whole = visit_records(self.rows, schema, keys, self.may_read_disk, copy).ok()?;
        (is_whole && !is_overtaken).then_some((headers, floats))
    }
}
