//! Why a target did not give or take what was asked.

use super::Cause;
use crate::manifest::ManifestError;
use crate::name::CheckpointName;
use crate::run::RunError;

/// Why a target did not give or take what was asked.
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    /// The URL leads nowhere.
    #[error("{url} is not a target (like file:///checkpoints or s3://bucket/path): {reason}")]
    Url {
        /// Without what may be secret.
        url: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The URL is right, but its directory cannot be made.
    #[error(
        "cannot create the directory of {url}: {reason}. The user that runs Evershard must be able to write there"
    )]
    Directory {
        /// Without what may be secret.
        url: String,
        /// What the file system said.
        reason: String,
    },
    /// The URL would silently mean the same target as another one.
    #[error("{url} is ambiguous: {reason}")]
    Ambiguous {
        /// Without what may be secret.
        url: String,
        /// Which part of it would be dropped or changed.
        reason: &'static str,
    },
    /// The store refused, or is not there.
    #[error("{target}: cannot {action} {path}: {reason}")]
    Store {
        /// The target.
        target: String,
        /// What was tried.
        action: &'static str,
        /// With which file.
        path: String,
        /// What the store said, without what may be secret.
        reason: String,
        /// The kind of failure.
        cause: Cause,
    },
    /// A file that must be there is not.
    #[error("{target}: {path} is missing")]
    Missing {
        /// The target.
        target: String,
        /// Which file.
        path: String,
    },
    /// A file has another length than its manifest says.
    #[error("{target}: {path} has {found} bytes, its manifest says {expected}")]
    Length {
        /// The target.
        target: String,
        /// Which file.
        path: String,
        /// As the manifest says.
        expected: u64,
        /// What there is.
        found: u64,
    },
    /// A file's bytes have changed.
    #[error("{target}: {path} is corrupt: {what} mismatch")]
    Damaged {
        /// The target.
        target: String,
        /// Which file.
        path: String,
        /// Hash or crc32.
        what: &'static str,
    },
    /// A run that cannot be read.
    #[error("{target}: {source}")]
    Run {
        /// The target.
        target: String,
        /// Which, and where.
        source: RunError,
    },
    /// A manifest that cannot be read or written.
    #[error("{target}: {path}: {source}")]
    Manifest {
        /// The target.
        target: String,
        /// Which file.
        path: String,
        /// What is wrong with it.
        source: ManifestError,
    },
    /// A file that is whole, but not what its manifest or another file says.
    #[error("{target}: {path}: {what}")]
    Contradiction {
        /// The target.
        target: String,
        /// Which file.
        path: String,
        /// What contradicts what.
        what: String,
    },
    /// There is a checkpoint of this name.
    #[error("{target}: there is a checkpoint {name} already")]
    Exists {
        /// The target.
        target: String,
        /// Its name.
        name: CheckpointName,
    },
    /// Files are being collected all the time.
    #[error("{target}: files are being pruned ({path}) for {seconds} s; try again when that has ended")]
    Pruning {
        /// The target.
        target: String,
        /// Whose mark it is.
        path: String,
        /// How long was waited.
        seconds: u64,
    },
    /// Whether there is a checkpoint now is not known: the store failed when all was done but to hear of it.
    #[error(
        "{target}: cannot confirm that checkpoint {name} was created: {reason}; check with `evershardctl \
         checkpoint list`"
    )]
    Unsure {
        /// The target.
        target: String,
        /// Its name.
        name: CheckpointName,
        /// What the store said last, without what may be secret.
        reason: String,
    },
    /// The store overwrites what must be created once.
    #[error(
        "{target}: the store ignores `If-None-Match: *`, so a checkpoint could overwrite another of the \
         same name: use a store that supports conditional writes"
    )]
    Unconditional {
        /// The target.
        target: String,
    },
    /// A file has the name of a manifest, and is another program's.
    #[error("{target}: manifests/{name}.json is not a checkpoint, and is left alone")]
    Foreign {
        /// The target.
        target: String,
        /// What was asked for.
        name: CheckpointName,
    },
    /// There is no checkpoint of this name.
    #[error("{target}: there is no checkpoint {name}")]
    Unknown {
        /// The target.
        target: String,
        /// What was asked for.
        name: CheckpointName,
    },
}

impl TargetError {
    /// Whether the store could not be reached: another time it may be.
    #[must_use]
    pub fn is_of_the_store(&self) -> bool {
        matches!(self, TargetError::Store { .. } | TargetError::Unsure { .. }) && !self.is_damage()
    }

    /// Whether the same call may succeed later, without anything being repaired.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        matches!(
            self,
            TargetError::Store { cause: Cause::Temporary, .. }
                | TargetError::Unsure { .. }
                | TargetError::Pruning { .. }
        )
    }

    /// Whether a listed manifest was removed since, or is none.
    #[must_use]
    pub fn is_no_checkpoint(&self) -> bool {
        matches!(self, TargetError::Unknown { .. } | TargetError::Foreign { .. })
    }

    /// Whether a checkpoint is not whole: a file is missing, cut, damaged or in cold storage.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        if let TargetError::Store { cause, .. } = self {
            return *cause == Cause::ColdStorage;
        }
        !matches!(
            self,
            TargetError::Url { .. }
                | TargetError::Directory { .. }
                | TargetError::Ambiguous { .. }
                | TargetError::Foreign { .. }
                | TargetError::Exists { .. }
                | TargetError::Pruning { .. }
                | TargetError::Unsure { .. }
                | TargetError::Unconditional { .. }
                | TargetError::Unknown { .. }
        )
    }
}
