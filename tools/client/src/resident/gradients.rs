//! A step's gradients as the servers would apply them: one finite row for each distinct id, rounded as on the wire.
//!
//! Most gradients are like that already, and are used where they are. The others are packed as a push, and read back.

use std::borrow::Cow;
use std::sync::Arc;

use evershard_proto::encoding::decode_row;
use evershard_proto::key::id_of;
use evershard_proto::push_body::{Encoding, Operation, PushBody, Section};
use evershard_proto::v1::{ErrorKind, NonFiniteAction, NonFinitePolicy};
use evershard_schema::{NonFinite, are_finite};
use half::bf16;

use super::device::Cleaned;
use crate::batch::{Batch, check_count};
use crate::context::Inner;
use crate::non_finite::Found;
use crate::push::{Content, PushOptions, pack_for_step};
use crate::{Error, Table};

/// Those of one table.
#[derive(Debug)]
pub(super) struct Gradients<'a> {
    pub(super) table: &'a Table,
    pub(super) ids: Cow<'a, [u64]>,
    values: Cow<'a, [f32]>,
    dim: usize,
    /// Empty if each id came once.
    occurrences: Vec<u32>,
}

impl<'a> Gradients<'a> {
    /// Leaves out the tables without ids, whose steps do not advance.
    ///
    /// # Errors
    /// As a push that is refused.
    pub(super) async fn of_all(
        inner: &Arc<Inner>,
        pushed: &[(&'a Table, &'a [u64], &'a [f32])],
        has_bf16_sums: bool,
    ) -> Result<Vec<Self>, Error> {
        let mut ready = Vec::new();
        let mut packed = Vec::new();
        let mut contents = Vec::new();
        for &(table, ids, values) in pushed.iter().filter(|(_, ids, values)| ids.len() + values.len() > 0) {
            check_count(ids)?;
            if table.definition().optimizer.is_none() {
                let what = format!("table {:?} has no optimizer, so it takes no gradients", table.name());
                return Err(Error::refused(ErrorKind::NoOptimizer, what));
            }
            let content = table.content(Operation::Gradient, ids, values, PushOptions::default());
            let borrowing = |ids: &'a [u64], values: &'a [f32]| Gradients {
                table,
                ids: ids.into(),
                values: values.into(),
                dim: table.dim(),
                occurrences: Vec::new(),
            };
            if !has_bf16_sums && is_ready(&content) {
                ready.push(borrowing(ids, values));
            } else {
                packed.push(borrowing(&[], &[]));
                contents.push(content);
            }
        }
        if !contents.is_empty() {
            let mut found = Found::default();
            for (_, message) in pack_for_step(inner, &contents, PushOptions::default()).await?.0 {
                let bytes = message.finish(0, 1, 0);
                let body = PushBody::parse_without_checksum(&bytes)
                    .map_err(|error| Error::invalid(error.to_string()))?;
                for section in body.sections() {
                    let own = packed.iter_mut().find(|one| one.table.number() == section.table);
                    own.into_iter().for_each(|own| own.add(&section, has_bf16_sums, &mut found));
                }
            }
            inner.reports.tell(found);
        }
        ready.append(&mut packed);
        Ok(ready)
    }

    /// New weights, which take the place of gradients.
    ///
    /// # Errors
    /// INVALID unless the ids ascend, and each has a finite row.
    pub(super) fn of_weights(table: &'a Table, ids: &'a [u64], weights: &'a [f32]) -> Result<Self, Error> {
        let dim = table.dim();
        if !ids.is_sorted_by(|a, b| a < b) || weights.len() != ids.len() * dim || !are_finite(weights) {
            return Err(Error::invalid(
                "a write to resident rows needs ascending ids, each with a finite row",
            ));
        }
        Ok(Gradients { table, ids: ids.into(), values: weights.into(), dim, occurrences: Vec::new() })
    }

    pub(super) fn into_cleaned(self) -> Cleaned {
        let occurrences = (0..self.ids.len()).map(|at| self.occurrences(at)).collect();
        Cleaned { table: self.table.number(), ids: self.ids.into(), occurrences, values: self.values.into() }
    }

    #[inline]
    pub(super) fn row(&self, at: usize) -> &[f32] {
        &self.values[at * self.dim..][..self.dim]
    }

    #[inline]
    pub(super) fn occurrences(&self, at: usize) -> u32 {
        self.occurrences.get(at).copied().unwrap_or(1)
    }

    /// Does to a section what a shard does between its arrival and the optimizer.
    fn add(&mut self, section: &Section<'_>, has_bf16_sums: bool, found: &mut Found) {
        let policy = match self.table.definition().non_finite() {
            NonFinitePolicy::Clip => (NonFinite::Clip, NonFiniteAction::Clipped),
            // Packing has refused what `Reject` refuses, and a sum that overflows is skipped.
            NonFinitePolicy::Reject | NonFinitePolicy::SkipRow => {
                (NonFinite::SkipRow, NonFiniteAction::Skipped)
            }
        };
        let mut values = vec![0.0; self.dim];
        for (row, key) in section.keys().enumerate() {
            let id = id_of(section.table, key);
            let mut is_usable = |values: &mut [f32], of_sum| {
                if are_finite(values) {
                    return true;
                }
                let column = values.iter().position(|value| !value.is_finite()).unwrap_or_default();
                found.add(section.table, policy.1, 1, (id, column, values[column]), of_sum);
                policy.0.repair(values)
            };
            decode_row(section.encoding, section.row(row), &mut values);
            if !is_usable(&mut values, false) {
                continue;
            }
            if has_bf16_sums {
                values.iter_mut().for_each(|value| *value = bf16::from_f32(*value).to_f32());
                if !is_usable(&mut values, true) {
                    continue;
                }
            }
            self.ids.to_mut().push(id);
            self.values.to_mut().extend_from_slice(&values);
            self.occurrences.push(section.occurrences(row));
        }
    }
}

/// Whether packing would neither refuse nor change anything.
fn is_ready(content: &Content<'_>) -> bool {
    let Content { table, ids, values, .. } = *content;
    content.encoding == Encoding::F32
        && content.times.is_none()
        && values.len() == ids.len() * content.dim
        && (ids.is_sorted_by(|a, b| a < b) || Batch::new(table, ids).len() == ids.len())
        && are_finite(values)
}
