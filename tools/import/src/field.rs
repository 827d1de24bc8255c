//! An array or a column, whatever the format of its file.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use super::ImportError;
use super::cell::{self, Cell, Convert};
use super::chunks::{CHUNK, Chunks};
use super::unread::Unread;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Int,
    Float,
    Text,
    Other,
}

/// Reads a field's elements in row-major order.
pub(crate) trait Source: std::fmt::Debug + Send + Sync {
    fn weights(&self) -> Result<Chunks<f32>, ImportError>;

    fn ids(&self, convert: Convert<u64>) -> Result<Chunks<u64>, ImportError>;

    /// The strings, one in each chunk.
    fn texts(&self) -> Result<Chunks<Vec<u8>>, ImportError>;

    /// An example of its strings. `None` if it cannot be read.
    fn first_text(&self) -> Option<Vec<u8>> {
        self.texts().ok()?.next()?.ok()?.pop()
    }

    /// [`Field::has_id_values`], if it is known without reading.
    fn has_id_values(&self) -> Option<bool> {
        None
    }

    /// Whether it is known without reading that it has no values.
    fn is_blank(&self) -> bool {
        false
    }

    /// Whether it is known without reading that all its `rows` are valid, finite weights.
    fn is_finite(&self, _rows: u64) -> bool {
        false
    }

    /// Several columns of this field's file, if the format reads them faster together.
    fn side_by_side(&self, _columns: &[Field]) -> Option<Result<Chunks<f32>, ImportError>> {
        None
    }
}

/// A source that reads all kinds of elements in the same way.
pub(crate) trait Decode: std::fmt::Debug + Send + Sync {
    /// Reads whole rows, in chunks of about `chunk` elements.
    fn decode<T: Clone + Default + Send + 'static>(
        &self,
        convert: Convert<T>,
        chunk: usize,
    ) -> Result<Chunks<T>, ImportError>;
}

impl<D: Decode> Source for D {
    fn weights(&self) -> Result<Chunks<f32>, ImportError> {
        let weight: Convert<f32> = |cell| match cell {
            // In a string column, nothing tells a decimal comma from a thousands separator.
            Cell::Text(text) if text.contains(&b',') => Err("it holds strings, not numbers".into()),
            _ => cell::weight(cell),
        };
        self.decode(weight, CHUNK)
    }

    fn ids(&self, convert: Convert<u64>) -> Result<Chunks<u64>, ImportError> {
        self.decode(convert, CHUNK)
    }

    fn texts(&self) -> Result<Chunks<Vec<u8>>, ImportError> {
        self.decode(cell::text, 1)
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Field {
    pub(crate) name: String,
    pub(crate) kind: Kind,
    pub(crate) shape: Vec<u64>,
    /// The file itself marks it as the key, as with a named pandas index.
    pub(crate) is_key: bool,
    pub(crate) source: Arc<dyn Source>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct InputFile {
    pub(crate) path: PathBuf,
    pub(crate) fields: Vec<Field>,
    /// The fields are columns of one table, not independent arrays.
    pub(crate) is_tabular: bool,
    /// The table that a Parquet export came from.
    pub(crate) table: Option<String>,
    /// What the reader assumed, for the user.
    pub(crate) notes: Vec<String>,
    /// The lines that were skipped before the data.
    pub(crate) titles: Vec<String>,
    /// The line of the first row of empty cells, which the reader skips.
    pub(crate) empty_row: Option<u64>,
    /// Its only row was taken for a header.
    pub(crate) is_header_only: bool,
    pub(crate) unread: Vec<Unread>,
    /// Where its arrays start within larger ones, if it is a shard of a distributed checkpoint.
    pub(crate) offsets: HashMap<String, Vec<u64>>,
    /// Which of the user's paths led to it.
    pub(crate) argument: usize,
}

/// Splits `d12` into `d` and 12.
pub(crate) fn numbered(name: &str) -> Option<(&str, u64)> {
    let prefix = name.trim_end_matches(|c: char| c.is_ascii_digit());
    Some((prefix, name[prefix.len()..].parse().ok()?))
}

pub(crate) fn is_id_name(name: &str) -> bool {
    let is_word = |word: &str| matches!(word, "id" | "ids" | "key" | "keys");
    name.to_lowercase().split(|c: char| !c.is_alphabetic()).any(is_word)
        || ["Id", "Ids", "IDs"].iter().any(|suffix| name.ends_with(suffix))
        || name.strip_suffix("ID").is_some_and(|start| start.ends_with(char::is_lowercase))
}

impl Field {
    pub(crate) fn rows(&self) -> u64 {
        self.shape.first().copied().unwrap_or(1)
    }

    pub(crate) fn is_numeric(&self) -> bool {
        matches!(self.kind, Kind::Int | Kind::Float)
    }

    /// Whether it has one element per row.
    pub(crate) fn is_scalar(&self) -> bool {
        matches!(self.shape[..], [_] | [_, 1])
    }

    pub(crate) fn is_named_id(&self) -> bool {
        // A float such as `attention.key.bias` is a weight.
        let ends_so =
            || ["id", "ids", "key", "keys"].iter().any(|end| self.name.to_lowercase().ends_with(end));
        self.is_scalar()
            && (self.is_key || (is_id_name(&self.name) && (self.kind != Kind::Float || ends_so())))
    }

    /// Whether its first values are mostly distinct integers, and non-negative if they are floats.
    pub(crate) fn has_id_values(&self) -> bool {
        if let Some(known) = self.source.has_id_values() {
            return known;
        }
        let whole: Convert<u64> = |cell| {
            let rounded = cell::weight(cell)
                .ok()
                .filter(|value| value.is_nan() || (value.fract() == 0.0 && *value >= 0.0));
            cell::id(cell).or_else(|error| rounded.map(|value| value.to_bits().into()).ok_or(error))
        };
        let first = self.source.ids(whole).ok().and_then(|mut chunks| chunks.next()?.ok());
        first.is_some_and(|mut ids| {
            let count = ids.len();
            ids.sort_unstable();
            ids.dedup();
            (self.kind == Kind::Int || ids.iter().all(|id| id.cast_signed() >= 0))
                && count > 1
                && 2 * ids.len() > count
        })
    }
}
