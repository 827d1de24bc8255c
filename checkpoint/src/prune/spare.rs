//! Keeps the last checkpoint from which a job can resume, while the newer ones lack its local state or are abandoned.

use std::collections::{BTreeMap, BTreeSet};

use super::summary::{Saved, Summary};
use crate::name::CheckpointName;

/// A job's id, and its name for one that has none.
type Job = (u64, String);

/// Which jobs each checkpoint has, and whether they are incomplete there.
#[derive(Debug, Default)]
pub(super) struct Completeness(BTreeMap<CheckpointName, Vec<(Job, bool)>>);

impl Completeness {
    /// A job cannot resume from a checkpoint that it has abandoned either.
    pub(super) fn of(all: &[Summary]) -> Self {
        let job = |job: &Saved| ((job.key.id, job.key.name.clone()), job.is_incomplete || job.is_abandoned);
        Completeness(all.iter().map(|one| (one.name.clone(), one.jobs.iter().map(job).collect())).collect())
    }

    /// Takes out of `removed` the newest complete checkpoint of each job that is incomplete in a newer one that stays.
    /// `all` has the newest first.
    pub(super) fn spare(&self, all: &[CheckpointName], removed: &mut Vec<CheckpointName>) {
        let mut going: BTreeSet<CheckpointName> = removed.iter().cloned().collect();
        let (mut lacking, mut saved) = (BTreeSet::new(), BTreeSet::new());
        for (name, jobs) in all.iter().filter_map(|name| self.0.get_key_value(name)) {
            let complete = || jobs.iter().filter(|entry| !entry.1).map(|entry| &entry.0);
            if !going.contains(name) {
                lacking.extend(jobs.iter().filter(|entry| entry.1).map(|entry| &entry.0));
            } else if complete().any(|job| lacking.contains(&job) && !saved.contains(&job)) {
                going.remove(name);
            } else {
                continue;
            }
            saved.extend(complete());
        }
        removed.retain(|name| going.contains(name));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a checkpoint, the newest first, and only that one is kept. A capital letter is an incomplete job.
    fn spared(words: &str) -> Vec<usize> {
        let all: Vec<CheckpointName> =
            (0..words.split(' ').count()).map(|at| format!("c{at}").parse().unwrap()).collect();
        let job = |letter: char| ((0, letter.to_lowercase().to_string()), letter.is_uppercase());
        let jobs = words.split(' ').map(|word| Vec::from_iter(word.chars().map(job)));
        let mut removed = all[1..].to_vec();
        Completeness(all.iter().cloned().zip(jobs).collect()).spare(&all, &mut removed);
        (1..all.len()).filter(|at| !removed.contains(&all[*at])).collect()
    }

    #[test]
    fn each_incomplete_job_keeps_one_checkpoint_until_it_recovers_or_is_removed() {
        assert_eq!(spared("AB AB aB aB ab ab"), [2, 4]);
        assert_eq!(spared("Ab aB ab"), [1]);
        assert_eq!(spared("A aB ab"), [1]);
    }
}
