//! Keeps two histories out of one archive folder.
//!
//! After a rollback of disks or an unsafe recovery, the archive may have entries that the cluster has lost, and new
//! entries take their indexes. So after each start and each recovery, every leader compares the end of its group's archive
//! with its log. Nodes exchange the results with their status, and upload nothing until all groups have passed. If one
//! fails, the whole cluster continues in a new folder. Earlier checkpoints name the old one, and replay along it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use evershard_checkpoint::archive::{ArchiveError, GroupArchive, Segment, SegmentKind};
use evershard_meta::state::{META_GROUP, is_gone, serving};
use evershard_proto::v1::{ArchiveCheck, MetaState};
use evershard_storage::log::GroupLog;
use evershard_storage::mutants::Mutant;

use super::turn::{Led, archived_form, id_before};
use crate::backup::target::STALLED_AFTER;

const CONFIRM_WITHIN: Duration = Duration::from_secs(2);
/// Segments without a command can be equal in two histories, so up to this many are compared.
const COMPARED_MAX: usize = 4;

/// Which groups have passed.
#[derive(Debug, Default)]
pub(super) struct Checked {
    /// The archive's fork and the recovery epoch to which the rest applies.
    pub(super) under: (u64, u64),
    is_needed: bool,
    here: BTreeSet<u64>,
    anywhere: BTreeSet<u64>,
    /// All groups have passed once.
    is_complete: bool,
    waiting_since: Option<Instant>,
}

impl Checked {
    /// Follows the cluster's state.
    pub(super) fn update(&mut self, state: &MetaState, recovery_epoch: u64) {
        let under = (state.archive_fork, recovery_epoch);
        if self.under != under {
            *self = Checked { under, ..Checked::default() };
        }
        self.is_needed = !Mutant::ArchiveNeverForks.is_on();
        self.anywhere.retain(|group| !is_gone(state, *group));
        let mut all = serving(state).map(|group| group.group).chain([META_GROUP]);
        self.is_complete |= all.all(|group| self.anywhere.contains(&group));
        self.waiting_since = (!self.is_open()).then(|| self.waiting_since.unwrap_or_else(Instant::now));
    }

    pub(super) fn is_open(&self) -> bool {
        !self.is_needed || self.is_complete
    }

    /// Whether this node has yet to check the group.
    pub(super) fn is_due(&self, led: &Led) -> bool {
        self.is_needed && led.leads() && !self.here.contains(&led.group)
    }

    pub(super) fn pass(&mut self, state: &MetaState, group: u64, end: End) {
        self.here.insert(group);
        self.anywhere.insert(group);
        if (group, end) == (META_GROUP, End::Empty) {
            // No replay can use a folder without the meta group's log.
            self.anywhere.extend(serving(state).map(|group| group.group));
        }
    }

    pub(super) fn report(&self) -> ArchiveCheck {
        ArchiveCheck {
            fork: self.under.0,
            recovery_epoch: self.under.1,
            groups: self.anywhere.iter().copied().collect(),
        }
    }

    pub(super) fn hear(&mut self, other: &ArchiveCheck) {
        if (other.fork, other.recovery_epoch) == self.under {
            self.anywhere.extend(&other.groups);
        }
    }

    pub(super) fn problem(&self) -> Option<String> {
        let is_stalled = self.waiting_since.is_some_and(|since| since.elapsed() >= STALLED_AFTER);
        is_stalled.then(|| "some shard has no leader that could compare its log with the archive".to_owned())
    }
}

/// How a group's archive ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Empty,
    /// Within the group's log.
    Own,
    /// With entries that the group has lost.
    Abandoned,
    /// This replica no longer leads, or cannot read its log now.
    Unknown,
}

pub(super) async fn end_of(archive: &GroupArchive, led: &Led) -> Result<End, ArchiveError> {
    let mut found = archive.list_around(led.applied).await?;
    found.sort_by_key(|found| found.last);
    let Some(last) = found.last().map(|found| found.last) else { return Ok(End::Empty) };
    // After the listing, so that it covers whatever another replica has uploaded.
    match tokio::time::timeout(CONFIRM_WITHIN, led.raft.read_index()).await {
        Ok(Ok(committed)) if committed < last => return Ok(End::Abandoned),
        Ok(Ok(_)) => {}
        _ => return Ok(End::Unknown),
    }
    for found in found.iter().rev().take(COMPARED_MAX) {
        let segment = match archive.read(found).await {
            // No replay gets past it.
            Err(ArchiveError::Segment { .. }) => continue,
            read => read?,
        };
        let is_proof =
            segment.kind == SegmentKind::Entries && segment.entries.iter().any(|entry| entry.time_ms > 0);
        let raft = led.raft.clone();
        match tokio::task::spawn_blocking(move || agrees(raft.log(), &segment)).await {
            Ok(Some(true)) if is_proof => break,
            Ok(Some(true)) => {}
            Ok(Some(false)) => return Ok(End::Abandoned),
            Ok(None) | Err(_) => return Ok(End::Unknown),
        }
    }
    Ok(End::Own)
}

/// Compares what the log still has of the segment. If it has purged later entries too, the archive gets a gap, which no
/// replay crosses. Blocks on the disk.
fn agrees(log: &GroupLog, segment: &Segment) -> Option<bool> {
    let last = segment.entries.last().map(|entry| (entry.term, entry.leader));
    let has_same_end = id_before(log, segment.next()).is_none_or(|own| Some(own) == last);
    let first = segment.first.max(log.state().last_purged.map_or(0, |purged| purged.index + 1));
    if segment.kind == SegmentKind::State || first >= segment.next() {
        return Some(has_same_end);
    }
    let mut own =
        log.read(first..segment.next(), 2 * evershard_checkpoint::archive::SEGMENT_BYTES).ok()?.into_iter();
    Some(
        has_same_end
            && own.all(|own| {
                segment.entry(own.index).is_some_and(|it| it.is_same(&archived_form(segment.group, own)))
            }),
    )
}
