//! Keeps the last checkpoint from which a job can resume, while the newer ones lack its local state.

use std::collections::{BTreeMap, BTreeSet};

use crate::manifest::Content;
use crate::name::CheckpointName;

/// A job's id, and its name for one that has none.
type Job = (u64, String);

/// Which jobs each checkpoint has, and whether they are incomplete there.
#[derive(Debug, Default)]
pub struct Completeness(BTreeMap<CheckpointName, Vec<(Job, bool)>>);

impl Completeness {
    /// Records a checkpoint.
    pub fn add(&mut self, name: &CheckpointName, content: &Content) {
        let jobs = content.jobs.iter().map(|job| ((job.id, job.name.clone()), job.incomplete));
        self.0.insert(name.clone(), jobs.collect());
    }

    /// Takes out of `removed` the newest complete checkpoint of each job that is incomplete in a newer one that stays.
    /// `all` has the newest first.
    pub fn spare(&self, all: &[CheckpointName], removed: &mut Vec<CheckpointName>) {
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
