//! A run's position in its cursors, and the figures that follow from its history.

use std::fmt;
use std::ops::RangeInclusive;

use crate::limits::TABLE_NAME_BYTES_MAX;
use crate::v1::run_problem::Kind;
use crate::v1::{Delay, JobHistory, RunPosition};

/// This many failed starts in a row without a step are a crash loop.
const CRASH_LOOP_STARTS: u32 = 3;
/// A run that nobody restarts stops being a problem of the cluster.
const PROBLEM_LASTS_MS: u64 = 60 * 60 * 1000;
/// How long a run counts as going on after a start has ended. Kubernetes pauses for up to five minutes.
const NEXT_START_WITHIN_MS: RangeInclusive<u64> = 20_000..=10 * 60 * 1000;

impl RunPosition {
    /// Reads a cursor such as `evershard.run step=12 epoch=1 batch=3`. Other words are ignored.
    #[must_use]
    pub fn of_cursor(cursor: &[u8]) -> Option<Self> {
        let words = std::str::from_utf8(cursor.strip_prefix(b"evershard.run ")?).ok()?;
        let number = |key: &str| words.split(' ').find_map(|word| word.strip_prefix(key))?.parse().ok();
        let (stage, epoch, batch) = (number("stage=").unwrap_or(0), number("epoch="), number("batch="));
        Some(RunPosition { stage, step: number("step=")?, epoch, batch })
    }

    /// That of the furthest worker.
    pub fn of_cursors<'a>(cursors: impl Iterator<Item = &'a [u8]>) -> Option<Self> {
        cursors.filter_map(Self::of_cursor).max_by_key(|position| (position.stage, position.step))
    }
}

impl fmt::Display for RunPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "step {}", self.step)?;
        match (self.epoch, self.batch) {
            (Some(epoch), Some(batch)) => write!(f, " (epoch {epoch}, batch {batch})"),
            (Some(epoch), None) => write!(f, " (epoch {epoch})"),
            (None, Some(batch)) => write!(f, " (batch {batch})"),
            (None, None) => Ok(()),
        }
    }
}

/// Whether a table has the name of a run, or begins with that name and a dot.
#[must_use]
pub fn is_named_for(table: &str, run: &str) -> bool {
    table.strip_prefix(run).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Begins the name of a table that is being filled, and will then replace another.
pub const DRAFT_PREFIX: &str = "evershard.draft.";

/// The name of the table that will take this name. Both are without their namespace.
#[must_use]
pub fn draft_name(name: &str) -> String {
    let draft = format!("{DRAFT_PREFIX}{name}");
    if draft.len() <= TABLE_NAME_BYTES_MAX {
        return draft;
    }
    let suffix = format!(".{:08x}", crc32fast::hash(name.as_bytes()));
    format!("{}{suffix}", &draft[..draft.floor_char_boundary(TABLE_NAME_BYTES_MAX - suffix.len())])
}

/// Finds a table that a run must not take back alone, and returns it with the job that may train it too.
///
/// `own` are the tables that the run trains. `jobs` are those of its namespace, each with the tables that it trains if it is a
/// run. Other jobs record none, so they may train any table that has their prefix or lacks the run's.
#[must_use]
pub fn shared_table<'a>(
    run: &str,
    own: &'a [String],
    jobs: &'a [(String, Option<Vec<String>>)],
) -> Option<(&'a str, &'a str)> {
    jobs.iter().filter(|(job, _)| job != run && !job.starts_with("evershard.")).find_map(|(job, trained)| {
        let is_shared = |table: &&String| match trained {
            Some(trained) => trained.contains(table),
            None => is_named_for(table, job) || !is_named_for(table, run),
        };
        Some((own.iter().find(is_shared)?.as_str(), job.as_str()))
    })
}

impl Delay {
    /// As in JSON and tables.
    #[must_use]
    pub fn word(self) -> Option<&'static str> {
        match self {
            Delay::None => None,
            Delay::Slow => Some("slow"),
            Delay::Hung => Some("hung"),
        }
    }
}

impl JobHistory {
    /// The time since the first step, without the time in which the job had nothing to do.
    #[must_use]
    pub fn elapsed_ms(&self) -> u64 {
        [self.restart_ms, self.stall_ms, self.discarded_ms]
            .into_iter()
            .fold(self.productive_ms, u64::saturating_add)
    }

    /// The share of that time which was not lost.
    #[must_use]
    pub fn goodput(&self) -> Option<f64> {
        (self.elapsed_ms() > 0).then(|| self.productive_ms as f64 / self.elapsed_ms() as f64)
    }

    /// Whether a start is running, or has ended lately.
    #[must_use]
    pub fn is_recent(&self) -> bool {
        self.starts.last().is_some_and(|last| {
            last.end_ms == 0 || self.as_of_ms.saturating_sub(last.end_ms) <= PROBLEM_LASTS_MS
        })
    }

    /// Whether a start is running, or the next one is not overdue. It is overdue after 1.5 times the shortest pause between
    /// the starts that have failed in a row, so a launcher's loop goes on however long its script takes to start.
    #[must_use]
    pub fn is_going_on(&self) -> bool {
        let Some(last) = self.starts.last() else { return false };
        let failed = Vec::from_iter(
            self.starts.iter().rev().filter(|start| !start.is_restore).take(self.failed_starts as usize),
        );
        let pauses = failed.array_windows().map(|[first, next]| first.time_ms.saturating_sub(next.end_ms));
        let expected = pauses.min().unwrap_or(0).saturating_mul(3) / 2;
        let limit = expected.clamp(*NEXT_START_WITHIN_MS.start(), *NEXT_START_WITHIN_MS.end());
        last.end_ms == 0 || self.as_of_ms.saturating_sub(last.end_ms) <= limit
    }

    /// Whether the run is in a crash loop, or has diverged.
    #[must_use]
    pub fn problem(&self) -> Option<Kind> {
        if !self.is_recent() {
            None
        } else if self.failed_starts >= CRASH_LOOP_STARTS {
            Some(Kind::CrashLoop)
        } else {
            (self.skipped_batches > 0).then_some(Kind::Diverged)
        }
    }
}

#[cfg(test)]
mod tests {
    use evershard_formats::bytes_or_damaged;
    use proptest::prelude::*;

    use super::*;

    const CURSOR: &[u8] = b"evershard.run step=12 epoch=1 batch=3 loop=-1";

    #[test]
    fn a_loop_goes_on_until_its_next_start_is_overdue() {
        // Three starts of a second each, after these pauses.
        let is_going_on = |pauses: [u64; 3], seconds_since: u64| {
            let mut history = JobHistory { failed_starts: 3, ..Default::default() };
            for pause in pauses {
                let time_ms = history.as_of_ms + 1000 * pause;
                history.as_of_ms = time_ms + 1000;
                history.starts.push(crate::v1::JobStart {
                    time_ms,
                    end_ms: history.as_of_ms,
                    ..Default::default()
                });
            }
            history.as_of_ms += 1000 * seconds_since;
            assert_eq!(history.problem(), Some(Kind::CrashLoop));
            history.is_going_on()
        };
        assert_eq!([20, 21].map(|since| is_going_on([1, 2, 2], since)), [true, false]);
        assert_eq!([180, 181].map(|since| is_going_on([1, 120, 125], since)), [true, false]);
        assert!(!is_going_on([1, 900, 10], 30));
        assert!(!is_going_on([1, 3000, 3000], 601));
    }

    #[test]
    fn a_table_is_shared_with_a_run_that_trains_it_and_with_any_job_that_may() {
        let own = ["ml.items".to_owned(), "users".to_owned()];
        let shared = |job: &str, trained: Option<&str>| {
            let jobs = [(job.to_owned(), trained.map(|table| vec![table.to_owned()]))];
            shared_table("ml", &own, &jobs).map(|(table, _)| table.to_owned())
        };
        assert_eq!(shared("other", Some("users")).as_deref(), Some("users"));
        assert_eq!(shared("other", Some("other.items")), None);
        assert_eq!(shared("other", None).as_deref(), Some("users"));
        assert_eq!(shared("ml.items", None).as_deref(), Some("ml.items"));
        assert_eq!(shared("ml", Some("users")), None);
        assert_eq!(shared("evershard.lock", None), None);
    }

    #[test]
    fn the_furthest_cursor_of_a_run_is_its_position() {
        let cursors = [b"step=99", &b"evershard.run step=9"[..], CURSOR, b"evershard.run step=-1"];
        assert_eq!(
            RunPosition::of_cursors(cursors.into_iter()).unwrap().to_string(),
            "step 12 (epoch 1, batch 3)"
        );
    }

    proptest! {
        #[test]
        fn fuzz_run_cursor(bytes in bytes_or_damaged(Just(CURSOR.to_vec()))) {
            if let Some(position) = RunPosition::of_cursor(&bytes) {
                prop_assert!(String::from_utf8_lossy(&bytes).contains(&position.step.to_string()));
            }
        }
    }
}
