//! The entries of a group behind a known one, in their order.

use std::collections::VecDeque;

use super::error::ArchiveError;
use super::group::{Found, GroupArchive};
use super::segment::{Entry, Segment, SegmentKind};

/// Entries that follow each other.
#[derive(Debug, Clone)]
pub struct Batch {
    /// Index of the first.
    pub first: u64,
    /// How far the time of their leader was behind its wall clock.
    pub lag_ms: u64,
    /// The entries.
    pub entries: VecDeque<Entry>,
}

/// A lag below this can vanish under the next leader. Larger ones only grow.
const RECOVERABLE_LAG_MS: u64 = 1000;
/// How far the clocks of two leaders may differ.
const SKEW_MAX_MS: u64 = 60_000;

/// Entries of a term whose lag no replica remembered. They were proposed no earlier than the former lag says.
#[derive(Debug, Clone, Copy)]
struct Undated {
    first: u64,
    /// The time in the last of them.
    time_ms: u64,
    /// By the wall clock, as far as later segments tell.
    proposed_by_ms: u64,
}

/// Gives out the entries of a group in their order. At its end it may be asked again: more may have been archived.
#[derive(Debug)]
pub struct Entries {
    archive: GroupArchive,
    /// The next index.
    next: u64,
    /// Of the entry before it: term and leader, where known.
    before: (Option<u64>, Option<u64>),
    /// What was listed and is not read yet.
    found: VecDeque<Found>,
    lag_ms: u64,
    /// The term whose lag that is.
    lag_term: Option<u64>,
    undated: Vec<Undated>,
    /// Of the last segment that was read.
    until_ms: u64,
    /// Its entries have a later time than their upload. A group's time never falls, so a clock was once ahead.
    is_postdated: bool,
}

impl Entries {
    pub(super) fn new(archive: GroupArchive, index: u64, term: Option<u64>) -> Self {
        let (next, before) = (index.saturating_add(1), (term, None));
        let (found, undated) = Default::default();
        Entries {
            archive,
            next,
            before,
            found,
            lag_ms: 0,
            lag_term: None,
            undated,
            until_ms: 0,
            is_postdated: false,
        }
    }

    /// The index of the next entry.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.next
    }

    /// At the end: everything that the group had answered by then was given out.
    ///
    /// # Errors
    /// As [`Entries::next`].
    pub async fn until_ms(&self) -> Result<u64, ArchiveError> {
        let mut until_ms = self.archive.reach(self.next).await?.max(self.until_ms);
        if until_ms > 0 {
            return Ok(until_ms);
        }
        // A reader that began at the last archived entry has not read the segment that dates it.
        let last = self.next - 1;
        let is_own = |entry: &Entry| self.before.0.is_none_or(|term| term == entry.term);
        let listed = self.archive.list(last, None).await?;
        for found in listed.iter().filter(|found| found.kind == SegmentKind::Entries && found.last == last) {
            match self.archive.read(found).await {
                Ok(segment) if segment.entry(last).is_some_and(is_own) => {
                    until_ms = until_ms.max(segment.until_ms);
                }
                Err(ArchiveError::Target(error)) if error.is_temporary() => return Err(error.into()),
                // A replay does not need its entries, and a prune may have deleted it.
                _ => {}
            }
        }
        Ok(until_ms)
    }

    /// How far the group's clock was behind the wall clock just before the next entry, if the archive says. It also
    /// holds for following entries whose segment does not say.
    pub async fn recall_lag_ms(&mut self) -> Option<u64> {
        const SEGMENTS_MAX: usize = 4;
        let listed = self.archive.list(0, None).await.ok()?;
        let earlier =
            listed.iter().rev().filter(|found| found.kind == SegmentKind::Entries && found.first < self.next);
        for found in earlier.take(SEGMENTS_MAX) {
            // A replay does not need these segments, and a prune may delete them.
            let segment = self.archive.read(found).await.ok()?;
            if let Some(lag_ms) = segment.lag_ms {
                (self.lag_ms, self.lag_term) = (lag_ms, segment.entries.last().map(|entry| entry.term));
                return Some(lag_ms);
            }
        }
        None
    }

    /// Checks that the entries up to `index` were proposed by `time_ms`, given that their batches' lags say so.
    ///
    /// # Errors
    /// The archive does not tell.
    pub fn expect_proposed_by(&self, index: u64, time_ms: u64) -> Result<(), ArchiveError> {
        if self.is_postdated && time_ms > 0 {
            return Err(ArchiveError::Postdated { group: self.archive.group() });
        }
        match self.undated.iter().find(|some| some.first <= index && some.proposed_by_ms > time_ms) {
            Some(some) => Err(ArchiveError::Undated { group: self.archive.group(), first: some.first }),
            None => Ok(()),
        }
    }

    /// The next entries; `None` when there are none yet.
    ///
    /// # Errors
    /// Entries are missing, or of another history; a segment cannot be read; the store fails.
    pub async fn next(&mut self) -> Result<Option<Batch>, ArchiveError> {
        if let Some(segment) = self.take_next().await? {
            return self.take(segment).map(Some);
        }
        let segments = self.archive.list(self.next, None).await?;
        self.found = segments.into_iter().filter(|found| found.kind == SegmentKind::Entries).collect();
        if let Some(segment) = self.take_next().await? {
            return self.take(segment).map(Some);
        }
        let Some(behind) = self.found.front().cloned() else { return Ok(None) };
        let (group, first, last) = (self.archive.group(), self.next, behind.first - 1);
        let segment = self.archive.read(&behind).await?;
        Err(if segment.missing_from.is_some_and(|from| from <= first) {
            ArchiveError::Gap { group, first, last }
        } else {
            ArchiveError::Missing { group, first, last }
        })
    }

    /// Of the segments that have the next entry, the one that reaches farthest.
    /// The others must agree with it.
    async fn take_next(&mut self) -> Result<Option<Segment>, ArchiveError> {
        let begun = self.found.partition_point(|found| found.first <= self.next);
        let mut all: Vec<Found> = self.found.drain(..begun).filter(|found| found.last >= self.next).collect();
        all.sort_by_key(|found| std::cmp::Reverse(found.last));
        let Some((best, others)) = all.split_first() else { return Ok(None) };
        let best = self.archive.read(best).await?;
        for other in others {
            let other = match self.archive.read(other).await {
                Err(ArchiveError::Target(error)) if error.is_temporary() => return Err(error.into()),
                // A damaged duplicate is not needed.
                Err(_) => continue,
                Ok(other) => other,
            };
            let differs =
                |index: &u64| best.entry(*index).zip(other.entry(*index)).is_some_and(|(a, b)| !a.is_same(b));
            if let Some(index) = (self.next..other.next()).find(differs) {
                return Err(ArchiveError::History { group: self.archive.group(), index: index - 1 });
            }
        }
        Ok(Some(best))
    }

    fn take(&mut self, segment: Segment) -> Result<Batch, ArchiveError> {
        let Segment { first, before, lag_ms, until_ms, entries, .. } = segment;
        let mut entries = VecDeque::from(entries);
        let known = usize::try_from(self.next - first).unwrap_or(usize::MAX).min(entries.len());
        let before = match known.checked_sub(1).and_then(|last| entries.get(last)) {
            Some(entry) => (entry.term, entry.leader),
            None => before,
        };
        let (term, leader) = self.before;
        if term.is_some_and(|term| before.0 != term) || leader.is_some_and(|leader| before.1 != leader) {
            return Err(ArchiveError::History { group: self.archive.group(), index: self.next - 1 });
        }
        entries.drain(..known);
        let first = self.next;
        if let Some(last) = entries.back() {
            self.before = (Some(last.term), Some(last.leader));
        }
        self.next += entries.len() as u64;
        self.until_ms = until_ms;
        if until_ms > 0 {
            self.is_postdated =
                entries.iter().any(|entry| entry.time_ms.saturating_sub(SKEW_MAX_MS) > until_ms);
        }
        self.date(first, &entries, lag_ms);
        Ok(Batch { first, lag_ms: self.lag_ms, entries })
    }

    /// Takes in what the segment that was just read says about times.
    fn date(&mut self, first: u64, entries: &VecDeque<Entry>, lag_ms: Option<u64>) {
        let term = entries.back().map(|entry| entry.term);
        if let Some(lag_ms) = lag_ms {
            (self.lag_ms, self.lag_term) = (lag_ms, term);
        }
        let is_undated =
            |entry: &Entry| lag_ms.is_none() && entry.time_ms > 0 && Some(entry.term) != self.lag_term;
        if let Some((at, last)) =
            entries.iter().position(is_undated).zip(entries.iter().rfind(|it| is_undated(it)))
        {
            self.undated.push(Undated {
                first: first + at as u64,
                time_ms: last.time_ms,
                proposed_by_ms: u64::MAX,
            });
        }
        for some in &mut self.undated {
            let by_lag = lag_ms.map(|lag_ms| some.time_ms.saturating_add(lag_ms.max(RECOVERABLE_LAG_MS)));
            let by_upload = (self.until_ms > 0).then_some(self.until_ms);
            some.proposed_by_ms = by_lag.into_iter().chain(by_upload).fold(some.proposed_by_ms, u64::min);
        }
    }
}
