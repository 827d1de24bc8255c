//! What came of the jobs' schedules lately, for people who look at a job. In the memory of the node that makes the checkpoints: whoever
//! leads the meta group next finds the last one at the target, and knows of no failure.
//!
//! Not here: making them. Nothing is decided by what is here.

use std::collections::HashMap;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use evershard_checkpoint::manifest::Content;
use evershard_proto::v1::ScheduledCheckpoints;
use parking_lot::Mutex;

/// By the job's number.
#[derive(Debug, Default)]
pub(crate) struct Outcomes(Mutex<HashMap<u64, Outcome>>);

#[derive(Debug, Default)]
struct Outcome {
    /// What there was at another target is not told of this one.
    url: String,
    made: Option<Made>,
    failed: Option<(Instant, String)>,
}

#[derive(Debug)]
struct Made {
    name: String,
    step: u64,
    created_ms: u64,
}

impl Outcomes {
    /// A checkpoint of the job is there, and is the newest.
    pub(super) fn made(&self, job: u64, url: &str, content: &Content, step: u64) {
        let made = Made { name: content.name.to_string(), step, created_ms: content.created_ms };
        self.change(job, url, |outcome| outcome.made = Some(made));
    }

    /// There is none, and why.
    pub(super) fn failed(&self, job: u64, url: &str, why: String) {
        self.change(job, url, |outcome| outcome.failed = Some((Instant::now(), why)));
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

    /// What is known of a job's checkpoints at a target.
    pub(crate) fn describe(&self, job: u64, url: &str) -> Option<ScheduledCheckpoints> {
        let millis = |age: Duration| u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        let outcomes = self.0.lock();
        let outcome = outcomes.get(&job).filter(|outcome| outcome.url == url)?;
        let mut told = ScheduledCheckpoints::default();
        if let Some(made) = &outcome.made {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            told.name.clone_from(&made.name);
            told.step = made.step;
            told.age_ms = millis(now).saturating_sub(made.created_ms);
        }
        if let Some((at, why)) = &outcome.failed {
            told.failure.clone_from(why);
            told.failure_age_ms = millis(at.elapsed());
        }
        Some(told)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_told_of_its_job_and_target_alone() {
        let outcomes = Outcomes::default();
        outcomes.failed(1, "file:///a", "full".into());
        let told = outcomes.describe(1, "file:///a").expect("known");
        assert_eq!((told.failure.as_str(), told.name.as_str()), ("full", ""));
        assert_eq!((outcomes.describe(1, "file:///b"), outcomes.describe(2, "file:///a")), (None, None));
        outcomes.failed(1, "file:///b", "gone".into());
        assert_eq!(outcomes.describe(1, "file:///a"), None);
        outcomes.clear();
        assert_eq!(outcomes.describe(1, "file:///b"), None);
    }
}
