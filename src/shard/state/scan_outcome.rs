//! What identifies a scan, and how it can end.

use super::digest::Digest;

/// What became of a scrub.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScrubResult {
    /// The scan runs.
    Pending,
    /// This replica cannot tell.
    Skipped(SkipReason),
    /// The digest of the state as of `index`.
    Done {
        /// The scrub entry's index.
        index: u64,
        /// The digest.
        digest: Digest,
    },
}

/// Why a replica has no digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SkipReason {
    /// Its rows are ahead of the entry.
    Replaying,
    /// As many scans run as may.
    Busy,
    /// A snapshot took the place of the rows.
    Replaced,
    /// The scan ended with the process, or was given up.
    Stopped,
    /// Its rows could not be read.
    ReadFailed,
    /// A table was cleared before the scan had seen what its rows were.
    Cleared,
    /// A cut that builds upon one that is too long ago.
    CutTooOld,
    /// Its entry is behind this replica, which was opened anew since, took in a snapshot, or took many other digests.
    Forgotten,
}

impl std::fmt::Display for SkipReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Replaying => "was still replaying its log",
            Self::Busy => "was busy with other scrubs or checkpoints",
            Self::Replaced => "installed a snapshot meanwhile",
            Self::Stopped => "aborted the scan",
            Self::Cleared => "had a table cleared meanwhile",
            Self::CutTooOld => "no longer tracks all changes needed for an incremental checkpoint",
            Self::ReadFailed => "could not read its rows: its log names the error",
            Self::Forgotten => "has no record of the scrub: it restarted or installed a snapshot meanwhile",
        })
    }
}

/// Whose scan it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScanId {
    /// A scrub entry's.
    Scrub(u64),
    /// Of this replica alone.
    Local(u64),
    /// Of this replica alone, to bring its rows to memory and to count them. With their generation: one that still runs when a
    /// snapshot is installed must not take the next one for itself.
    WarmUp(u64),
    /// A checkpoint's.
    Cut(u64),
}
