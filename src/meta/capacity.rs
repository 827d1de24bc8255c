//! The limits that keep everything which the cluster admits within one checkpoint's manifest.
//!
//! Each single limit of a job or table is far too high to be reached by all of them together. These two bound the sums. They are
//! checked when a request arrives and never in apply, so concurrent requests can pass them a little. The manifest has room for that.

use evershard_proto::limits::{JOB_STATE_BYTES_MAX, TABLE_SHARDS_MAX};
use evershard_proto::v1::{JobData, MetaJob, MetaState};
use prost::Message;

use super::state::serving;

/// What a worker takes beside its cursor.
pub const WORKER_BYTES: usize = 32;

fn bytes_of(job: &MetaJob) -> usize {
    let cursors = job.workers.iter().map(|worker| worker.cursor.len().max(worker.arriving_cursor.len()));
    cursors.sum::<usize>()
        + job.workers.len() * WORKER_BYTES
        + job.data.as_ref().map_or(0, Message::encoded_len)
        + job.local_states.iter().map(Message::encoded_len).sum::<usize>()
}

/// Refuses to let a part of a job's state grow from `before` to `after` bytes, if all jobs together would then exceed the limit.
pub fn check_job_state(state: &MetaState, before: usize, after: usize) -> Result<(), String> {
    if after <= before {
        return Ok(());
    }
    check_replacement(state, before, after)
}

/// Refuses to add partitions to a stream, if all jobs together would then exceed the limit.
///
/// Any other change passes, because a worker must lease a partition and report its end before it can remove it. The stream's
/// forgotten partitions do not count, because additions are what drops them.
pub(super) fn check_partitions(state: &MetaState, before: &JobData, after: &JobData) -> Result<(), String> {
    if after.next == before.next {
        return Ok(());
    }
    check_replacement(
        state,
        before.open.encoded_bytes() + before.forgotten.encoded_bytes(),
        after.open.encoded_bytes(),
    )
}

fn check_replacement(state: &MetaState, before: usize, after: usize) -> Result<(), String> {
    let needed = (state.jobs.iter().map(bytes_of).sum::<usize>() + after).saturating_sub(before);
    if needed <= JOB_STATE_BYTES_MAX {
        return Ok(());
    }
    Err(format!(
        "the workers, cursors and partitions of all jobs would take {needed} bytes, and a checkpoint holds \
         {JOB_STATE_BYTES_MAX}: remove finished jobs, or use shorter cursors and partition names"
    ))
}

/// Refuses to add so many tables and shards, if a checkpoint would then need too many files.
pub fn check_table_shards(state: &MetaState, more_tables: usize, more_shards: usize) -> Result<(), String> {
    let tables = state.tables.iter().filter(|table| !table.dropped && table.restoring == 0).count();
    check_shape(tables + more_tables, serving(state).count() + state.pending_splits.len() + more_shards)
}

/// The same for a cluster of this shape.
pub fn check_shape(tables: usize, shards: usize) -> Result<(), String> {
    if tables * shards <= TABLE_SHARDS_MAX {
        return Ok(());
    }
    Err(format!(
        "{tables} tables on {shards} shards could not be checkpointed: tables times shards is at most \
         {TABLE_SHARDS_MAX}. Use fewer of either"
    ))
}

#[cfg(test)]
mod tests {
    use evershard_proto::limits::{CURSOR_BYTES_MAX, WORKERS_MAX};
    use evershard_proto::v1::{GroupPlacement, MetaTable, MetaWorker};

    use super::*;

    #[test]
    fn one_job_may_reach_its_limits_and_several_may_not() {
        let worker = MetaWorker { cursor: vec![0; CURSOR_BYTES_MAX].into(), ..Default::default() };
        let job = MetaJob { workers: vec![worker; WORKERS_MAX as usize], ..Default::default() };
        let mut state = MetaState { jobs: vec![job.clone()].into(), ..Default::default() };
        assert_eq!(check_job_state(&state, 0, 16 << 20), Ok(()));
        state.jobs.push(job);
        assert!(check_job_state(&state, 10, 11).unwrap_err().contains("remove finished jobs"));
        assert_eq!(check_job_state(&state, 11, 11), Ok(()), "what does not grow continues");
    }

    #[test]
    fn tables_and_shards_are_limited_together() {
        let (tables, groups) = (vec![MetaTable::default(); 1024], vec![GroupPlacement::default(); 1024]);
        let state = MetaState { tables: tables.into(), groups: groups.into(), ..Default::default() };
        let admits = |tables, shards| check_table_shards(&state, tables, shards).is_ok();
        assert_eq!([admits(0, 0), admits(1, 0), admits(0, 1)], [true, false, false]);
    }
}
