//! Reads tables from safetensors, NumPy, Parquet and text files.
//!
//! Each format presents its arrays or columns as fields (`field`). `parts` picks the vectors and ids among them, and `table`
//! streams the rows. All of it blocks on the disk.
//!
//! Invariants:
//! - memory does not grow with the number of rows;
//! - damaged or ambiguous input is an error, and whatever is left out is reported.

mod array;
mod cell;
mod choose_ids;
mod choose_vectors;
mod chunks;
mod error;
mod field;
mod files;
mod index;
mod npy;
mod npz;
#[cfg(feature = "parquet")]
mod parquet_file;
#[cfg(feature = "parquet")]
mod parquet_leaf;
#[cfg(feature = "parquet")]
mod parquet_pages;
mod parts;
mod rows;
mod safetensors;
mod spill;
mod table;
#[cfg(test)]
mod tests;
mod text;
mod text_header;
mod text_records;

pub use error::ImportError;
pub use rows::{ImportBatch, ImportRows};
pub use table::Import;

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
    /// Ignores exported optimizer state.
    pub weights_only: bool,
}
