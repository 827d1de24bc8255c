//! Why files were not imported.

use std::path::{Path, PathBuf};

/// Why files were not imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// A file could not be read.
    #[error("cannot {action} {}: {source}", path.display())]
    File {
        /// Which.
        path: PathBuf,
        /// What was tried.
        action: &'static str,
        /// What the system said.
        source: std::io::Error,
    },
    /// Another kind of file.
    #[error("{} is none of safetensors, NumPy, PyTorch, Parquet, Arrow, word2vec and text in UTF-8 or UTF-16", path.display())]
    NotKnown {
        /// Which.
        path: PathBuf,
    },
    /// A file that is cut, damaged, or contradicts itself; or says what is not taken.
    #[error("{}: {reason}", path.display())]
    Malformed {
        /// Which.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// No array is the table's, or several may be.
    #[error("cannot tell which vectors are {name}: pass --array with one of: {existing}")]
    NoArray {
        /// What was looked for.
        name: String,
        /// The arrays that there are.
        existing: String,
    },
    /// The input is ambiguous or inconsistent. The text names the remedy.
    #[error("{0}")]
    Input(String),
    /// An array that cannot be what it is taken for.
    #[error("array {name} has the shape {shape:?}, and not {wanted}")]
    Shape {
        /// Which.
        name: String,
        /// Its sizes.
        shape: Vec<u64>,
        /// What it should have.
        wanted: String,
    },
    /// A value that the table does not take.
    #[error(
        "row {row} (id {id}) has {value} in column {column}, and the table takes only finite values within the range of its dtype"
    )]
    NotFinite {
        /// Counted from 0.
        row: u64,
        /// The row's id.
        id: u64,
        /// Counted from 0.
        column: usize,
        /// As the table would have it.
        value: f32,
    },
    /// The thread that reads ended by itself.
    #[error("the thread that reads the files panicked")]
    Ended,
    /// This build does not know Parquet.
    #[error("this build cannot read Parquet: build it with the feature `parquet`")]
    NoParquet,
}

/// An error of a file, with what was tried.
pub(crate) fn failed(path: &Path, action: &'static str) -> impl FnOnce(std::io::Error) -> ImportError {
    move |source| ImportError::File { path: path.to_owned(), action, source }
}

/// What is wrong with a file.
pub(crate) fn malformed(path: &Path, reason: impl Into<String>) -> ImportError {
    ImportError::Malformed { path: path.to_owned(), reason: reason.into() }
}

/// Names for a message. A long list is cut.
pub(crate) fn listed(mut names: Vec<String>) -> String {
    const SHOWN: usize = 12;
    let more = names.split_off(names.len().min(SHOWN)).len();
    let shown = names.iter().map(|name| format!("'{name}'")).collect::<Vec<_>>().join(", ");
    match (names.len(), more) {
        (0, _) => "none".into(),
        (_, 0) => shown,
        _ => format!("{shown} and {more} more"),
    }
}
