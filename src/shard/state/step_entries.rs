//! Remembers the last consecutive log entries that belong to one BSP step.
//!
//! A worker that has pulled the step's result early can then distinguish the commit from other writes.
//! This is not replicated state: without it, workers only pull their rows again.

use parking_lot::Mutex;

#[derive(Debug, Clone, Copy)]
struct Run {
    job: u64,
    step: u64,
    first: u64,
    last: u64,
}

/// See the module.
#[derive(Debug, Default)]
pub struct StepEntries {
    run: Mutex<Option<Run>>,
}

impl StepEntries {
    /// The entry at `index` prepares, applies or discards a part of this step.
    pub(crate) fn note(&self, job: u64, step: u64, index: u64) {
        let mut run = self.run.lock();
        let continued = run.filter(|run| (run.job, run.step) == (job, step) && run.last + 1 == index);
        let first = continued.map_or(index, |run| run.first);
        *run = Some(Run { job, step, first, last: index });
    }

    /// How many consecutive entries, up to and including `index`, are known to belong to this step.
    #[must_use]
    pub fn count_up_to(&self, job: u64, step: u64, index: u64) -> u64 {
        match *self.run.lock() {
            Some(run) if (run.job, run.step) == (job, step) && (run.first..=run.last).contains(&index) => {
                index - run.first + 1
            }
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_other_entry_ends_the_count() {
        let entries = StepEntries::default();
        assert_eq!(entries.count_up_to(1, 7, 10), 0);
        for index in 10..13 {
            entries.note(1, 7, index);
        }
        assert_eq!([9, 10, 12, 13].map(|index| entries.count_up_to(1, 7, index)), [0, 1, 3, 0]);
        assert_eq!([entries.count_up_to(2, 7, 12), entries.count_up_to(1, 8, 12)], [0, 0]);

        // Entry 13 was a push.
        entries.note(1, 7, 14);
        assert_eq!(entries.count_up_to(1, 7, 14), 1);
        entries.note(2, 7, 15);
        assert_eq!(entries.count_up_to(2, 7, 15), 1);
        entries.note(2, 8, 16);
        assert_eq!(entries.count_up_to(2, 8, 16), 1);
    }
}
