//! Why a shard was not replayed.

use evershard_checkpoint::archive::ArchiveError;
use evershard_checkpoint::target::TargetError;
use evershard_raft::{DecodeError, Halt};
use evershard_storage::rocks::StoreError;

use crate::{ShardError, ShardMetadataError};

/// Why a shard was not replayed.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    /// The archive lacks something, or cannot be read.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// The checkpoint cannot be read.
    #[error(transparent)]
    Target(#[from] TargetError),
    /// The store of the replay.
    #[error("cannot load a shard for replay: {0}")]
    Store(#[from] StoreError),
    /// The same, or its rows.
    #[error(transparent)]
    Shard(#[from] ShardError),
    /// The checkpoint's metadata.
    #[error("the checkpoint's state of group {group}: {source}")]
    ShardMetadata {
        /// The group.
        group: u64,
        /// What is wrong.
        source: ShardMetadataError,
    },
    /// An entry that this build does not know.
    #[error("entry {index} of group {group} cannot be decoded by this build: {source}")]
    Entry {
        /// The group.
        group: u64,
        /// The entry.
        index: u64,
        /// What it says.
        source: DecodeError,
    },
    /// An entry that this build cannot apply.
    #[error("group {group}: {halt}")]
    Halt {
        /// The group.
        group: u64,
        /// Why.
        halt: Halt,
    },
    /// A half's archive does not begin as its split says.
    #[error("archived entry {index} of group {group} does not complete a split: replay a later checkpoint")]
    NoSplit {
        /// The half.
        group: u64,
        /// The entry that should.
        index: u64,
    },
    /// The point is behind the end of the archive.
    #[error("the archive of group {group} ends with entry {index}, before {wanted}")]
    Ends {
        /// The group.
        group: u64,
        /// The last entry that it has.
        index: u64,
        /// What was to come.
        wanted: String,
    },
    /// The point is before the checkpoint.
    #[error("the checkpoint is at a later point than {wanted}: take an earlier one")]
    Past {
        /// What was asked for.
        wanted: String,
    },
    /// The point is before the beginning of the archive.
    #[error("the archive of the cluster's tables and jobs begins after {wanted}")]
    Begins {
        /// What was asked for.
        wanted: String,
    },
    /// Nobody waits for it any more.
    #[error("replay cancelled: the client disconnected")]
    Unwanted,
}
