//! Why a checkpoint was not exported.

use std::path::PathBuf;

use crate::target::TargetError;

/// Why a checkpoint was not exported.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// The checkpoint could not be read.
    #[error(transparent)]
    Target(#[from] TargetError),
    /// A file could not be written.
    #[error("cannot {action} {}: {source}", path.display())]
    File {
        /// Which.
        path: PathBuf,
        /// What was tried.
        action: &'static str,
        /// What the system said.
        source: std::io::Error,
    },
    /// There is a file of this name.
    #[error("{} exists already: remove it or choose another output directory", path.display())]
    Exists {
        /// Which.
        path: PathBuf,
    },
    /// The checkpoint has no table of this name.
    #[error("checkpoint {checkpoint} has no table {name}; it has: {existing}")]
    NoTable {
        /// The checkpoint.
        checkpoint: String,
        /// What was asked for.
        name: String,
        /// What there is.
        existing: String,
    },
    /// A definition that this build cannot read.
    #[error("table {table}: {reason}")]
    Definition {
        /// Which.
        table: String,
        /// What is wrong.
        reason: String,
    },
    /// Two tables lead to one name in the files.
    #[error("two tables would be written as {name}: export them one at a time")]
    OneName {
        /// Which.
        name: String,
    },
    /// Elements of a dense tensor that only a server can compute.
    #[error(
        "{missing} of {blocks} blocks of tensor {table} were never changed, and only the servers can \
         compute their initial values: give a value for them with --fill"
    )]
    NeverChanged {
        /// Which.
        table: String,
        /// Blocks that are not there.
        missing: u64,
        /// All its blocks.
        blocks: u64,
    },
    /// A Parquet or zip file could not be written.
    #[error("cannot write {}: {reason}", path.display())]
    Encoder {
        /// Which.
        path: PathBuf,
        /// What the encoder said.
        reason: String,
    },
    /// This build does not know Parquet.
    #[error("this build has no Parquet support (feature `parquet`): choose another format")]
    NoParquet,
}

impl ExportError {
    /// Whether it is about what was asked for, and not about what happened.
    #[must_use]
    pub fn is_usage(&self) -> bool {
        matches!(self, ExportError::NoParquet)
    }
}
