//! Where a shard's replay stops.

use std::collections::BTreeMap;

use evershard_checkpoint::when::when;
use evershard_model::StepProgress;
use evershard_proto::push_body::KIND_PUSH;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1;
use evershard_proto::v1::prepared_entry::Action;
use evershard_raft::state_machine::{CommittedEntry, EntryContent};

/// Where a shard's replay stops: behind everything that it must have, and before what it must not.
///
/// Steps come first: a shard's leader and the meta group's may tell the time differently, and a step that is over has to be in every shard.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stop {
    /// Of jobs that sum their steps, by number: so many steps are in it.
    pub steps: BTreeMap<u64, u64>,
    /// Entries that were proposed by then come, too, until there is one of a later step; 0: none that the steps do not need.
    pub time_ms: u64,
    /// Just up to this entry, whatever else is said; 0: not said.
    pub index: u64,
    /// Of a shard that was split: the replay ends with this entry at the latest. Otherwise 0.
    pub frozen_at: u64,
    /// Of a half: the entry that gave it its parent's state, which is always applied. Otherwise 0.
    pub began_at: u64,
    /// The checkpoint was complete by this time, so it is not of a later one. 0: unknown.
    pub made_by_ms: u64,
}

impl From<&v1::ReplayStop> for Stop {
    fn from(stop: &v1::ReplayStop) -> Self {
        let steps = stop.steps.iter().map(|job| (job.job, job.steps)).collect();
        let v1::ReplayStop { time_ms, index, frozen_at, began_at, .. } = *stop;
        Stop { steps, time_ms, index, frozen_at, began_at, made_by_ms: 0 }
    }
}

impl Stop {
    /// A job's step that is still to come: job and how many steps are wanted.
    pub(super) fn lacks(&self, progress: impl Fn(u64) -> Option<StepProgress>) -> Option<(u64, u64)> {
        let has =
            |job: u64, steps: u64| steps == 0 || progress(job).is_some_and(|known| known.has(steps - 1));
        self.steps.iter().map(|(job, steps)| (*job, *steps)).find(|(job, steps)| !has(*job, *steps))
    }

    /// A job that has more steps than are wanted.
    pub(super) fn is_past(&self, progress: impl Fn(u64) -> Option<StepProgress>) -> Option<(u64, u64)> {
        let is_past = |job: &u64, steps: &u64| {
            progress(*job)
                .is_some_and(|known| known.steps > *steps || (known.steps == *steps && known.of > 0))
        };
        self.steps.iter().find(|(job, steps)| is_past(job, steps)).map(|(job, steps)| (*job, *steps))
    }

    /// Whether an entry still comes, once no step is lacking. `lag_ms` is how far its leader's time was behind the wall clock.
    pub(super) fn takes(&self, entry: &CommittedEntry, lag_ms: u64) -> bool {
        let EntryContent::Command { time_ms, command } = &entry.content else { return self.time_ms > 0 };
        if time_ms.saturating_add(lag_ms) > self.time_ms {
            return false;
        }
        if command.first() == Some(&KIND_PUSH) {
            return true;
        }
        match ShardCommand::decode(command) {
            Ok(
                ShardCommand::Step { job, step, .. }
                | ShardCommand::Prepared(v1::PreparedEntry {
                    job,
                    step,
                    action: Some(Action::Commit(_) | Action::EndSpan(_)),
                    ..
                }),
            ) => self.steps.get(&job).is_none_or(|steps| step < *steps),
            // What cannot be read, apply answers for.
            _ => true,
        }
    }

    /// In words, for errors.
    pub(super) fn in_words(&self) -> String {
        if self.index > 0 {
            format!("entry {}", self.index)
        } else if self.time_ms > 0 {
            format!("the time {} UTC", when(self.time_ms))
        } else {
            "the step".to_owned()
        }
    }
}
