//! Tables that only one job may write to, such as the copies of a following cluster.

use evershard_proto::v1::{MetaJob, MetaOutcome, MetaState, TableGuard};

/// The job that guards a table, unless `session` belongs to one of its workers.
#[must_use]
pub fn obstacle(state: &MetaState, table: u32, session: u64) -> Option<&MetaJob> {
    let mut guards = state.guards.iter().filter(|guard| guard.tables.binary_search(&table).is_ok());
    let job = guards.find_map(|guard| state.jobs.numbered(guard.job))?;
    // A session that this node does not know is refused for that.
    let worker = state.sessions.numbered(session)?.worker;
    Some(job).filter(|job| worker.is_none_or(|worker| worker.job != job.number))
}

pub(super) fn apply_guard(state: &mut MetaState, guard: TableGuard) -> MetaOutcome {
    let jobs = &state.jobs;
    state.guards.retain(|known| known.job != guard.job && jobs.numbered(known.job).is_some());
    state.guards.push(guard);
    state.version += 1;
    MetaOutcome::default()
}
