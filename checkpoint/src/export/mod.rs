//! Checkpoints as files that others read: safetensors, NumPy's npz, Parquet.
//!
//! | table | safetensors and npz | Parquet |
//! |---|---|---|
//! | sparse | `NAME.ids` u64 `[n]`, `NAME.vectors` f32 `[n, dim]` | `NAME.parquet`: `id`, `vector` |
//! | dense tensor | `NAME` f32 in its shape | `NAME.parquet`: `value`, row-major; the shape is in the file's metadata |
//! | with slots | `NAME.slots.SLOT` f32, `NAME.steps` i64: of a tensor the steps are those of its blocks | `SLOT`, `steps` |
//! | incremental | also `NAME.removed` u64 `[m]` | also `NAME.removed.parquet`: `id` |
//!
//! Ids are i64 instead of u64 if the table's id type is signed.
//!
//! A table walks: what it becomes (`plan`) -> files of the right length, not yet under their names (`out`) -> its rows, one batch at a
//! time (`rows`) -> each float to its place (`regions`), or to a group of rows (`parquet_file`) -> once all are whole, their names.
//!
//! Invariants:
//! - memory is bounded by a batch, a buffer a tensor, and a bit a block of a dense tensor, whatever the table's size;
//! - floats keep their bits. What a tensor's users have it in does not matter: the servers hold f32, and so do the files;
//! - a file is there under its name only if it is whole, and none is written over.
//!
//! Blocks on the disk that it writes to. Not here: reading checkpoints (`crate::reader`).

mod changes;
mod error;
mod npz;
mod out;
#[cfg(feature = "parquet")]
mod parquet_file;
mod plan;
mod regions;
mod rows;
mod safetensors;
mod stream;
#[cfg(test)]
pub(crate) mod tests;

use std::path::{Path, PathBuf};

use crate::manifest::Content;
use crate::target::Target;
pub use error::ExportError;
use out::OutDir;
use plan::plan;
pub use plan::{Dtype, Tensor, constant_of};

/// Bytes of a safetensors file, when nobody says.
pub const FILE_BYTES_DEFAULT: u64 = 4 << 30;

/// What is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// As many files as are needed, and an index of them when they are several.
    Safetensors,
    /// One archive.
    Npz,
    /// A file a table. Of builds with the feature `parquet`.
    Parquet,
}

/// How a checkpoint is exported.
#[derive(Debug, Clone, PartialEq)]
pub struct ExportOptions {
    /// What is written.
    pub format: Format,
    /// Only these tables. If empty, all but Evershard's own, whose names begin with `evershard.`.
    pub tables: Vec<String>,
    /// Optimizer state and steps too.
    pub with_slots: bool,
    /// What elements of a dense tensor are that nobody ever changed, and that only a server can compute. `None`: a tensor with such
    /// is refused.
    pub fill: Option<f32>,
    /// A safetensors file is begun anew before it gets longer. One tensor may be.
    pub file_bytes_max: u64,
}

/// What was written.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Exported {
    /// Paths and lengths.
    pub files: Vec<(PathBuf, u64)>,
    /// The tables, in the order of their numbers.
    pub tables: Vec<ExportedTable>,
}

/// A table that was written.
#[derive(Debug, Clone, PartialEq)]
pub struct ExportedTable {
    /// Its name.
    pub name: String,
    /// Whether it is a dense tensor.
    pub is_dense: bool,
    /// Rows; of a dense tensor, blocks that were ever changed.
    pub rows: u64,
    /// What it became.
    pub tensors: Vec<Tensor>,
}

/// Exports a checkpoint to a directory, which is created, and tells after each batch how many rows were read.
///
/// # Errors
/// [`ExportError`]. Nothing is left of it under its name then.
pub async fn export(
    target: &Target,
    content: &Content,
    directory: &Path,
    options: &ExportOptions,
    tell: impl FnMut(u64),
) -> Result<Exported, ExportError> {
    export_since(target, content, None, directory, options, tell).await
}

/// Like [`export`]. With `since`, a sparse table has only the rows that changed since that checkpoint, and the ids to remove first.
///
/// # Errors
/// As [`export`].
pub async fn export_since(
    target: &Target,
    content: &Content,
    since: Option<&Content>,
    directory: &Path,
    options: &ExportOptions,
    mut tell: impl FnMut(u64),
) -> Result<Exported, ExportError> {
    let source = Source { target, content, since };
    let plans = plan(source, options).await?;
    let mut out = OutDir::create(directory)?;
    match options.format {
        Format::Safetensors => safetensors::write(source, &plans, &mut out, options, &mut tell).await?,
        Format::Npz => npz::write(source, &plans, &mut out, options, &mut tell).await?,
        #[cfg(feature = "parquet")]
        Format::Parquet => parquet_file::write(source, &plans, &mut out, options, &mut tell).await?,
        #[cfg(not(feature = "parquet"))]
        Format::Parquet => return Err(ExportError::NoParquet),
    }
    let tables = plans.into_iter().map(|plan| ExportedTable {
        tensors: plan.tensors().into_iter().map(|(_, tensor)| tensor).collect(),
        is_dense: plan.layout.is_some(),
        rows: plan.rows,
        name: plan.name,
    });
    let tables = tables.collect();
    Ok(Exported { files: out.publish()?, tables })
}

/// The checkpoint that is read.
#[derive(Debug, Clone, Copy)]
struct Source<'a> {
    target: &'a Target,
    content: &'a Content,
    since: Option<&'a Content>,
}
