//! Which jobs have recovery points, and how far those reach.
//!
//! A record outlives its job until the meta leader has deleted the files.

use evershard_proto::limits::TABLES_MAX;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::{MetaJob, MetaOutcome, MetaState, Recovery};

use super::state::refused;
use super::{jobs, schedule_progress};

/// Of all records together. Runs seldom share a table.
const TABLE_NAMES_MAX: usize = 2 * TABLES_MAX;

fn is_of(recovery: &Recovery, job: &MetaJob) -> bool {
    recovery.job_id == job.id && recovery.job == jobs::name_of(job)
}

pub fn of<'a>(state: &'a MetaState, job: &MetaJob) -> Option<&'a Recovery> {
    state.recoveries.iter().find(|recovery| is_of(recovery, job))
}

/// `None` if the job was removed or set aside.
pub fn job_of<'a>(state: &'a MetaState, recovery: &Recovery) -> Option<&'a MetaJob> {
    jobs::find_job(state, &recovery.job).filter(|job| is_of(recovery, job))
}

/// Whether the job's own schedule has taken the place of its recovery points.
pub fn is_replaced(job: &MetaJob) -> bool {
    schedule_progress::schedule_of(job).is_some()
        && schedule_progress::of(job).is_some_and(|progress| progress.has_written)
}

/// Whether the points are still of use, also to a run that was set aside.
pub fn is_needed(state: &MetaState, recovery: &Recovery) -> bool {
    let set_aside = state.discarded.iter().filter_map(|run| run.job.as_ref());
    let mut owners = job_of(state, recovery).into_iter().chain(set_aside);
    owners.any(|job| is_of(recovery, job) && !is_replaced(job))
}

/// What the recovery points of a namespace take at the target.
pub fn bytes(state: &MetaState, scope: &Scope) -> u64 {
    let own = state.recoveries.iter().filter(|recovery| scope.contains(&recovery.job));
    own.filter_map(|recovery| Some(recovery.last.as_ref()?.bytes)).fold(0, u64::saturating_add)
}

pub(super) fn apply_keep(state: &mut MetaState, new: Recovery) -> MetaOutcome {
    let is_same = |known: &Recovery| (&known.job, known.job_id) == (&new.job, new.job_id);
    let others: usize =
        state.recoveries.iter().filter(|known| !is_same(known)).map(|known| known.tables.len()).sum();
    if others + new.tables.len() > TABLE_NAMES_MAX {
        return refused(format!(
            "the recovery points of all runs would have more than {TABLE_NAMES_MAX} tables"
        ));
    }
    if let Some(known) = state.recoveries.find_mut(is_same) {
        known.tables = new.tables;
    } else if state.recoveries.numbered(new.number).is_none() {
        state.recoveries.push(new);
    }
    MetaOutcome::default()
}

pub(super) fn apply_point(state: &mut MetaState, recorded: Recovery) -> MetaOutcome {
    if let Some(known) = state.recoveries.numbered_mut(recorded.number) {
        known.last = recorded.last;
    }
    MetaOutcome::default()
}

pub(super) fn apply_forget(state: &mut MetaState, number: u64) -> MetaOutcome {
    state.recoveries.retain(|recovery| recovery.number != number);
    MetaOutcome::default()
}
