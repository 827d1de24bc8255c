//! An array or a column, whatever the format of its file.

use std::path::PathBuf;
use std::sync::Arc;

use super::ImportError;
use super::cell::{self, Convert};
use super::chunks::Chunks;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Int,
    Float,
    Text,
    Other,
}

/// Reads a field's elements in row-major order.
pub(super) trait Source: std::fmt::Debug + Send + Sync {
    fn weights(&self) -> Result<Chunks<f32>, ImportError>;

    fn ids(&self, convert: Convert<u64>) -> Result<Chunks<u64>, ImportError>;

    /// Several columns of this field's file, if the format reads them faster together.
    fn side_by_side(&self, _columns: &[Field]) -> Option<Result<Chunks<f32>, ImportError>> {
        None
    }
}

#[derive(Debug, Clone)]
pub(super) struct Field {
    pub(super) name: String,
    pub(super) kind: Kind,
    pub(super) shape: Vec<u64>,
    /// The file itself marks it as the key, as with a named pandas index.
    pub(super) is_key: bool,
    pub(super) source: Arc<dyn Source>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct InputFile {
    pub(super) path: PathBuf,
    pub(super) fields: Vec<Field>,
    /// The fields are columns of one table, not independent arrays.
    pub(super) is_tabular: bool,
    /// The table that a Parquet export came from.
    pub(super) table: Option<String>,
    /// What the reader assumed, for the user.
    pub(super) notes: Vec<String>,
}

/// Splits `d12` into `d` and 12.
pub(super) fn numbered(name: &str) -> Option<(&str, u64)> {
    let prefix = name.trim_end_matches(|c: char| c.is_ascii_digit());
    Some((prefix, name[prefix.len()..].parse().ok()?))
}

pub(super) fn is_id_name(name: &str) -> bool {
    let is_word = |word: &str| matches!(word, "id" | "ids" | "key" | "keys");
    name.to_lowercase().split(|c: char| !c.is_alphabetic()).any(is_word)
        || ["Id", "Ids", "IDs"].iter().any(|suffix| name.ends_with(suffix))
        || name.strip_suffix("ID").is_some_and(|start| start.ends_with(char::is_lowercase))
}

impl Field {
    pub(super) fn rows(&self) -> u64 {
        self.shape.first().copied().unwrap_or(1)
    }

    pub(super) fn is_numeric(&self) -> bool {
        matches!(self.kind, Kind::Int | Kind::Float)
    }

    /// Whether it has one element per row.
    pub(super) fn is_scalar(&self) -> bool {
        matches!(self.shape[..], [_] | [_, 1])
    }

    pub(super) fn is_named_id(&self) -> bool {
        // A float such as `attention.key.bias` is a weight.
        let ends_so = ["id", "ids", "key", "keys"].iter().any(|end| self.name.to_lowercase().ends_with(end));
        self.is_scalar() && (self.is_key || (is_id_name(&self.name) && (self.kind != Kind::Float || ends_so)))
    }

    /// Whether its first values are mostly distinct integers, and non-negative if they are floats.
    pub(super) fn has_id_values(&self) -> bool {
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
