//! Which checkpoints stay, for schedules and for `checkpoint prune`.
//!
//! The rules count only a job's good checkpoints, and each of its steps once. With `keep_last=3`:
//!
//! ```text
//! newest first:  30   50 (abandoned)   40 (abandoned)   30   20   10
//! stays:         yes                                         yes  yes
//! ```
//!
//! Repeated and abandoned checkpoints fill what is left of `keep_last`. The hourly and daily rules also keep the newest
//! abandoned checkpoint of each of their periods, so that a rewind can be undone. If that is only a copy of a restored state,
//! they keep the newest other one too.
//!
//! A manual checkpoint among the newest `keep_last` stays even if it is abandoned, because it may have been made as a safeguard
//! before the restore.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::spare::Completeness;
use super::summary::{Saved, Summary};
use super::{Keep, PruneReport};
use crate::manifest::Rank;
use crate::name::CheckpointName;

/// Decides which checkpoints stay. `all` has the newest first, which always stays.
#[must_use]
pub fn choose(all: &[Summary], keep: Keep, now_ms: u64) -> PruneReport {
    let mut counted = Vec::new();
    let mut repeated = Vec::new();
    let mut abandoned = Vec::new();
    let mut abandoned_originals = Vec::new();
    let mut seen = HashSet::new();
    for (one, is_abandoned) in all.iter().zip(are_abandoned(all)) {
        // A manual checkpoint may have been made for a table that no job trains, so it is never a repetition.
        let subject = one.subject().filter(|job| !job.is_incomplete && !job.steps.is_empty());
        if is_abandoned {
            abandoned.push((one.name.clone(), one.date_ms));
            if !one.subject().is_some_and(Saved::is_copy) {
                abandoned_originals.push((one.name.clone(), one.date_ms));
            }
        } else if subject.is_some_and(|job| !seen.insert((&job.key, &job.steps))) {
            repeated.push(one.name.clone());
        } else {
            counted.push((Rank::at_most(u64::MAX - counted.len() as u64), one.name.clone(), one.date_ms));
        }
    }

    let mut dates = Vec::from_iter(counted.iter().map(|(.., date_ms)| *date_ms));
    dates.extend(abandoned.iter().map(|(_, date_ms)| date_ms));
    let mut staying = keep.of_abandoned(&abandoned, &dates, now_ms);
    staying.extend(keep.of_abandoned(&abandoned_originals, &dates, now_ms));
    let newest_manual = all.iter().take(keep.last()).filter(|one| one.scheduled_by.is_none());
    staying.extend(newest_manual.map(|one| one.name.clone()));
    let fillers = repeated.into_iter().chain(abandoned.into_iter().map(|(name, _)| name));
    staying.extend(fillers.take(keep.last().saturating_sub(counted.len())));
    staying.extend(all.first().map(|newest| newest.name.clone()));
    let report = keep.part(counted, now_ms);
    staying.extend(report.kept);

    let mut kept = Vec::from_iter(all.iter().map(|one| one.name.clone()));
    let mut removed = Vec::from_iter(kept.iter().filter(|name| !staying.contains(*name)).cloned());
    Completeness::of(all).spare(&kept, &mut removed);
    let going = BTreeSet::from_iter(&removed);
    kept.retain(|name| !going.contains(name));
    PruneReport { kept, removed, misdated: report.misdated, ..PruneReport::default() }
}

/// Applies the rules to each line of descent separately, so that one model's checkpoints push out none of another's.
/// Releases stay, and do not count.
pub(super) fn choose_in_each_line(all: &[Summary], keep: Keep, now_ms: u64) -> PruneReport {
    let mut lines = BTreeMap::<&str, Vec<Summary>>::new();
    for one in all.iter().filter(|one| !one.is_release) {
        lines.entry(&one.line).or_default().push(one.clone());
    }
    let mut report = PruneReport::default();
    let mut going = BTreeSet::new();
    for line in lines.values() {
        let chosen = choose(line, keep, now_ms);
        going.extend(chosen.removed);
        report.misdated.extend(chosen.misdated);
    }
    (report.removed, report.kept) =
        all.iter().map(|one| one.name.clone()).partition(|name| going.contains(name));
    report
}

/// A scheduled checkpoint is abandoned if its job is. A manual one is if every job that has advanced in it is.
fn are_abandoned(all: &[Summary]) -> Vec<bool> {
    let mut states = HashMap::new();
    let mut verdicts = Vec::from_iter(all.iter().rev().map(|one| {
        let mut has_other_progress = false;
        for job in &one.jobs {
            let state = (job.clock, job.descent.branch_of(job.clock));
            has_other_progress |= states.insert(&job.key, state) != Some(state) && !job.is_abandoned;
        }
        match one.scheduled_by {
            Some(_) => one.subject().is_some_and(|job| job.is_abandoned),
            None => one.jobs.iter().any(|job| job.is_abandoned) && !has_other_progress,
        }
    }));
    verdicts.reverse();
    verdicts
}

/// The checkpoints that a schedule made right after a restore, and whose state a newer one has too. Only those may go
/// while the job's owner can still choose any other. `all` has the newest first.
#[must_use]
pub fn surplus_copies(all: &[Summary]) -> Vec<CheckpointName> {
    let mut seen = HashSet::new();
    let is_surplus = |one: &&Summary| {
        let Some(job) = one.subject().filter(|job| !job.is_incomplete) else { return false };
        let branch = job.descent.branch_of(job.clock);
        let is_repeated = !seen.insert((job.key.clone(), branch, job.clock, job.steps.clone()));
        is_repeated && job.is_copy()
    };
    all.iter().filter(is_surplus).map(|one| one.name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::sample;

    /// One checkpoint for each half hour, the newest first. A digit is the run's step, and `x` is abandoned.
    fn kept(steps: &str, (last, hourly): (usize, usize), is_scheduled: bool) -> String {
        let all = Vec::from_iter((0..).zip(steps.bytes()).map(|(at, step)| {
            let mut one = Summary::of(&sample());
            one.name = format!("c{at}").parse().unwrap();
            one.date_ms = (99 - at) * 1_800_000;
            one.scheduled_by = is_scheduled.then(|| one.jobs[0].key.name.clone());
            one.jobs[0].is_abandoned = step == b'x';
            one.jobs[0].steps = vec![step.into()];
            one
        }));
        let removed = choose(&all, Keep::new(last, hourly, 0).unwrap(), u64::MAX).removed;
        all.iter()
            .zip(steps.chars())
            .map(|(one, step)| if removed.contains(&one.name) { '-' } else { step })
            .collect()
    }

    #[test]
    fn abandoned_and_repeated_checkpoints_push_out_no_others() {
        assert_eq!(kept("54321", (2, 0), true), "54---");
        assert_eq!(kept("3xx21", (3, 0), true), "3--21");
        assert_eq!(kept("3xx21", (4, 0), true), "3x-21");
        assert_eq!(kept("33321", (2, 0), true), "3--2-");
        assert_eq!(kept("3x32", (3, 0), true), "3-32");
        assert_eq!(kept("xx321", (2, 0), true), "x-32-");
    }

    #[test]
    fn each_model_keeps_its_own_last_checkpoints() {
        let all = Vec::from_iter(["a3", "a2", "a1", "b1"].map(|name| Summary {
            name: name.parse().unwrap(),
            line: name[..1].to_owned(),
            ..Summary::of(&sample())
        }));
        let report = choose_in_each_line(&all, Keep::new(2, 0, 0).unwrap(), u64::MAX);
        assert_eq!(report.removed, ["a1".parse().unwrap()]);
    }

    #[test]
    fn calendar_rules_keep_abandoned_checkpoints_for_their_periods() {
        assert_eq!(kept("76xxx54321", (0, 3), true), "7-x-x54---");
        assert_eq!(kept("765432xx1", (0, 3), true), "7-5-3----");
    }

    #[test]
    fn manual_checkpoints_are_abandoned_but_never_repeated() {
        assert_eq!(kept("3xxx21", (3, 0), false), "3xx-21");
        assert_eq!(kept("33321", (2, 0), false), "33---");
    }
}
