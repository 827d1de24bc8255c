//! Tables that take other names, or are dropped, in the log entry that ends a worker's step.
//!
//! A run's new stage fills *drafts* of its changed tables first. Its first commit then changes tables, layers and position
//! together, so a start that is killed at any moment changes all of them or none.

use evershard_proto::v1::{MetaJob, MetaOutcome, MetaState, TableReplacement, WorkerIdentity};

use super::discarded::{drop_tables, rename};
use super::jobs::{live_worker, of_kind};
use super::state::{find_table, refused};

/// Takes the place of the job's earlier one.
pub(super) fn apply_plan(state: &mut MetaState, plan: TableReplacement) -> MetaOutcome {
    let identity = plan.worker.unwrap_or_default();
    match live_worker(state, &identity) {
        Err((kind, error)) => return of_kind(kind, error),
        Ok((_, worker)) if worker.clock != plan.clock => {
            return refused(format!("the worker is at clock {}, not {}", worker.clock, plan.clock));
        }
        Ok(_) => {}
    }
    state.replacements.retain(|known| known.worker.is_some_and(|worker| worker.job != identity.job));
    state.replacements.push(TableReplacement { is_published: false, ..plan });
    MetaOutcome::default()
}

/// Follows every command: carries out the plans whose step has ended, and forgets those whose step never will.
pub(super) fn settle(state: &mut MetaState) {
    for mut plan in std::mem::take(&mut state.replacements) {
        let identity = plan.worker.unwrap_or_default();
        let Some(job) = state.jobs.numbered(identity.job) else { continue };
        let Some(worker) = job.workers.get(identity.rank as usize) else { continue };
        plan.is_published |= is_published(job, &identity, plan.clock);
        if worker.epoch != identity.epoch && !plan.is_published {
            continue;
        }
        if worker.clock == plan.clock {
            state.replacements.push(plan);
        } else if worker.clock == plan.clock.saturating_add(1) {
            carry_out(state, plan);
        }
    }
}

fn is_published(job: &MetaJob, worker: &WorkerIdentity, step: u64) -> bool {
    let mut contributors =
        job.publication.iter().filter(|it| it.step == step).flat_map(|it| &it.contributors);
    contributors.any(|one| (one.rank, one.epoch) == (worker.rank, worker.epoch))
}

fn carry_out(state: &mut MetaState, plan: TableReplacement) {
    let mut dropped = plan.dropped;
    for (draft, name) in plan.drafts.into_iter().zip(plan.names) {
        // If an operator has dropped the draft, the rows stay in the table that has them.
        if !state.tables.numbered(draft.into()).is_some_and(|table| table.active) {
            continue;
        }
        dropped
            .extend(find_table(state, &name).map(|former| former.number).filter(|former| *former != draft));
        rename(state, draft, name);
        if let Some(table) = state.tables.numbered_mut(draft.into()) {
            // Handles that only read follow the name then.
            table.restored = true;
        }
    }
    drop_tables(state, &dropped);
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::{
        MetaTable, MetaWorker, StepContributor, StepPublication, TableDefinition, WorkerState,
    };

    use super::*;

    /// Table 2 is to replace table 1 at the end of step 5, and table 3 is to be dropped.
    fn planned() -> MetaState {
        let mut state = MetaState::default();
        for (number, name) in [(1, "t"), (2, "evershard.draft.t"), (3, "old")] {
            let definition = Some(TableDefinition { name: name.into(), ..Default::default() });
            state.tables.push(MetaTable { number, definition, active: true, ..Default::default() });
        }
        let workers =
            vec![MetaWorker { state: WorkerState::Live.into(), epoch: 3, clock: 5, ..Default::default() }];
        state.jobs.push(MetaJob { number: 9, workers, ..Default::default() });
        let worker = Some(WorkerIdentity { job: 9, rank: 0, epoch: 3 });
        let plan = TableReplacement {
            worker,
            clock: 5,
            drafts: vec![2],
            names: vec!["t".into()],
            dropped: vec![3],
            is_published: false,
        };
        assert_eq!(apply_plan(&mut state, plan), MetaOutcome::default());
        state
    }

    fn tables_after(changes: &[fn(&mut MetaJob)]) -> [Option<u32>; 2] {
        let mut state = planned();
        for change in changes {
            change(state.jobs.numbered_mut(9).unwrap());
            settle(&mut state);
        }
        ["t", "old"].map(|name| find_table(&state, name).map(|table| table.number))
    }

    #[test]
    fn tables_change_only_if_the_step_of_their_worker_ends() {
        let tick: fn(&mut MetaJob) = |job| job.workers[0].clock += 1;
        let replace: fn(&mut MetaJob) = |job| job.workers[0].epoch += 1;
        let publish: fn(&mut MetaJob) = |job| {
            let contributors = vec![StepContributor { rank: 0, epoch: job.workers[0].epoch }];
            job.publication = Some(StepPublication { step: 5, contributors, ..Default::default() });
        };
        let unchanged = [Some(1), Some(3)];
        assert_eq!(tables_after(&[publish]), unchanged);
        assert_eq!(tables_after(&[replace, publish, tick]), unchanged);
        assert_eq!(tables_after(&[tick]), [Some(2), None]);
        assert_eq!(tables_after(&[publish, replace, tick]), [Some(2), None]);
    }
}
