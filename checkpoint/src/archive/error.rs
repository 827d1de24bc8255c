//! Why a group's archive does not give what was asked.

use crate::target::TargetError;

/// What is wrong with a segment's bytes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SegmentFault {
    /// Something else.
    #[error("it is not a log archive segment")]
    Magic,
    /// Of another build.
    #[error("it is of version {found}, this build reads version {version}", version = super::segment::VERSION_READ)]
    Version {
        /// Its version.
        found: u32,
    },
    /// Its bytes have changed.
    #[error("it is corrupt: checksum mismatch")]
    Checksum,
    /// The checksum holds, and yet it is none.
    #[error("it has {what}")]
    Malformed {
        /// What is wrong.
        what: String,
    },
    /// It is whole, and not what its name says.
    #[error("its contents do not match its file name")]
    Misnamed,
}

/// Why a group's archive does not give what was asked.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The target.
    #[error(transparent)]
    Target(#[from] TargetError),
    /// A segment that cannot be read.
    #[error("{target}: {path}: {fault}")]
    Segment {
        /// The target.
        target: String,
        /// Which file.
        path: String,
        /// What is wrong with it.
        fault: SegmentFault,
    },
    /// The archive has a gap.
    #[error(
        "entries {first} to {last} of group {group} are not in the archive: it lagged, and the log was purged before they were archived"
    )]
    Gap {
        /// The group.
        group: u64,
        /// The first that is missing.
        first: u64,
        /// The last.
        last: u64,
    },
    /// Entries are gone, and nothing says why.
    #[error(
        "entries {first} to {last} of group {group} are missing in the archive: was it pruned, or did an unsafe \
         recovery lose later ones?"
    )]
    Missing {
        /// The group.
        group: u64,
        /// The first that is missing.
        first: u64,
        /// The last.
        last: u64,
    },
    /// The replicas were restarted before any of them had archived how far a leader's times lagged.
    #[error(
        "the archive does not tell whether entry {first} of group {group} was proposed by that time, because \
         its servers restarted before they archived it; choose an earlier or later time, or use --to-index"
    )]
    Undated {
        /// The group.
        group: u64,
        /// The first entry in doubt.
        first: u64,
    },
    /// A wall clock was ahead when the group began, or has been set back.
    #[error(
        "the entries of group {group} are dated in the future, because a server's clock was wrong; use \
         --to-step or --to-index"
    )]
    Postdated {
        /// The group.
        group: u64,
    },
    /// The log went on another way than what is archived before: an unsafe recovery lost committed entries.
    #[error(
        "after entry {index} the archive of group {group} has another history: entries were lost in an \
         unsafe recovery or a rollback, or a copy of the cluster has written to it; replay a later checkpoint"
    )]
    History {
        /// The group.
        group: u64,
        /// The last entry that both have.
        index: u64,
    },
}
