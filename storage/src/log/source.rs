//! Where a reader finds an entry: in the cache, or in a segment.

use super::sealed_entry::SealedEntry;
use super::segment::Position;

/// Where an entry can be read.
#[derive(Debug, Clone)]
pub(super) enum Source {
    Memory(SealedEntry),
    Disk(OnDisk),
}

/// An entry in a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct OnDisk {
    pub(super) index: u64,
    pub(super) position: Position,
    pub(super) body_len: u32,
}

impl Source {
    /// Whether memory has it, and not as it was appended. Reads every byte of it.
    pub(super) fn is_damaged(&self) -> bool {
        matches!(self, Source::Memory(sealed) if !sealed.is_whole())
    }
}
