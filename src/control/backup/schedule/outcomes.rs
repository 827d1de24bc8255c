//! What came of the jobs' schedules lately, for people who look at a job. In the memory of the node that makes the checkpoints: whoever
//! leads the meta group next finds the last one at the target, and knows of no failure.
//!
//! Not here: making them. Nothing is decided by what is here.

use std::collections::HashMap;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::prune::FilesLeft;
use evershard_checkpoint::target::Target;
use evershard_proto::v1::backup_problem::Kind;
use evershard_proto::v1::{ScheduleProgress, ScheduledCheckpoints};
use parking_lot::Mutex;

use crate::backup::target::stalled;

/// Another writer postpones the deletion of files. That is a problem only if no prune finishes for this long.
const POSTPONED_FOR_MAX: Duration = Duration::from_mins(30);

/// By the job's number.
#[derive(Debug, Default)]
pub(crate) struct Outcomes(Mutex<HashMap<u64, Outcome>>);

#[derive(Debug, Default)]
struct Outcome {
    /// What there was at another target is not told of this one.
    url: String,
    made: Option<Made>,
    failed: Option<(Instant, String)>,
    /// No checkpoint has succeeded since `failed`.
    is_failing: bool,
    /// From when on it is reported that no prune has succeeded, and why.
    unpruned: Option<(Instant, String)>,
    running: Option<Running>,
}

#[derive(Debug)]
struct Made {
    name: String,
    step: u64,
    created_ms: u64,
}

/// A checkpoint or a prune in progress.
#[derive(Debug)]
struct Running {
    kind: Kind,
    target: Option<Target>,
    progressed_at: Instant,
}

impl Outcomes {
    /// A checkpoint of the job is there, and is the newest.
    pub(super) fn made(&self, job: u64, url: &str, content: &Content, step: u64) {
        let made = Made { name: content.name.to_string(), step, created_ms: content.created_ms };
        self.change(job, url, |outcome| (outcome.made, outcome.is_failing) = (Some(made), false));
    }

    /// There is none, and why.
    pub(super) fn failed(&self, job: u64, url: &str, why: String) {
        self.change(job, url, |outcome| {
            (outcome.failed, outcome.is_failing) = (Some((Instant::now(), why)), true)
        });
    }

    /// Records why a prune has left files, or its error.
    pub(super) fn pruned(&self, job: u64, url: &str, pruned: Result<Option<FilesLeft>, String>) {
        let now = Instant::now();
        self.change(job, url, |outcome| {
            let reported_from = outcome.unpruned.as_ref().map_or(now + POSTPONED_FOR_MAX, |(from, _)| *from);
            outcome.unpruned = match pruned {
                Ok(None) => None,
                Ok(Some(left @ FilesLeft::Broken)) => Some((now, left.to_string())),
                Ok(Some(left)) => Some((reported_from, left.to_string())),
                Err(why) => Some((now, why)),
            };
        });
    }

    /// A checkpoint or a prune has begun, or has made progress.
    pub(super) fn progressed(&self, job: u64, url: &str, kind: Kind, target: Option<&Target>) {
        let running = Running { kind, target: target.cloned(), progressed_at: Instant::now() };
        self.change(job, url, |outcome| outcome.running = Some(running));
    }

    /// The target can be read, and has no checkpoint of the job yet.
    pub(super) fn recovered(&self, job: u64) {
        self.0.lock().entry(job).and_modify(|outcome| outcome.is_failing = false);
    }

    /// Nothing is in progress any more.
    pub(super) fn rests(&self, job: u64) {
        self.0.lock().entry(job).and_modify(|outcome| outcome.running = None);
    }

    fn change(&self, job: u64, url: &str, change: impl FnOnce(&mut Outcome)) {
        let mut outcomes = self.0.lock();
        let outcome = outcomes.entry(job).or_default();
        if outcome.url != url {
            *outcome = Outcome { url: url.to_owned(), ..Outcome::default() };
        }
        change(outcome);
    }

    /// Another node leads.
    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    /// What has failed since its last success, or is stalled, with the cause.
    pub(super) fn problems(&self, job: u64, url: &str, now: Instant) -> Vec<(Kind, String)> {
        let outcomes = self.0.lock();
        let Some(outcome) = outcomes.get(&job).filter(|outcome| outcome.url == url) else {
            return Vec::new();
        };
        let stall = |kind| {
            let running = outcome.running.as_ref().filter(|running| running.kind == kind)?;
            stalled(running.target.as_ref(), running.progressed_at, now)
        };
        let failures = [
            (Kind::Schedule, outcome.failed.as_ref().filter(|_| outcome.is_failing)),
            (Kind::Prune, outcome.unpruned.as_ref().filter(|(from, _)| *from <= now)),
        ];
        let problem = |(kind, failure): (Kind, Option<&(Instant, String)>)| {
            Some((kind, failure.map(|(_, why)| why.clone()).or_else(|| stall(kind))?))
        };
        failures.into_iter().filter_map(problem).collect()
    }

    /// What is known of a job's checkpoints at a target. Of a schedule that rests, this node may know only what is `recorded`.
    pub(crate) fn describe(
        &self,
        job: u64,
        url: &str,
        recorded: Option<&ScheduleProgress>,
    ) -> Option<ScheduledCheckpoints> {
        let millis = |age: Duration| u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        let (outcomes, none) = (self.0.lock(), Outcome::default());
        let outcome = outcomes.get(&job).filter(|outcome| outcome.url == url).unwrap_or(&none);
        let recorded = recorded.filter(|it| !it.name.is_empty());
        let recorded =
            recorded.map(|it| Made { name: it.name.clone(), step: it.step, created_ms: it.created_ms });
        let (made, mut told) = (outcome.made.as_ref().or(recorded.as_ref()), ScheduledCheckpoints::default());
        if let Some(made) = made {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            told.name.clone_from(&made.name);
            told.step = made.step;
            told.age_ms = millis(now).saturating_sub(made.created_ms);
        }
        if let Some((at, why)) = &outcome.failed {
            told.failure.clone_from(why);
            told.failure_age_ms = millis(at.elapsed());
        }
        (made.is_some() || outcome.failed.is_some()).then_some(told)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::target::STALLED_AFTER;

    #[test]
    fn a_failure_is_told_of_its_job_and_target_alone() {
        let outcomes = Outcomes::default();
        outcomes.failed(1, "file:///a", "full".into());
        let told = outcomes.describe(1, "file:///a", None).expect("known");
        assert_eq!((told.failure.as_str(), told.name.as_str()), ("full", ""));
        assert_eq!(
            (outcomes.describe(1, "file:///b", None), outcomes.describe(2, "file:///a", None)),
            (None, None)
        );
        outcomes.failed(1, "file:///b", "gone".into());
        assert_eq!(outcomes.describe(1, "file:///a", None), None);
        outcomes.clear();
        assert_eq!(outcomes.describe(1, "file:///b", None), None);
    }

    #[test]
    fn stalls_and_postponed_prunes_are_reported_once_they_last() {
        let (outcomes, url) = (Outcomes::default(), "file:///a");
        let kinds_after = |waited| {
            Vec::from_iter(
                outcomes.problems(1, url, Instant::now() + waited).into_iter().map(|(kind, _)| kind),
            )
        };
        outcomes.progressed(1, url, Kind::Schedule, None);
        assert_eq!((kinds_after(Duration::ZERO), kinds_after(STALLED_AFTER)), (vec![], vec![Kind::Schedule]));
        outcomes.rests(1);
        outcomes.pruned(1, url, Ok(Some(FilesLeft::Writing { mark: String::new() })));
        assert_eq!((kinds_after(STALLED_AFTER), kinds_after(POSTPONED_FOR_MAX)), (vec![], vec![Kind::Prune]));
        outcomes.pruned(1, url, Err("denied".into()));
        assert_eq!(kinds_after(Duration::ZERO), [Kind::Prune]);
        outcomes.pruned(1, url, Ok(None));
        assert_eq!(kinds_after(POSTPONED_FOR_MAX), []);
    }
}
