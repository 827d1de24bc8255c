//! Archiving one group: whatever its replica here has applied since the last turn.
//!
//! That is the leader's job. A leader that was built from a snapshot lacks the entries before it, so it waits for a
//! follower to archive those before it records a gap. A replica that has left the group waits less, because the entries
//! that it has are about to be deleted.

use std::sync::Arc;
use std::time::{Duration, Instant};

use evershard_checkpoint::archive::{ArchiveError, Entry, GroupArchive, SEGMENT_BYTES, Segment, SegmentKind};
use evershard_checkpoint::target::{Target, TargetError};
use evershard_config::ServerConfig;
use evershard_meta::MetaMachine;
use evershard_meta::state::{META_GROUP, is_gone};
use evershard_meta::text_key;
use evershard_node::replica::{MetaReplica, MetaView, ShardReplica};
use evershard_process::now_ms;
use evershard_proto::shard_command::KIND_CUT;
use evershard_proto::v1::MetaState;
use evershard_raft::state_machine::{CommittedEntry, EntryContent};
use evershard_raft::{Group, committed_entry};
use evershard_storage::log::GroupLog;
use evershard_telemetry::metric_definitions as metric;
use prost::Message;

use super::Archive;
use crate::backup::lineage::{began_at, is_current};

/// A group in which nothing happens says so every so many intervals.
const REACH_INTERVALS: u32 = 6;
/// Bytes of the meta group's log behind its last state: whoever replays reads them all.
const STATE_EVERY_BYTES: u64 = 16 << 20;

/// The term of a [`Led`] that is a follower's.
const FOLLOWS: u64 = u64::MAX;

/// When turns are taken, and when a gap is accepted.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pace {
    pub(super) interval: Duration,
    /// A follower takes a turn when the archive has stood still for this long. Progress takes up to two seconds to reach it.
    pub(super) help_after: Duration,
    pub(super) gap_after: Duration,
    hold_bytes: u64,
}

impl Pace {
    pub(super) fn of(config: &ServerConfig) -> Self {
        let interval = Duration::from_millis(config.archive_interval_ms);
        let help_after = 2 * interval + Duration::from_secs(3);
        Pace { interval, help_after, gap_after: 3 * help_after, hold_bytes: config.archive_hold_bytes }
    }
}

/// A group that this node may archive, as of one moment.
pub(super) struct Led {
    pub(super) group: u64,
    pub(super) raft: Group,
    term: u64,
    pub(super) applied: u64,
    /// Everything that the group had answered by this time is applied; 0 when another may lead already.
    until_ms: u64,
    kind: Kind,
}

enum Kind {
    /// With the entry that its archive begins after, once that is known.
    Shard(Option<u64>),
    Meta(Arc<MetaMachine>),
}

/// The entry after which a shard's archive begins. `cut` is the earliest cut that the replica knows of.
fn begins_after(state: &MetaState, group: u64, cut: u64) -> Option<u64> {
    match began_at(state, group) {
        // A checkpoint may have moved `cut` since.
        Some(index) => Some(index - 1),
        None if is_current(state, group) => Some(cut),
        // It may be a half whose split a restore has removed from the state.
        None if is_gone(state, group) => Some(cut.saturating_sub(1)),
        // A half that does not serve yet. Its log is retained.
        None => None,
    }
}

impl Led {
    pub(super) fn shard(replica: &ShardReplica, view: &MetaView) -> Self {
        let applied = || replica.machine.applied().map_or(0, |position| position.index);
        let led = Self::of(replica.listed.group, &replica.raft, applied, Kind::Shard(None));
        let cut = replica.machine.earliest_cut();
        let after = cut.and_then(|cut| begins_after(&view.meta_state(), led.group, cut));
        Led { kind: Kind::Shard(after), ..led }
    }

    pub(super) fn meta(replica: &MetaReplica) -> Self {
        let machine = Arc::clone(&replica.machine);
        Self::of(META_GROUP, &replica.raft, || replica.machine.applied_index(), Kind::Meta(machine))
    }

    pub(super) fn leads(&self) -> bool {
        self.term != FOLLOWS
    }

    /// Whether the group has an archive, or should have.
    pub(super) fn is_archived(&self) -> bool {
        !matches!(self.kind, Kind::Shard(None))
    }

    fn of(group: u64, raft: &Group, applied: impl Fn() -> u64, kind: Kind) -> Self {
        let leadership = raft.leadership();
        if !leadership.is_self || !leadership.is_ready {
            return Led { group, raft: raft.clone(), term: FOLLOWS, applied: applied(), until_ms: 0, kind };
        }
        // In this order: with a lease that holds after it, nobody else answered anything before.
        let now = now_ms();
        let applied = applied();
        let until_ms = if raft.serving_lease().is_ok() { now } else { 0 };
        Led { group, raft: raft.clone(), term: leadership.term, applied, until_ms, kind }
    }
}

/// What is remembered of a group between two turns.
pub(super) struct GroupTurns {
    archive: GroupArchive,
    pace: Pace,
    /// The term in which the target was asked how far the archive is.
    term: Option<u64>,
    /// The next entry; `None` while there is no archive of the group.
    next: Option<u64>,
    /// Of the meta group's log, since its last state was put.
    bytes_since_state: u64,
    reached_at: Instant,
    failure: Option<std::sync::Arc<String>>,
    /// The entry that this replica lacks, and since when the target has been reachable without it.
    lacking: Option<(u64, Instant)>,
}

impl GroupTurns {
    pub(super) fn new(target: &Target, cluster: &str, group: u64, pace: Pace) -> Self {
        GroupTurns {
            archive: GroupArchive::new(target, cluster, group),
            pace,
            lacking: None,
            term: None,
            next: None,
            bytes_since_state: u64::MAX,
            reached_at: Instant::now(),
            failure: None,
        }
    }

    /// One turn. What fails is tried again in the next one.
    pub(super) async fn take(&mut self, known: &Archive, led: &Led) {
        let group = led.group;
        let archived = self.archive_all(known, led).await;
        self.lacking = self.lacking.filter(|_| archived.is_ok());
        match archived {
            Ok(()) if self.failure.is_some() => {
                self.failure = None;
                tracing::info!(group, "log archiving resumed");
            }
            Ok(()) => {}
            Err(error) if self.failure.is_none() => {
                self.failure = Some(known.failed(error.to_string()));
                tracing::warn!(
                    group, %error,
                    "cannot archive the log; retaining it and retrying. Check the archive's credentials, \
                     permissions and space"
                );
            }
            Err(error) => {
                self.failure = Some(known.failed(error.to_string()));
                tracing::debug!(group, %error, "the log is not archived yet");
            }
        }
    }

    async fn archive_all(&mut self, known: &Archive, led: &Led) -> Result<(), ArchiveError> {
        if self.term != Some(led.term) || !led.leads() {
            let last = last_archived(&self.archive, known.index(led.group)).await?;
            last.inspect(|last| known.note(led.group, *last));
            self.next = last.map(|last| last + 1);
            (self.term, self.bytes_since_state) = (Some(led.term), u64::MAX);
        }
        if self.next.is_some_and(|next| next > led.applied + 1) {
            // Below cluster version 10, the archive does not fork.
            // An unsafe recovery lost entries that are archived. Others take their numbers: until they are through, nothing can be said that
            // fits behind what is there, neither a state nor that nothing came since.
            return Ok(());
        }
        if let Kind::Meta(machine) = &led.kind
            && led.leads()
            && self.bytes_since_state >= STATE_EVERY_BYTES
        {
            let behind = self.put_state(machine, led).await?;
            if self.next.is_none() {
                known.note(led.group, behind - 1);
                self.next = Some(behind);
            }
        }
        let mut follows = self.next.is_some();
        if let Kind::Shard(Some(cut)) = led.kind
            && !follows
        {
            let Some(cut) = first_cut(led, cut).await else { return Ok(()) };
            // A replica that was built from a snapshot does not know the cuts before it. Another one may.
            let may_be_earlier = led.raft.log().state().last_purged.is_some_and(|purged| purged.index >= cut);
            if may_be_earlier && !self.accepts_gap(led, cut + 1) {
                self.term = None;
                return Ok(());
            }
            known.note(led.group, cut);
            self.next = Some(cut + 1);
        }
        let Some(mut next) = self.next else { return Ok(()) };
        let mut is_idle = true;
        while next <= led.applied {
            let Some(segment) = read(led, next, follows).await else { return Ok(()) };
            if segment.first > next {
                let filled = last_archived(&self.archive, known.index(led.group)).await?;
                if let Some(filled) = filled.filter(|filled| *filled >= next) {
                    known.note(led.group, filled);
                    (next, self.next, follows) = (filled + 1, Some(filled + 1), true);
                    continue;
                }
                if !self.accepts_gap(led, next) {
                    self.next = self.next.filter(|_| follows);
                    return Ok(());
                }
            }
            follows = true;
            if segment.missing_from.is_some() {
                let (group, first, behind) = (led.group, next, segment.first);
                tracing::error!(
                    group,
                    first,
                    behind,
                    "the archive lagged too long: it has a gap, and older checkpoints cannot be replayed \
                     across it. Create a new checkpoint"
                );
                metrics::counter!(metric::ARCHIVE_GAPS_TOTAL).increment(1);
                // The meta group goes on with a state of its own.
                self.bytes_since_state = u64::MAX;
            }
            let bytes = self.archive.put(&segment).await?;
            known.progressed();
            metrics::counter!(metric::ARCHIVED_BYTES_TOTAL).increment(bytes);
            self.bytes_since_state = self.bytes_since_state.saturating_add(bytes);
            next = segment.next();
            self.next = Some(next);
            known.note(led.group, next - 1);
            (is_idle, self.reached_at) = (false, Instant::now());
        }
        // A replay gets only as far as the group that reaches least.
        let is_overtaken = *known.advanced_at.lock() > Some(self.reached_at);
        if is_idle
            && led.until_ms > 0
            && (is_overtaken || self.reached_at.elapsed() >= self.pace.interval * REACH_INTERVALS)
        {
            self.archive.put_reach(next, led.until_ms).await?;
            self.reached_at = Instant::now();
        }
        Ok(())
    }

    /// Whether no other replica will archive the entries from `next` on that this one lacks.
    fn accepts_gap(&mut self, led: &Led, next: u64) -> bool {
        let since =
            self.lacking.filter(|(known, _)| *known == next).map_or_else(Instant::now, |(_, since)| since);
        self.lacking = Some((next, since));
        // Then every replica has had to purge them.
        let has_overflowed = led.raft.log().bytes_since(0) >= self.pace.hold_bytes;
        if led.leads() {
            return has_overflowed || since.elapsed() >= self.pace.gap_after;
        }
        // The followers began to help when this replica did, and have had a turn since.
        let has_left = led.raft.members().peer(led.raft.replica()).is_none();
        has_left && since.elapsed() >= self.pace.help_after - self.pace.interval
    }

    /// Answers the index behind the state.
    async fn put_state(&mut self, machine: &MetaMachine, led: &Led) -> Result<u64, ArchiveError> {
        let (position, state) = machine.as_of();
        let entry = Entry {
            term: position.term,
            leader: position.leader,
            time_ms: led.until_ms,
            kind: 0,
            payload: MetaState { text_key: Default::default(), ..MetaState::clone(&state) }
                .encode_to_vec()
                .into(),
        };
        let segment = Segment {
            kind: SegmentKind::State,
            group: led.group,
            first: position.index,
            before: (0, 0),
            missing_from: None,
            lag_ms: None,
            // It may have something that came since.
            until_ms: now_ms(),
            entries: vec![entry],
        };
        self.archive.put(&segment).await?;
        self.bytes_since_state = 0;
        Ok(position.index + 1)
    }
}

/// The last entry that a group's archive has, durably: the log may go up to it. `known` is one that was archived.
pub(super) async fn last_archived(
    archive: &GroupArchive,
    known: Option<u64>,
) -> Result<Option<u64>, TargetError> {
    let found = archive.list(0, known).await?;
    archive.settle().await?;
    let entries = found.iter().filter(|found| found.kind == SegmentKind::Entries);
    // Without entries, the archive ends at its first state. Starting at a later one would leave a gap.
    let first_state = found.iter().find(|found| found.kind == SegmentKind::State).map(|found| found.last);
    Ok(entries.map(|found| found.last).max().max(known).or(first_state))
}

/// The first cut in the log, up to `known`. A restarted replica remembers only its latest. `None` if the log cannot be read.
async fn first_cut(led: &Led, known: u64) -> Option<u64> {
    let raft = led.raft.clone();
    let scan = move || {
        let (log, mut next) = (raft.log(), 0);
        while next < known {
            let entries = log.read(next..known, SEGMENT_BYTES).ok()?;
            let Some(last) = entries.last() else { break };
            next = last.index + 1;
            let is_cut = |entry: &CommittedEntry| matches!(&entry.content, EntryContent::Command { command, .. } if command.first() == Some(&KIND_CUT));
            if let Some(cut) =
                entries.into_iter().filter_map(|entry| committed_entry(entry).ok()).find(is_cut)
            {
                return Some(cut.position.index);
            }
        }
        Some(known)
    };
    tokio::task::spawn_blocking(scan).await.ok()?
}

/// The next segment; `None` when the log changes under it: the next turn looks again. `follows`: something was archived before.
async fn read(led: &Led, next: u64, follows: bool) -> Option<Segment> {
    let (raft, applied, group) = (led.raft.clone(), led.applied, led.group);
    let read = tokio::task::spawn_blocking(move || {
        let log = raft.log();
        let entries = log.read(next..applied + 1, SEGMENT_BYTES);
        let entries = entries
            .inspect_err(|error| tracing::debug!(group, %error, "cannot read log entries for archiving"))
            .ok()?;
        let first = entries.first()?.index;
        Some((id_before(log, first)?, first, entries))
    });
    let (before, first, mut entries) = read.await.ok()??;
    // Each term has a lag of its own.
    let term = entries.first()?.term;
    entries.truncate(entries.partition_point(|entry| entry.term == term));
    let lag_ms = led.raft.clock_lag_ms(term);

    let is_all = first + entries.len() as u64 > applied;
    Some(Segment {
        kind: SegmentKind::Entries,
        group,
        first,
        before,
        missing_from: (follows && first > next).then_some(next),
        lag_ms,
        until_ms: if is_all { led.until_ms } else { 0 },
        entries: entries.into_iter().map(|entry| archived_form(group, entry)).collect(),
    })
}

pub(super) fn archived_form(group: u64, entry: evershard_storage::log::Entry) -> Entry {
    let evershard_storage::log::Entry { term, leader, time_ms, kind, payload, .. } = entry;
    let payload = if group == META_GROUP { text_key::without_key(payload) } else { payload };
    Entry { term, leader, time_ms, kind, payload }
}

/// Term and leader of the entry before this one; `None` when the log does not say so any more.
pub(super) fn id_before(log: &GroupLog, index: u64) -> Option<(u64, u64)> {
    let Some(before) = index.checked_sub(1) else { return Some((0, 0)) };
    let purged = log.state().last_purged.filter(|purged| purged.index == before);
    log.entry_id(before).or(purged).map(|id| (id.term, id.leader))
}
