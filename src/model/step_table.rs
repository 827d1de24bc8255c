//! Steps of jobs that sum their gradients: how far each job is on this shard. Replicated state.
//!
//! A step's sums come in parts, one a key range, so that no entry is too long. The first part fixes how many there are: whoever
//! goes on after a failover cuts the ranges alike, whatever set of contributors it sums, and no key is in two parts.
//!
//! A large sum is first stored as *prepared*, and applied once the meta group has decided the step (`meta::decisions`).
//!
//! The records of a *span* of steps are prepared and applied in the same way, as the step at which the span begins. Its last part
//! advances the job by all of its steps.
//!
//! Invariants:
//! - a prepared sum stays until its step is applied, it is discarded, or a later attempt replaces it;
//! - a part is applied once, and only after all parts before it;
//! - steps are applied in order, each at most once. One may be passed over: a shard that lost the end of its log to an unsafe
//!   recovery goes on with the step that the meta group is at;
//! - what is kept is bounded: of more than [`JOBS_KEPT`] jobs, those that made no step for longest are forgotten, unless in the
//!   middle of one. Which they are follows from the log alone.

use std::collections::BTreeMap;

use bytes::Bytes;
use evershard_proto::limits::{JOBS_MAX, STORED_JOBS_MAX};
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::prepared_entry::Action;
use evershard_proto::v1::{PreparedEntry, PreparedPart};

/// Jobs that are remembered: removed ones, too, for a while.
const JOBS_KEPT: usize = 4 * JOBS_MAX;
/// The same after [`StepTable::keep_more`].
const MORE_JOBS_KEPT: usize = 4 * STORED_JOBS_MAX;
/// No job has this number. An entry for it stores that the higher limit applies.
const KEEPS_MORE: u64 = 0;

/// How far a job is on this shard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct StepProgress {
    /// Steps applied whole.
    pub steps: u64,
    /// Parts of the next step that are applied.
    pub parts: u32,
    /// Of how many; 0 when none is.
    pub of: u32,
    /// The entry that changed this last.
    pub index: u64,
}

impl StepProgress {
    /// Whether the state has the whole of a step.
    #[must_use]
    pub fn has(&self, step: u64) -> bool {
        self.steps > step
    }

    /// The next part of a step and the number of its parts, if the step is partly applied.
    #[must_use]
    pub fn begun(&self, step: u64) -> Option<(u32, u32)> {
        (self.steps == step && self.of > 0).then_some((self.parts, self.of))
    }
}

/// What to do with a part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepAdmission {
    /// Apply it, then [`StepTable::record`].
    Next,
    /// It is applied already.
    Before,
    /// Parts before it are missing, or the step was cut otherwise.
    OutOfOrder,
}

/// One attempt to end a step. Later attempts compare greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StepAttempt {
    /// Issued by the meta group, and used at most once per step.
    pub ballot: u64,
    /// Steps done before it.
    pub step: u64,
}

/// A sum that is logged and not yet applied.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct PreparedSum {
    /// The attempt that it belongs to.
    pub attempt: StepAttempt,
    /// The number of parts in the whole sum.
    pub of: u32,
    /// The parts logged so far.
    pub parts: Vec<Bytes>,
}

/// By job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct StepTable {
    jobs: BTreeMap<u64, StepProgress>,
    prepared: BTreeMap<u64, PreparedSum>,
}

impl StepTable {
    /// How far a job is; nothing is known of a job that made no step here.
    #[must_use]
    pub fn progress(&self, job: u64) -> Option<StepProgress> {
        self.jobs.get(&job).copied()
    }

    /// Decides what a part is, without changing anything.
    #[must_use]
    pub fn admit(&self, job: u64, step: u64, part: u32, of: u32) -> StepAdmission {
        let Some(known) = self.jobs.get(&job) else {
            return if part == 0 { StepAdmission::Next } else { StepAdmission::OutOfOrder };
        };
        if known.has(step) {
            return StepAdmission::Before;
        }
        if step > known.steps {
            return if part == 0 { StepAdmission::Next } else { StepAdmission::OutOfOrder };
        }
        if known.of != 0 && known.of != of {
            return StepAdmission::OutOfOrder;
        }
        match part.cmp(&known.parts) {
            std::cmp::Ordering::Less => StepAdmission::Before,
            std::cmp::Ordering::Equal => StepAdmission::Next,
            std::cmp::Ordering::Greater => StepAdmission::OutOfOrder,
        }
    }

    /// Remembers a part that was admitted as the next one.
    pub fn record(&mut self, job: u64, step: u64, part: u32, of: u32, index: u64) {
        let is_whole = part + 1 >= of;
        let progress = if is_whole {
            StepProgress { steps: step + 1, parts: 0, of: 0, index }
        } else {
            StepProgress { steps: step, parts: part + 1, of, index }
        };
        self.jobs.insert(job, progress);
        if self.prepared.get(&job).is_some_and(|sum| progress.has(sum.attempt.step)) {
            self.prepared.remove(&job);
        }
        let kept = if self.jobs.contains_key(&KEEPS_MORE) { MORE_JOBS_KEPT } else { JOBS_KEPT };
        if self.jobs.len() > kept
            && let Some(oldest) = self.oldest()
        {
            self.jobs.remove(&oldest);
        }
    }

    /// Follows the record of the last part of a span that began at `step`.
    pub fn end_span(&mut self, job: u64, step: u64, steps: u64) {
        if let Some(known) = self.jobs.get_mut(&job) {
            known.steps = step.saturating_add(steps).max(known.steps);
        }
    }

    /// Raises the number of jobs that are remembered. Replicas must agree on it, so only a log entry may cause this.
    pub fn keep_more(&mut self) {
        // A job in the middle of a step is never forgotten.
        self.jobs.insert(KEEPS_MORE, StepProgress { of: 1, ..StepProgress::default() });
    }

    /// That entry. It needs cluster version 10.
    #[must_use]
    pub fn keep_more_entry() -> ShardCommand {
        ShardCommand::Prepared(PreparedEntry {
            action: Some(Action::KeepMoreJobs(true)),
            ..Default::default()
        })
    }

    /// Whether the lower limit applies, and is near enough to be raised.
    #[must_use]
    pub fn should_keep_more(&self) -> bool {
        self.jobs.len() > JOBS_MAX && !self.jobs.contains_key(&KEEPS_MORE)
    }

    /// Stores the next part of an attempt's sum. Returns false if the part is out of order or a later attempt is stored.
    pub fn prepare(&mut self, job: u64, attempt: StepAttempt, part: PreparedPart) -> bool {
        let PreparedPart { part, of, body } = part;
        if self.progress(job).is_some_and(|known| known.has(attempt.step)) {
            return true;
        }
        if part == 0 && of > 0 && self.prepared.get(&job).is_none_or(|sum| sum.attempt < attempt) {
            self.prepared.insert(job, PreparedSum { attempt, of, parts: Vec::new() });
        }
        let Some(sum) = self.prepared.get_mut(&job) else { return false };
        if (sum.attempt, sum.of) != (attempt, of) || part >= of || part as usize > sum.parts.len() {
            return false;
        }
        if part as usize == sum.parts.len() {
            sum.parts.push(body);
        }
        true
    }

    /// The parts of an attempt's sum, if all of them are stored.
    #[must_use]
    pub fn prepared_parts(&self, job: u64, attempt: StepAttempt) -> Option<&[Bytes]> {
        let sum = self.prepared.get(&job)?;
        (sum.attempt == attempt && sum.parts.len() == sum.of as usize).then_some(&sum.parts[..])
    }

    /// Drops an attempt's sum.
    pub fn discard(&mut self, job: u64, attempt: StepAttempt) {
        self.prepared.retain(|of_job, sum| (*of_job, sum.attempt) != (job, attempt));
    }

    /// The prepared sums, by job.
    #[must_use]
    pub fn prepared(&self) -> &BTreeMap<u64, PreparedSum> {
        &self.prepared
    }

    /// The same progress with these prepared sums.
    #[must_use]
    pub fn with_prepared(self, prepared: BTreeMap<u64, PreparedSum>) -> Self {
        StepTable { prepared, ..self }
    }

    fn oldest(&self) -> Option<u64> {
        let between_steps = self.jobs.iter().filter(|(_, known)| known.of == 0);
        between_steps.min_by_key(|(_, known)| known.index).map(|(job, _)| *job)
    }

    /// Everything, ascending by job.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (u64, StepProgress)> + '_ {
        self.jobs.iter().map(|(job, progress)| (*job, *progress))
    }

    /// As [`StepTable::iter`] gave it.
    #[must_use]
    pub fn restore(jobs: BTreeMap<u64, StepProgress>) -> Self {
        StepTable { jobs, prepared: BTreeMap::new() }
    }

    /// True when no job made a step here.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_applied_once_and_in_order_whoever_sends_them() {
        let mut table = StepTable::default();
        assert_eq!(table.admit(1, 5, 1, 2), StepAdmission::OutOfOrder, "a job begins with a first part");
        for (step, of) in [(5, 3), (6, 1), (7, 2)] {
            for part in 0..of {
                assert_eq!(table.admit(1, step, part, of), StepAdmission::Next);
                table.record(1, step, part, of, 10 + step);
                assert_eq!(table.admit(1, step, part, of), StepAdmission::Before, "a repetition");
                if part + 1 < of {
                    assert_eq!(table.admit(1, step, part + 1, of + 1), StepAdmission::OutOfOrder);
                    assert_eq!(table.admit(1, step, part + 2, of), StepAdmission::OutOfOrder);
                    assert_eq!(table.admit(1, step + 1, 1, 2), StepAdmission::OutOfOrder);
                }
            }
        }
        assert_eq!(table.admit(1, 5, 0, 9), StepAdmission::Before, "however it is cut");
        assert_eq!(table.admit(1, 9, 1, 2), StepAdmission::OutOfOrder);
        assert_eq!(table.admit(1, 9, 0, 1), StepAdmission::Next, "this shard's step 8 was lost");
        table.record(1, 9, 0, 1, 20);
        assert_eq!(table.admit(1, 8, 0, 1), StepAdmission::Before, "and comes no more");
        assert_eq!(table.admit(2, 9, 0, 1), StepAdmission::Next, "another job");
    }

    #[test]
    fn the_raised_limit_is_stored_and_outlasts_the_oldest_job() {
        let mut table = StepTable::default();
        table.keep_more();
        let mut table = StepTable::restore(table.iter().collect());
        for job in 1..=MORE_JOBS_KEPT as u64 {
            table.record(job, 0, 0, 1, job);
        }
        assert!(table.progress(1).is_none() && table.progress(2).is_some() && !table.should_keep_more());
    }

    #[test]
    fn jobs_without_steps_are_forgotten_first() {
        let mut table = StepTable::default();
        for index in 0..3 * JOBS_KEPT as u64 {
            table.record(7, index, 0, 1, 2 * index);
            table.record(1000 + index, 0, 0, 1, 2 * index + 1);
            assert!(table.iter().len() <= JOBS_KEPT);
        }
        assert_eq!(table.progress(7).map(|known| known.steps), Some(3 * JOBS_KEPT as u64));
        assert_eq!(table.progress(1000), None);
    }
}
