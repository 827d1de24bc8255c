//! Changing the lease of a job.
//!
//! A worker renews at the pace of the lease that it joined with, so it keeps that lease until it is replaced.

use evershard_proto::v1::{
    CreateJob, JobDefinition, MetaJob, MetaOutcome, MetaState, MetaWorker, WorkerState,
};

use super::jobs::{apply_create, check_definition};

/// The lease of a live worker.
pub fn lease_ms(job: &MetaJob, worker: &MetaWorker) -> u32 {
    match worker.former_lease_ms {
        0 => job.definition.as_ref().map_or(0, |definition| definition.lease_ms),
        former => former,
    }
}

/// Like creating the job, except that an existing job may differ in its lease.
pub(super) fn apply(state: &mut MetaState, create: CreateJob) -> MetaOutcome {
    let Some(asked) = create.definition.as_ref().filter(|asked| check_definition(asked).is_ok()) else {
        return apply_create(state, create);
    };
    let differs = |job: &MetaJob| job.definition.as_ref().is_some_and(|known| differs_in_lease(known, asked));
    if let Some(job) = state.jobs.find_mut(differs) {
        let former = std::mem::replace(&mut job.definition.get_or_insert_default().lease_ms, asked.lease_ms);
        for worker in &mut job.workers {
            if worker.state() == WorkerState::Live && worker.former_lease_ms == 0 {
                worker.former_lease_ms = former;
            }
        }
    }
    apply_create(state, create)
}

fn differs_in_lease(known: &JobDefinition, asked: &JobDefinition) -> bool {
    let otherwise = JobDefinition {
        lease_ms: known.lease_ms,
        checkpoints: known.checkpoints.clone(),
        retention: known.retention,
        ..asked.clone()
    };
    known.lease_ms != asked.lease_ms && *known == otherwise
}
