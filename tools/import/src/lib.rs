//! Reads tables from safetensors, NumPy, PyTorch, Parquet, Arrow, word2vec and text files.
//!
//! Each format presents its arrays or columns as fields (`field`). `parts` picks the vectors and ids among them, and `table`
//! streams the rows. All of it blocks on the disk.
//!
//! Invariants:
//! - memory does not grow with the number of rows;
//! - damaged or ambiguous input is an error, and whatever is left out is reported;
//! - ids and vectors are found by elimination only if nothing `unread` could hold them, and `joining` keeps alternatives apart.

mod archive;
mod array;
mod arrow;
mod blob;
mod cell;
mod choose_ids;
mod choose_vectors;
mod chunks;
mod dictionary;
mod directory;
mod error;
mod field;
mod files;
mod flattened;
mod format;
mod index;
mod joining;
mod list;
mod names;
mod npy;
mod pandas;
#[cfg(feature = "parquet")]
mod parquet_file;
#[cfg(feature = "parquet")]
mod parquet_leaf;
mod parts;
mod rows;
mod safetensors;
mod sidecar;
mod spill;
mod table;
#[cfg(test)]
mod tests;
mod text;
mod torch;
mod unread;
mod word2vec;

pub use error::ImportError;
pub use rows::{ImportBatch, ImportRows};
pub use table::Import;
pub use text::separator;

/// What the user says about the input.
#[derive(Debug, Clone, Default)]
pub struct ImportOptions {
    /// The destination's name. An array of that name is preferred.
    pub table: String,
    /// The vectors: an array, an exported table, or columns such as `x,y` or `d0..d63`.
    pub array: Option<String>,
    /// The ids: a field, or the path of a file.
    pub ids: Option<String>,
    /// Numbers the rows from 0 instead of looking for ids.
    pub row_numbers: bool,
    /// Hashes string keys to ids.
    pub hash_ids: bool,
    /// Whether text files have a header. `None` detects it.
    pub header: Option<bool>,
    /// The [`separator`] of cells in text files. `None` detects it.
    pub separator: Option<u8>,
    /// Whether quotes enclose cells. `None` decides by the separator.
    pub quotes: Option<bool>,
    /// Lines before the header or the data. `None` detects titles.
    pub skip_lines: Option<u64>,
    /// Skips rows of empty cells even if that changes row numbers.
    pub skip_empty_rows: bool,
    /// The destination is a tensor, whose rows may be wider than a table's.
    pub dense: bool,
    /// Ignores exported optimizer state.
    pub weights_only: bool,
}

#[cfg(test)]
evershard_formats::count_allocations!();
