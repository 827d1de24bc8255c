//! Which run of a cluster a point is in. A restore ends one: the cluster goes on from the checkpoint with other groups, and another way. A
//! checkpoint is replayed within the run that it is of. A split does not end a run.
//!
//! Invariants:
//! - rows and clocks of a replayed checkpoint are of one run: a point that is not in the checkpoint's is refused, and the restore is named;
//! - nor is it guessed which step is meant that a job made before the restore, and again since.
//!
//! Not here: finding a point in the meta group's log (`point`).

use std::time::Instant;

use evershard_checkpoint::when::when;
use evershard_meta::namespaces::view;
use evershard_node::error::RequestError;
use evershard_proto::v1::{ErrorKind, MetaState};
use evershard_shard::checkpoint::replay::ReplayError;

use super::Replay;
use super::point::{Point, job_of, state_at};
use super::wanted::Wanted;
use crate::backup::lineage::{has_ended, is_current, log_of};
use crate::backup::part_replayer::replay_error;

/// How a run ended: the meta group's state when the restore was committed, and when that was.
struct End {
    state: MetaState,
    time_ms: u64,
}

impl End {
    fn in_words(&self) -> String {
        let begun = self.state.restore.as_ref().and_then(|restore| restore.begun.as_ref());
        let name = begun.map_or("", |begun| &begun.name);
        format!("the restore of checkpoint {name:?} at {} UTC", when(self.time_ms))
    }

    /// The step that the restore took a job back to.
    fn back_to(&self, job: u64) -> Option<u64> {
        let restore = self.state.restore.as_ref()?;
        let mut jobs = restore.job_numbers.iter().zip(&restore.begun.as_ref()?.jobs);
        jobs.find(|(number, _)| **number == job).map(|(_, restored)| restored.step)
    }
}

impl Replay {
    /// One of the checkpoint's groups: a restore ends all of them at once.
    fn group(&self) -> u64 {
        self.content.shards.first().map_or(0, |shard| shard.group)
    }

    pub(super) fn after_step(&self, job: u64, steps: u64) -> Point {
        Point::Steps { job, steps, group: self.group() }
    }

    async fn end(&self) -> Result<End, RequestError> {
        let point = Point::Replaced { group: self.group() };
        let (state, time_ms) = state_at(&self.meta, point, self.deadline).await.map_err(replay_error)?;
        Ok(End { state, time_ms })
    }

    /// The meta group's state as of a point in the checkpoint's run.
    ///
    /// # Errors
    /// INVALID when the point is not in it, or not in the archive.
    pub(super) async fn state_at(&self, point: Point) -> Result<MetaState, RequestError> {
        let (state, _) = state_at(&self.meta, point, self.deadline).await.map_err(replay_error)?;
        let group = self.group();
        if point.is_behind(&state, group) {
            let (name, end, wanted) = (&self.content.name, self.end().await?.in_words(), point.in_words());
            let what = format!(
                "{end} ended the run of checkpoint {name} before {wanted}: replay a checkpoint made after \
                 the restore, or use --to-time with a time before it"
            );
            return Err(RequestError::new(ErrorKind::Invalid, what));
        }
        // The checkpoint's run had not begun.
        if matches!(point, Point::Time(_)) && !is_current(&state, group) {
            return Err(replay_error(ReplayError::Past { wanted: point.in_words() }));
        }
        Ok(view(&state, &self.scope))
    }

    /// The same as of a time at which a shard's entry was proposed; as of the run's end if that came first: clocks differ a little.
    pub(super) async fn state_by(&self, time_ms: u64) -> Result<MetaState, RequestError> {
        let point = Point::Time(time_ms);
        let (state, _) = state_at(&self.meta, point, self.deadline).await.map_err(replay_error)?;
        let state = if point.is_behind(&state, self.group()) { self.end().await?.state } else { state };
        Ok(view(&state, &self.scope))
    }

    /// The last state of the checkpoint's run, if it can be found. `now` is the state of the cluster that is asked.
    pub(super) async fn last_of_run(&self, now: &MetaState) -> Option<MetaState> {
        if log_of(now) == self.content.log_name() && is_current(now, self.group()) {
            return Some(now.clone());
        }
        let (last, _) = state_at(&self.meta, Point::Last, Instant::now()).await.ok()?;
        if is_current(&last, self.group()) { Some(last) } else { self.end().await.ok().map(|end| end.state) }
    }

    /// Refuses a step that a job has made since a restore ended the checkpoint's run. `now` is the state of the cluster that is asked.
    pub(super) async fn expect_one_such_step(&self, now: &MetaState) -> Result<(), RequestError> {
        let Wanted::Step { job, steps } = &self.wanted else { return Ok(()) };
        let number = self.number_of(job, now)?;
        let latest = if log_of(now) == self.content.log_name() {
            now.clone()
        } else {
            // Whoever looks for the step says what is wrong with the archive.
            let Ok((latest, _)) = state_at(&self.meta, Point::Last, Instant::now()).await else {
                return Ok(());
            };
            latest
        };
        let is_made = job_of(&latest, number).is_some_and(|known| known.step >= *steps);
        if !is_made || !has_ended(&latest, self.group()) {
            return Ok(());
        }
        let end = self.end().await?;
        if end.back_to(number).is_none_or(|step| step >= *steps) {
            return Ok(());
        }
        let (name, end) = (&self.content.name, end.in_words());
        let what = format!(
            "job {job:?} ran step {steps} after {end}, but checkpoint {name} belongs to the earlier run: \
             use a checkpoint made after the restore, or --to-time for the earlier run"
        );
        Err(RequestError::new(ErrorKind::Invalid, what))
    }
}
