//! Changing the number of workers of a stopped job.
//!
//! Removed ranks stay listed as done: a published step may still contain their gradients, and their cursors stay readable.

use evershard_proto::v1::{CreateJob, JobDefinition, MetaOutcome, MetaState, WorkerState};

use super::jobs::{apply_create, barriers_at_cursor, check_definition};
use super::state::conflict;

/// Like creating the job, except that an existing job may differ in its number of workers.
pub(super) fn apply(state: &mut MetaState, resize: CreateJob) -> MetaOutcome {
    let Some(asked) = resize.definition.as_ref().filter(|asked| check_definition(asked).is_ok()) else {
        return apply_create(state, resize);
    };
    for job in state.jobs.iter_mut() {
        let Some(known) = job.definition.as_mut().filter(|known| differs_in_size(known, asked)) else {
            continue;
        };
        if let Some(rank) = job.workers.iter().position(|worker| worker.state() == WorkerState::Live) {
            return conflict(format!(
                "job {:?} cannot change from {} workers to {} while worker {rank} is live: stop its workers first",
                evershard_proto::namespace::split(&known.name).1,
                known.workers,
                asked.workers
            ));
        }
        let (before, after) = (known.workers as usize, asked.workers as usize);
        known.workers = asked.workers;
        let positions =
            job.workers.iter().take(before).map(|worker| (worker.clock, barriers_at_cursor(worker)));
        let slowest = positions.min().unwrap_or_default();
        job.workers.resize(after.max(job.workers.len()), Default::default());
        for (rank, worker) in job.workers.iter_mut().enumerate() {
            worker.is_awaited = false;
            worker.set_state(if rank < after { WorkerState::Absent } else { WorkerState::Done });
            let own = (worker.clock, barriers_at_cursor(worker));
            (worker.clock, worker.barriers) = if rank < after { own.max(slowest) } else { own };
            worker.barriers_in_step = 0;
        }
    }
    apply_create(state, resize)
}

fn differs_in_size(known: &JobDefinition, asked: &JobDefinition) -> bool {
    known.workers != asked.workers
        && *known
            == JobDefinition {
                workers: known.workers,
                checkpoints: known.checkpoints.clone(),
                retention: known.retention,
                ..asked.clone()
            }
}
