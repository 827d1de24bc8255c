//! The meta group's state as of a point: from a state in its archive, through the entries behind it.
//!
//! Not here: the shards (`part_replayer`).

use std::time::{Duration, Instant};

use evershard_checkpoint::archive::{GroupArchive, SegmentKind};
use evershard_checkpoint::when::when;
use evershard_meta::MetaReplay;
use evershard_proto::v1::{MetaJob, MetaState};
use evershard_raft::LogPosition;
use evershard_raft::state_machine::EntryContent;
use evershard_shard::checkpoint::replay::{ReplayError, entry_at};
use prost::Message;

use crate::backup::lineage::{has_ended, is_current};

/// Between two looks at an archive that has not come far enough yet.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// A point in the meta group's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Point {
    /// Right after so many steps of a job were over, while this group or its halves served: a restore takes jobs back, and the same steps come again.
    Steps { job: u64, steps: u64, group: u64 },
    /// The last entry that was proposed by then.
    Time(u64),
    /// When a restore was committed that put others into the place of this group.
    Replaced { group: u64 },
    /// The end of what is archived.
    Last,
}

/// A job by its number.
pub(super) fn job_of(state: &MetaState, number: u64) -> Option<&MetaJob> {
    state.jobs.numbered(number)
}

/// Whether a restore is committed that puts another group into the place of this one, which takes nothing any more.
fn is_ending(state: &MetaState, group: u64) -> bool {
    is_current(state, group) && state.restore.as_ref().is_some_and(|restore| restore.committed)
}

impl Point {
    /// Whether a state that was taken at `until_ms` is of this point or an earlier one.
    fn is_not_behind(self, state: &MetaState, until_ms: u64) -> bool {
        match self {
            Point::Time(time_ms) => until_ms <= time_ms,
            Point::Replaced { group } => !has_ended(state, group) && !is_ending(state, group),
            Point::Last => true,
            Point::Steps { group, .. } if has_ended(state, group) => false,
            // Still to come.
            Point::Steps { group, .. } if !is_current(state, group) => true,
            // A number is given once, in order: a job that is not there is still to come, or is no more.
            Point::Steps { job, steps, .. } => match job_of(state, job) {
                // A state with that many steps may be from long after the last of them.
                Some(known) => known.step < steps,
                None => state.next_job < job,
            },
        }
    }

    fn is_reached(self, state: &MetaState) -> bool {
        match self {
            Point::Steps { job, steps, group } => {
                is_current(state, group) && job_of(state, job).is_some_and(|known| known.step >= steps)
            }
            Point::Replaced { group } => is_ending(state, group),
            Point::Time(_) | Point::Last => false,
        }
    }

    /// Nothing that comes can be of this point: a restore has ended its group.
    fn is_over(self, state: &MetaState) -> bool {
        matches!(self, Point::Steps { group, .. } if has_ended(state, group))
    }

    /// Whether the state that was found for this point is of the time after a restore that ended the group: the point is of another run.
    pub(super) fn is_behind(self, state: &MetaState, group: u64) -> bool {
        // A step that was over before the seals is counted until the flip.
        has_ended(state, group) || (matches!(self, Point::Time(_)) && is_ending(state, group))
    }

    pub(super) fn in_words(self) -> String {
        match self {
            Point::Time(time_ms) => format!("the time {} UTC", when(time_ms)),
            Point::Steps { job, steps, .. } => format!("step {steps} of job number {job}"),
            Point::Replaced { group } => format!("the restore that replaced group {group}"),
            Point::Last => "its end".to_owned(),
        }
    }
}

/// A state, and when the entry was proposed that it is as of, by the wall clock; 0 when it was archived as a state.
pub(super) type Found = (MetaState, u64);

/// Finds the state as of a point; waits until `deadline` for what is not archived yet. Of steps that a group did not live to see it is one in
/// which the group is gone ([`Point::is_behind`]).
///
/// # Errors
/// [`ReplayError`]: the archive begins later, ends earlier, or lacks something in between.
pub(super) async fn state_at(
    archive: &GroupArchive,
    point: Point,
    deadline: Instant,
) -> Result<Found, ReplayError> {
    loop {
        match find(archive, point).await {
            Err(ReplayError::Ends { .. }) if Instant::now() < deadline => {
                tokio::time::sleep(LOOK_EVERY).await
            }
            found => return found,
        }
    }
}

async fn find(archive: &GroupArchive, point: Point) -> Result<Found, ReplayError> {
    let group = archive.group();
    let (position, state) = begin(archive, point).await?;
    let mut replay = MetaReplay::new(position, state);
    let mut entries = archive.entries(position.index, position.term);
    if matches!(point, Point::Time(_)) {
        entries.recall_lag_ms().await;
    }
    let mut at_ms = 0;
    let is_found = |state: &MetaState| point.is_reached(state) || point.is_over(state);
    loop {
        if is_found(replay.state()) {
            return Ok((replay.state().clone(), at_ms));
        }
        let Some(batch) = entries.next().await? else { break };
        for (index, entry) in (batch.first..).zip(batch.entries) {
            let entry = entry_at(group, index, entry)?;
            if let EntryContent::Command { time_ms, .. } = &entry.content {
                let proposed_ms = time_ms.saturating_add(batch.lag_ms);
                if let Point::Time(until) = point
                    && proposed_ms > until
                {
                    entries.expect_proposed_by(index - 1, until)?;
                    return Ok((replay.state().clone(), at_ms));
                }
                at_ms = proposed_ms;
            }
            replay.apply(&entry).map_err(|halt| ReplayError::Halt { group, halt })?;
            if is_found(replay.state()) {
                return Ok((replay.state().clone(), at_ms));
            }
        }
    }
    match point {
        // All that was answered by then is there.
        Point::Time(until) if entries.until_ms().await? >= until => {
            entries.expect_proposed_by(entries.position(), until)?;
            Ok((replay.state().clone(), at_ms))
        }
        Point::Last => Ok((replay.state().clone(), at_ms)),
        _ => Err(ReplayError::Ends { group, index: entries.position() - 1, wanted: point.in_words() }),
    }
}

/// The last state in the archive that is not behind the point.
async fn begin(archive: &GroupArchive, point: Point) -> Result<(LogPosition, MetaState), ReplayError> {
    let found = archive.list(0, None).await?;
    for found in found.iter().rev().filter(|found| found.kind == SegmentKind::State) {
        let segment = archive.read(found).await?;
        let Some(entry) = segment.entries.first() else { continue };
        // Indexing the partitions of a large stream takes long enough to miss keepalives.
        let payload = entry.payload.clone();
        let decode = move || MetaState::decode(payload).map_err(|error| error.to_string());
        let decoded = tokio::task::spawn_blocking(decode).await;
        let state = decoded.unwrap_or_else(|error| Err(error.to_string())).map_err(|error| {
            let halt = evershard_raft::Halt {
                index: segment.first,
                reason: format!("cannot decode archived cluster metadata: {error}"),
            };
            ReplayError::Halt { group: archive.group(), halt }
        })?;
        if point.is_not_behind(&state, segment.until_ms) {
            let position = LogPosition { term: entry.term, leader: entry.leader, index: segment.first };
            return Ok((position, state));
        }
    }
    Err(ReplayError::Begins { wanted: point.in_words() })
}

/// Where the archive begins: the index and the time of its first state.
pub(super) async fn beginning(archive: &GroupArchive) -> Result<Option<(u64, u64)>, ReplayError> {
    let found = archive.list(0, None).await?;
    match found.iter().find(|found| found.kind == SegmentKind::State) {
        Some(first) => Ok(Some((first.last, archive.read(first).await?.until_ms))),
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::{FinishedSplit, GroupPlacement, MetaRestore};

    use super::*;

    /// While this group served, and the job was at this step.
    fn state(group: u64, step: u64) -> MetaState {
        MetaState {
            groups: vec![GroupPlacement { group, shard: 0, ..Default::default() }].into(),
            next_group: group + 1,
            jobs: vec![MetaJob { number: 1, step, ..Default::default() }].into(),
            next_job: 1,
            ..Default::default()
        }
    }

    #[test]
    fn of_a_step_that_came_twice_the_groups_own_is_meant() {
        let (old, new) =
            (Point::Steps { job: 1, steps: 47, group: 5 }, Point::Steps { job: 1, steps: 47, group: 8 });
        let not_behind = |point: Point, state: MetaState| point.is_not_behind(&state, 0);
        // Before the restore, which put group 8 into the place of group 5.
        assert!(old.is_reached(&state(5, 47)) && !not_behind(old, state(5, 48)));
        assert!(!new.is_reached(&state(5, 47)) && not_behind(new, state(5, 60)));
        // After it.
        assert!(!old.is_reached(&state(8, 47)) && !not_behind(old, state(8, 20)));
        assert!(
            !new.is_reached(&state(8, 46)) && not_behind(new, state(8, 20)) && new.is_reached(&state(8, 47))
        );
    }

    #[test]
    fn a_split_does_not_end_a_run() {
        let finished_splits = vec![FinishedSplit { group: 5, low: 8, ..Default::default() }];
        let split = |step| MetaState { finished_splits: finished_splits.clone().into(), ..state(8, step) };
        let step = Point::Steps { job: 1, steps: 47, group: 5 };
        assert!(step.is_not_behind(&split(46), 0) && !step.is_over(&split(46)));
        assert!(step.is_reached(&split(47)) && !Point::Time(9).is_behind(&split(47), 5));
        let restore = Some(MetaRestore { committed: true, ..Default::default() });
        assert!(Point::Replaced { group: 5 }.is_reached(&MetaState { restore, ..split(47) }));
    }

    #[test]
    fn people_are_told_times_as_they_read_them() {
        assert_eq!(Point::Time(1_796_169_600_250).in_words(), "the time 2026-12-02 00:00:00 UTC");
    }

    #[test]
    fn a_restore_ends_a_run() {
        let (step, time, end) =
            (Point::Steps { job: 1, steps: 47, group: 5 }, Point::Time(9), Point::Replaced { group: 5 });
        let restore = |committed| Some(MetaRestore { committed, ..Default::default() });
        let (before, after) = (state(5, 40), state(8, 20));
        let begun = MetaState { restore: restore(false), ..state(5, 41) };
        let ending = MetaState { restore: restore(true), ..state(5, 42) };
        for (state, is_over, is_ending) in
            [(&before, false, false), (&begun, false, false), (&ending, false, true), (&after, true, false)]
        {
            assert_eq!((step.is_over(state), step.is_behind(state, 5)), (is_over, is_over));
            assert_eq!(time.is_behind(state, 5), is_over || is_ending);
            assert_eq!(end.is_reached(state), is_ending);
            assert_eq!(end.is_not_behind(state, 0), !is_over && !is_ending);
        }
        assert!(!time.is_behind(&after, 8) && !time.is_behind(&before, 8), "the run that came after it");
    }
}
