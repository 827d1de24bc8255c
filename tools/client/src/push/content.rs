//! What a caller wants pushed to one table, checked before anything of it is sent.
//!
//! Not here: making messages of it (`packing`).

use evershard_proto::push_body::{Encoding, Operation};
use evershard_proto::v1::{ErrorKind, NonFiniteAction, NonFinitePolicy};

use crate::Error;
use crate::batch::check_count;
use crate::non_finite::Found;

/// From this size on, a table's part of a push gains nothing from sharing messages with other tables.
pub(crate) const STREAM_BYTES_MIN: usize = 2 << 20;

/// From this size on, two threads may share one table's part of a push.
const CUT_BYTES_MIN: usize = 8 << 20;

/// One table's part of a push, checked.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Content<'a> {
    pub(crate) table: u32,
    pub(crate) name: &'a str,
    pub(crate) dim: usize,
    pub(crate) operation: Operation,
    /// How gradients travel; everything else travels as f32.
    pub(crate) encoding: Encoding,
    pub(crate) ids: &'a [u64],
    /// `ids.len() x dim`; empty for a removal.
    pub(crate) values: &'a [f32],
    /// What the table does with values that are not finite.
    pub(crate) non_finite: NonFinitePolicy,
    /// Whether the table counts how often an id comes.
    pub(crate) counts: bool,
    /// Further blocks of the tensor of the preceding content.
    pub(crate) continues: bool,
    /// If given, the rows of all other ids are sent in a second stage.
    pub(crate) urgent: Option<&'a [u64]>,
    /// A learning rate for this table alone.
    pub(crate) rate: Option<f32>,
    /// How many occurrences of its id each row stands for, unless that is 1 for all.
    pub(crate) times: Option<&'a [u32]>,
}

impl Content<'_> {
    /// Whether packing it asks for what earlier pushes of its ids left out, or makes that void.
    pub(crate) fn touches_residuals(&self) -> bool {
        self.encoding == Encoding::Int8
            || matches!(self.operation, Operation::Set | Operation::Replace | Operation::Remove)
    }

    /// Its two halves if it is large and no id can be in both, and otherwise itself. It must have passed [`check`].
    pub(super) fn pieces(self) -> Vec<Self> {
        if size_of_val(self.values) < CUT_BYTES_MIN || !self.ids.is_sorted_by(|a, b| a < b) {
            return vec![self];
        }
        let piece = |start: usize, end: usize| Content {
            ids: &self.ids[start..end],
            values: &self.values[start * self.dim..end * self.dim],
            times: self.times.map(|times| &times[start..end]),
            ..self
        };
        vec![piece(0, self.ids.len() / 2), piece(self.ids.len() / 2, self.ids.len())]
    }

    fn check(&self, found: &mut Found) -> Result<bool, Error> {
        check_count(self.ids)?;
        if self.times.is_some_and(|times| times.len() != self.ids.len()) {
            let what = format!("table {:?}: {} ids need as many counts", self.name, self.ids.len());
            return Err(Error::refused(ErrorKind::LengthMismatch, what));
        }
        let expected = if self.operation.has_values() { self.ids.len() * self.dim } else { 0 };
        if self.values.len() == expected {
            return self.check_finite(found);
        }
        let what = format!(
            "table {:?}: {} ids of dim {} need {expected} values, {} were given",
            self.name,
            self.ids.len(),
            self.dim,
            self.values.len()
        );
        Err(Error::refused(ErrorKind::LengthMismatch, what))
    }

    /// Refuses the push whole, before a part of it is sent: the servers, each of which sees its shard's rows only, would
    /// refuse some messages and apply others.
    fn check_finite(&self, found: &mut Found) -> Result<bool, Error> {
        if self.non_finite != NonFinitePolicy::Reject {
            return Ok(true);
        }
        let largest = largest_magnitude(self.values);
        if largest.is_finite() {
            // Rounding at most doubles what each row adds to a sum.
            let limit = if self.encoding == Encoding::F16 { half::f16::MAX.to_f32() } else { f32::MAX };
            return Ok(largest * self.ids.len() as f32 <= limit / 4.0 && self.encoding != Encoding::Int8);
        }
        let at = self.values.iter().position(|value| !value.is_finite()).unwrap_or_default();
        let (row, column) = (at / self.dim, at % self.dim);
        let first = (self.ids[row], column, self.values[at]);
        found.add(self.table, NonFiniteAction::Rejected, 1, first, false);
        let what = format!(
            "table {:?}: column {column} of row {row} (id {}) is {}, and the table takes finite values only",
            self.name, self.ids[row], self.values[at]
        );
        Err(Error::refused(ErrorKind::NonFinite, what))
    }
}

/// NaN counts as the largest.
#[multiversion::multiversion(targets("x86_64+avx2"))]
fn largest_magnitude(values: &[f32]) -> f32 {
    f32::from_bits(values.iter().fold(0, |most, value| most.max(value.to_bits() & 0x7fff_ffff)))
}

/// Refuses what cannot be meant, before anything of it is sent. What is not finite is in `found` then.
/// Returns true if no sum or encoding can overflow, so that packing cannot refuse anything either.
pub(crate) fn check(contents: &[Content<'_>], found: &mut Found) -> Result<bool, Error> {
    let mut is_safe = true;
    for (position, content) in contents.iter().enumerate() {
        is_safe &= content.check(found)?;
        if !content.continues && contents[..position].iter().any(|c| c.table == content.table) {
            return Err(Error::invalid(format!("table {:?} is twice in one push", content.name)));
        }
    }
    Ok(is_safe)
}
