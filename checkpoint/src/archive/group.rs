//! One group's archive at a target.

use std::time::Duration;

use super::entries::Entries;
use super::error::{ArchiveError, SegmentFault};
use super::segment::{Segment, SegmentKind};
use super::{Entry, SEGMENT_BYTES_MAX, segment};
use crate::hash::FileHash;
use crate::target::archived::{get_archived, list_archived, put_archived};
use crate::target::directory::{remove_staged_in, sync_folders};
use crate::target::{Target, TargetError};

/// Says until when there was nothing behind the last segment.
const REACH: &str = "reach";

/// One group's archive at a target.
#[derive(Debug, Clone)]
pub struct GroupArchive {
    target: Target,
    folder: String,
    group: u64,
}

/// A segment as its name says it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// What it holds.
    pub kind: SegmentKind,
    /// Index of its first entry.
    pub first: u64,
    /// Index of its last.
    pub last: u64,
    /// Its length.
    pub bytes: u64,
    hash: FileHash,
}

impl Found {
    fn name(&self) -> String {
        let end = match self.kind {
            SegmentKind::Entries => "log",
            SegmentKind::State => "state",
        };
        format!("{:020}-{:020}-{}.{end}", self.first, self.last, self.hash)
    }

    fn parse(name: &str, bytes: u64) -> Option<Self> {
        let (stem, end) = name.rsplit_once('.')?;
        let kind = match end {
            "log" => SegmentKind::Entries,
            "state" => SegmentKind::State,
            _ => return None,
        };
        let mut parts = stem.splitn(3, '-');
        let (first, last) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        let found = Found { kind, first, last, bytes, hash: parts.next()?.parse().ok()? };
        (first <= last && found.name() == name).then_some(found)
    }
}

impl GroupArchive {
    /// The archive of a group. `cluster` is a [`crate::manifest::log_name`].
    #[must_use]
    pub fn new(target: &Target, cluster: &str, group: u64) -> Self {
        GroupArchive { target: target.clone(), folder: format!("archive/{cluster}/{group}"), group }
    }

    /// The group.
    #[must_use]
    pub fn group(&self) -> u64 {
        self.group
    }

    /// Puts a segment that has entries. When this returns it is durable. Answers its length.
    ///
    /// # Errors
    /// The store fails. A part of the segment is never seen.
    pub async fn put(&self, segment: &Segment) -> Result<u64, TargetError> {
        let bytes = segment.encode();
        let (hash, length) = (FileHash::of(&bytes), bytes.len() as u64);
        let last = segment.next().saturating_sub(1);
        let found = Found { kind: segment.kind, first: segment.first, last, bytes: length, hash };
        put_archived(&self.target, &format!("{}/{}", self.folder, found.name()), bytes).await?;
        Ok(length)
    }

    /// Says that nothing came behind the last segment until `until_ms`. `next` is the index behind its last entry.
    ///
    /// # Errors
    /// The store fails.
    pub async fn put_reach(&self, next: u64, until_ms: u64) -> Result<(), TargetError> {
        let reach = Segment {
            kind: SegmentKind::Entries,
            group: self.group,
            first: next,
            before: (0, 0),
            missing_from: None,
            lag_ms: None,
            until_ms,
            entries: Vec::new(),
        };
        put_archived(&self.target, &format!("{}/{REACH}", self.folder), reach.encode()).await
    }

    /// Until when nothing came behind the entry before `next`, as [`GroupArchive::put_reach`] last said; 0 when it said nothing, or
    /// something of another entry.
    ///
    /// # Errors
    /// It cannot be read; the store fails.
    pub async fn reach(&self, next: u64) -> Result<u64, ArchiveError> {
        let reach = self.read_reach().await?;
        Ok(reach.filter(|reach| reach.first == next).map_or(0, |reach| reach.until_ms))
    }

    /// Whether the entry `next` is missing, although the log is known to continue after it.
    ///
    /// # Errors
    /// As [`GroupArchive::reach`].
    pub async fn has_gap_at(&self, next: u64) -> Result<bool, ArchiveError> {
        // Read first: the segments before it were uploaded before it, so the listing has them.
        let is_passed = self.read_reach().await?.is_some_and(|reach| reach.first > next);
        let mut later = self.list(next, None).await?;
        later.retain(|found| found.kind == SegmentKind::Entries);
        Ok(later.first().map_or(is_passed, |found| found.first > next))
    }

    async fn read_reach(&self) -> Result<Option<Segment>, ArchiveError> {
        let path = format!("{}/{REACH}", self.folder);
        let bytes = match get_archived(&self.target, &path, SEGMENT_BYTES_MAX).await {
            Ok(bytes) => bytes,
            Err(TargetError::Missing { .. }) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        Segment::decode(&bytes).map(Some).map_err(|fault| self.fault(path, fault))
    }

    fn fault(&self, path: String, fault: SegmentFault) -> ArchiveError {
        ArchiveError::Segment { target: self.target.url().to_owned(), path, fault }
    }

    /// The segments with entries from this index on, in the order of their first ones. `begin`: only those that begin there or behind
    /// it are looked for, which is less work for the store.
    ///
    /// # Errors
    /// The store fails.
    pub async fn list(&self, from: u64, begin: Option<u64>) -> Result<Vec<Found>, TargetError> {
        let begin = begin.map(|index| format!("{index:020}"));
        let mut found = Vec::new();
        for (name, bytes) in list_archived(&self.target, &self.folder, begin.as_deref()).await? {
            found.extend(Found::parse(&name, bytes).filter(|segment| segment.last >= from));
        }
        found.sort_by_key(|segment| (segment.first, segment.last));
        Ok(found)
    }

    /// The segments from shortly before `index` on, without listing weeks of earlier ones.
    ///
    /// # Errors
    /// The store fails.
    pub async fn list_around(&self, index: u64) -> Result<Vec<Found>, TargetError> {
        let mut window = 1 << 12;
        loop {
            let begin = index.checked_sub(window).filter(|begin| *begin > 0);
            let found = self.list(0, begin).await?;
            if begin.is_none()
                || found.iter().any(|found| found.kind == SegmentKind::Entries && found.first <= index)
            {
                return Ok(found);
            }
            window = window.saturating_mul(32);
        }
    }

    /// The entry at `index`, if it is archived.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub async fn entry(&self, index: u64) -> Result<Option<Entry>, ArchiveError> {
        let has_it =
            |found: &Found| found.kind == SegmentKind::Entries && (found.first..=found.last).contains(&index);
        let Some(found) = self.list_around(index).await?.into_iter().find(has_it) else { return Ok(None) };
        Ok(self.read(&found).await?.entry(index).cloned())
    }

    /// How far the log after `index` is archived without a gap: the last entry, and a wall-clock time until which the group
    /// had acknowledged no later one, or 0.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub async fn end_after(&self, mut index: u64) -> Result<(u64, u64), ArchiveError> {
        /// Segments that a follower has uploaded may have no time.
        const READ_MAX: usize = 8;
        let mut segments = self.list(index, None).await?;
        segments.retain(|found| {
            let continues =
                found.kind == SegmentKind::Entries && found.first <= index + 1 && found.last >= index;
            index = if continues { found.last } else { index };
            continues
        });
        let mut until_ms = self.reach(index + 1).await?;
        for found in segments.iter().rev().take(READ_MAX) {
            if until_ms > 0 {
                break;
            }
            let segment = self.read(found).await?;
            let last_ms =
                segment.entries.iter().map(|entry| entry.time_ms).max().and_then(|ms| ms.checked_sub(1));
            until_ms = segment
                .until_ms
                .max(last_ms.zip(segment.lag_ms).map_or(0, |(ms, lag)| ms.saturating_add(lag)));
        }
        Ok((index, until_ms))
    }

    /// Makes durable what is listed: whoever put a segment may have died, or failed, before its folder was synced.
    ///
    /// # Errors
    /// The disk fails. What is listed may be gone after a power cut.
    pub async fn settle(&self) -> Result<(), TargetError> {
        sync_folders(&self.target, &self.folder).await
    }

    /// Removes what puts left that died on their way, longer ago than `age`.
    pub(super) async fn tidy(&self, age: Duration) -> Result<(), TargetError> {
        let is_own = |name: &str, _: &std::path::Path| name == REACH || Found::parse(name, 0).is_some();
        remove_staged_in(&self.target, &self.folder, is_own, age).await
    }

    /// Reads a segment.
    ///
    /// # Errors
    /// It is missing, damaged, or not what its name says; the store fails.
    pub async fn read(&self, found: &Found) -> Result<Segment, ArchiveError> {
        let path = format!("{}/{}", self.folder, found.name());
        let bytes = get_archived(&self.target, &path, SEGMENT_BYTES_MAX).await?;
        let segment = segment::Segment::decode(&bytes).map_err(|fault| self.fault(path.clone(), fault))?;
        let said = (found.kind, self.group, found.first, found.last.checked_add(1), found.hash);
        let is = (segment.kind, segment.group, segment.first, Some(segment.next()), FileHash::of(&bytes));
        if said != is {
            return Err(self.fault(path, SegmentFault::Misnamed));
        }
        Ok(segment)
    }

    /// The entries behind the one at `index`, which was of `term`.
    #[must_use]
    pub fn entries(&self, index: u64, term: u64) -> Entries {
        Entries::new(self.clone(), index, Some(term))
    }

    /// The entries after `index`, whose term is unknown. The caller must check the first one.
    #[must_use]
    pub fn entries_after(&self, index: u64) -> Entries {
        Entries::new(self.clone(), index, None)
    }

    /// Removes a segment.
    ///
    /// # Errors
    /// The store fails.
    pub async fn remove(&self, found: &Found) -> Result<(), TargetError> {
        self.target.remove(&format!("{}/{}", self.folder, found.name())).await
    }
}

#[cfg(test)]
mod tests {
    use evershard_formats::{bytes_or_damaged, frugal};
    use proptest::prelude::*;

    use super::*;

    fn found() -> impl Strategy<Value = Found> {
        any::<(bool, u64, u64, u64)>().prop_map(|(has_state, one, other, bytes)| Found {
            kind: if has_state { SegmentKind::State } else { SegmentKind::Entries },
            first: one.min(other),
            last: one.max(other),
            bytes,
            hash: FileHash::of(&bytes.to_le_bytes()),
        })
    }

    proptest! {
        #[test]
        fn a_name_says_what_the_segment_is(found in found()) {
            prop_assert_eq!(Found::parse(&found.name(), found.bytes), Some(found));
        }

        /// Other files may lie there too. What is taken for a segment has its one name, by which it is read and removed.
        #[test]
        fn fuzz_archive_names(bytes in bytes_or_damaged(found().prop_map(|found| found.name().into_bytes()))) {
            let name = String::from_utf8_lossy(&bytes);
            if let Some(found) = frugal(name.len(), || Found::parse(&name, 7)) {
                prop_assert!(found.first <= found.last);
                prop_assert_eq!(found.name(), name);
            }
        }
    }
}
