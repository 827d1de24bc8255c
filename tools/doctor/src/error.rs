//! What keeps the doctor from looking, and the exit code that says so. What it finds is no error.

use std::path::PathBuf;

use evershard_storage::durable_file::DurableFileError;
use evershard_storage::log::LogError;
use evershard_storage::rocks::StoreError;

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DoctorError {
    /// A node has the directory open.
    #[error("a node runs in {path}: stop it first; `evershardctl status` shows a node that runs")]
    Running { path: PathBuf },
    /// Nothing of ours is there.
    #[error("{path} is not a node's data directory: it has no identity, no log and no replicas{hint}")]
    NoData { path: PathBuf, hint: String },
    /// What is there only has the names of ours.
    #[error(
        "{path} has an `identity`, a `log` or `replicas`, but they were not created by Evershard: nothing \
         was changed"
    )]
    NotANodes { path: PathBuf },
    /// A data directory could not be set aside, or not all of it.
    #[error(
        "cannot set {path} aside: {source}; nothing is lost, and running the command again moves the rest"
    )]
    NotSetAside { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    NotCloned(#[from] evershard_node::replica::NodeError),
    /// The user did not say yes.
    #[error("not confirmed: {hint}")]
    NotConfirmed { hint: &'static str },
    /// The directory cannot be read.
    #[error("cannot read {path}: {source}")]
    Io { path: PathBuf, source: std::io::Error },
    /// The identity is damaged.
    #[error(transparent)]
    File(#[from] DurableFileError),
    /// The log cannot be read at all.
    #[error(transparent)]
    Log(#[from] LogError),
    /// A replica's store cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// What was asked for is not here.
    #[error("there is no {what} {name} here; there are: {existing}")]
    Unknown { what: &'static str, name: String, existing: String },
    /// stdout is gone.
    #[error("cannot write the output: {0}")]
    Output(#[from] std::io::Error),
}

impl DoctorError {
    /// 1 failed, 2 not confirmed, 3 a node runs there.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            DoctorError::Running { .. } => 3,
            DoctorError::NotConfirmed { .. } => 2,
            _ => 1,
        }
    }
}
