//! Which jobs have recovery points, and how far those reach.
//!
//! A record outlives its job until the meta leader has deleted the files. It also stays while a schedule takes the place of the
//! points, so that they return when the schedule ends.

use evershard_proto::cluster_version::CLUSTER_VERSION_HISTORIES;
use evershard_proto::limits::TABLES_MAX;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::{MetaJob, MetaOutcome, MetaState, Recovery};

use super::state::refused;
use super::{jobs, schedule_progress};

/// Of all records together. Runs seldom share a table.
const TABLE_NAMES_MAX: usize = 2 * TABLES_MAX;
const NO_JOB: u64 = u64::MAX;

/// Two jobs can have one name and one id, if one of them is discarded.
fn has_name_and_id(recovery: &Recovery, job: &MetaJob) -> bool {
    recovery.job_id == job.id && recovery.job == jobs::name_of(job)
}

fn is_of(recovery: &Recovery, job: &MetaJob) -> bool {
    recovery.discarded_job == 0 && has_name_and_id(recovery, job)
}

/// For a job that is not discarded.
pub fn of<'a>(state: &'a MetaState, job: &MetaJob) -> Option<&'a Recovery> {
    state.recoveries.iter().find(|recovery| is_of(recovery, job))
}

/// Below cluster version 16, discarding a job did not mark its record.
fn of_discarded<'a>(state: &'a MetaState, job: &MetaJob) -> Option<&'a Recovery> {
    let marked = state.recoveries.iter().find(|recovery| recovery.discarded_job == job.number);
    marked.or_else(|| of(state, job))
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

/// The job of a record, also if it is discarded.
pub fn owners<'a>(state: &'a MetaState, recovery: &'a Recovery) -> impl Iterator<Item = &'a MetaJob> {
    let discarded = state.discarded.iter().filter_map(|run| run.job.as_ref()).filter(|job| {
        has_name_and_id(recovery, job)
            && of_discarded(state, job).is_some_and(|own| own.number == recovery.number)
    });
    job_of(state, recovery).into_iter().chain(discarded)
}

/// Whether the points are still of use, also to a run that was set aside.
pub fn is_needed(state: &MetaState, recovery: &Recovery) -> bool {
    owners(state, recovery).any(|job| !is_replaced(job))
}

/// Keeps the record of a job that is discarded from the next one of its name.
pub(super) fn set_aside(state: &mut MetaState, job: &MetaJob) {
    if state.cluster_version >= CLUSTER_VERSION_HISTORIES
        && let Some(recovery) = state.recoveries.find_mut(|recovery| is_of(recovery, job))
    {
        recovery.discarded_job = job.number;
    }
}

/// Undoes [`set_aside`]. The record of a namesake that was dropped meanwhile becomes one without an owner.
pub(super) fn bring_back(state: &mut MetaState, job: &MetaJob) {
    let marked = state.recoveries.iter().find(|recovery| recovery.discarded_job == job.number);
    let Some(number) = marked.map(|recovery| recovery.number) else { return };
    if let Some(other) = state.recoveries.find_mut(|recovery| is_of(recovery, job)) {
        other.discarded_job = NO_JOB;
    }
    if let Some(own) = state.recoveries.numbered_mut(number) {
        own.discarded_job = 0;
    }
}

/// What the recovery points of a namespace take at the target.
pub fn bytes(state: &MetaState, scope: &Scope) -> u64 {
    let own = state.recoveries.iter().filter(|recovery| scope.contains(&recovery.job));
    own.filter_map(|recovery| Some(recovery.last.as_ref()?.bytes)).fold(0, u64::saturating_add)
}

pub(super) fn apply_keep(state: &mut MetaState, new: Recovery) -> MetaOutcome {
    let is_same =
        |known: &Recovery| (&known.job, known.job_id, known.discarded_job) == (&new.job, new.job_id, 0);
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
