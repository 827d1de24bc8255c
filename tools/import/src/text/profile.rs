//! What the cells of a text column look like.

use crate::cell::{integer, is_missing, may_be_grouped, number};
use crate::field::Kind;
use crate::list;

const WORD_BYTES_KEPT: usize = 256;

#[derive(Debug, Clone, Default)]
pub(super) struct Profile {
    pub(super) integers: u64,
    pub(super) floats: u64,
    pub(super) words: u64,
    /// Words such as `NA`.
    missing: u64,
    /// The length of the first list.
    list: Option<usize>,
    pub(super) first_word: Vec<u8>,
    pub(super) has_small_negative: bool,
    pub(super) has_point: bool,
    pub(super) has_comma: bool,
    /// A point or comma that cannot be a thousands separator.
    pub(super) has_decimal_mark: bool,
    /// The user named it as the ids, so `[7]` is a key and not a list.
    pub(super) is_key: bool,
    /// Its first values, while all are whole numbers.
    whole: Vec<i128>,
    has_fraction: bool,
    has_non_finite: bool,
    pub(super) has_id_values: bool,
}

impl Profile {
    /// `is_sampled`: the row is among those that decide `has_id_values`.
    pub(super) fn add(&mut self, cell: &[u8], is_sampled: bool) {
        // The common case: one more plain decimal in a column that is known to have them.
        if self.has_fraction && self.has_point && self.has_decimal_mark && is_plain_decimal(cell) {
            self.floats += 1;
            return;
        }
        let is_lists = self.list.is_some() && self.floats > 100 * (self.words + 1);
        if is_lists && self.has_fraction && cell.starts_with(b"[") {
            self.floats += 1;
            return;
        }
        let mut whole = integer(cell);
        if let Some(value) = whole {
            self.integers += 1;
            self.has_small_negative |= (-1000..0).contains(&value);
        } else if let Some(value) = number(cell) {
            self.floats += 1;
            self.has_non_finite |= !(value as f32).is_finite();
            self.has_point |= cell.contains(&b'.');
            self.has_comma |= cell.contains(&b',');
            self.has_decimal_mark |= cell.iter().any(|byte| b".,".contains(byte)) && !may_be_grouped(cell);
            whole = (value.is_nan() || value.fract() == 0.0).then_some(value as i128);
        } else if is_lists {
            // A bad list is reported when it is read.
            self.floats += 1;
        } else if let Some(length) = list::length(cell).filter(|_| !self.is_key) {
            self.floats += 1;
            self.list.get_or_insert(length);
        } else if !cell.trim_ascii().is_empty() {
            self.words += 1;
            if is_missing(cell) {
                self.missing += 1;
            } else if self.first_word.is_empty() {
                self.first_word = cell[..cell.len().min(WORD_BYTES_KEPT)].to_vec();
            }
        }
        if is_sampled && !self.has_fraction {
            self.has_fraction = whole.is_none();
            self.whole.extend(whole);
        }
    }

    pub(super) fn finish(&mut self) {
        let mut values = std::mem::take(&mut self.whole);
        let count = values.len();
        values.sort_unstable();
        values.dedup();
        self.has_id_values = !self.has_fraction
            && count > 1
            && 2 * values.len() > count
            && (self.floats == 0 || values[0] >= 0);
    }

    /// A numeric column with missing values or a few bad cells stays numeric, so that they are reported.
    pub(super) fn kind(&self) -> Kind {
        let numbers = self.integers + self.floats;
        match (self.integers, self.floats) {
            _ if self.words - self.missing > numbers || (numbers == 0 && self.words > 0) => Kind::Text,
            (1.., 0) => Kind::Int,
            _ => Kind::Float,
        }
    }

    pub(super) fn list(&self) -> Option<usize> {
        self.list.filter(|_| self.kind() != Kind::Text)
    }

    /// Whether each of `rows` cells is one finite number without a comma.
    pub(super) fn is_finite(&self, rows: u64) -> bool {
        self.integers + self.floats == rows && self.list.is_none() && !self.has_non_finite && !self.has_comma
    }

    pub(super) fn has_objects(&self) -> bool {
        self.first_word.starts_with(b"{")
    }

    /// Whether its first object holds a list of numbers.
    pub(super) fn has_nested_list(&self) -> bool {
        self.has_objects()
            && self.first_word.windows(2).any(|pair| matches!(pair, [b'[', b'-' | b'0'..=b'9']))
    }

    pub(super) fn has_words(&self) -> bool {
        self.words > self.missing
    }

    pub(super) fn is_empty(&self) -> bool {
        self.integers + self.floats + self.words == 0
    }
}

fn is_plain_decimal(cell: &[u8]) -> bool {
    let digits = &cell[usize::from(cell.first() == Some(&b'-'))..];
    let [b'0'..=b'9', b'.', rest @ ..] = digits else { return false };
    // Overlapping windows, because a loop over a varying length mispredicts a branch in most cells.
    let are_digits = |four: &[u8]| four.iter().fold(true, |all, byte| all & byte.is_ascii_digit());
    match rest.len() {
        length @ 4..=12 => [0, (length - 4) / 2, length - 4].iter().all(|at| are_digits(&rest[*at..at + 4])),
        _ => are_digits(rest),
    }
}
