//! The record of the state that a job's workers keep outside the tables, such as dense layers.
//!
//! Workers copy that state to their own host at every step, and into a table only when it is needed. A checkpoint needs it:
//!
//! ```text
//! checkpoint: pauses the job at clock 7, and finds that the record lists only clock 4
//! worker 0:   learns that through WatchLocalState, writes the rows, and records clock 7
//! checkpoint: cuts the shards. Its manifest has the record, and its tables have the rows
//! ```
//!
//! Invariants:
//! - a record is changed only from the version that was read: by a live worker, or by a fenced one whose successor has not
//!   set it yet, or by a node that stores a mirrored copy;
//! - a job has one shared record, or at most one for each rank.

use evershard_proto::cluster_version::{CLUSTER_VERSION_IDENTITY, CLUSTER_VERSION_WHOLE_JOBS};
use evershard_proto::limits::LOCAL_STATE_BYTES_MAX;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::{
    LocalState, MetaJob, MetaOutcome, MetaState, MetaTable, MetaWorker, SetLocalStateRequest, StoreMirror,
    WorkerIdentity, WorkerState,
};
use prost::Message;

use super::bookkeeping::STATE_TABLE;
use super::jobs::{self, counts, live_worker, of_kind};
use super::state::{conflict, find_table, refused};
use super::steps::job_sums_steps;

/// The record of a rank.
pub fn find(job: &MetaJob, rank: u32) -> Option<&LocalState> {
    job.local_states.iter().find(|state| state.rank == rank)
}

/// The clock at which a rank would resume.
pub fn clock_of(job: &MetaJob, rank: u32) -> u64 {
    if job_sums_steps(job) { job.step } else { job.workers.get(rank as usize).map_or(0, |own| own.clock) }
}

/// The ranks whose state a checkpoint taken now needs and the cluster lacks.
pub fn unsaved(job: &MetaJob) -> impl Iterator<Item = u32> {
    let continues = job.workers.iter().any(|worker| worker.state() == WorkerState::Live);
    let is_needed = move |state: &&LocalState| {
        let Some(worker) = job.workers.get(state.rank as usize) else { return false };
        let clock = clock_of(job, state.rank);
        // No one can supply the state of a worker that the job has gone on without.
        let is_left_behind = !counts(worker, jobs::policy(job))
            && (continues || worker.clock != clock || worker.state() == WorkerState::Done);
        clock > 0 && !is_left_behind && !state.clocks.contains(&clock)
    };
    job.local_states.iter().filter(is_needed).map(|state| state.rank)
}

/// Whether a live worker has loaded a rank's state. One that has only joined may never find it.
pub fn can_upload(job: &MetaJob, rank: u32) -> bool {
    find(job, rank).is_some_and(|state| {
        let mut holders = (0..).zip(&job.workers).filter(|(own, _)| state.shared || rank == *own);
        holders.any(|(_, worker)| worker.state() == WorkerState::Live && worker.epoch <= state.epoch)
    })
}

/// Whether the cluster lacks a state that no worker can upload.
pub fn is_stranded(job: &MetaJob) -> bool {
    unsaved(job).any(|rank| !can_upload(job, rank))
}

/// The same, even if no checkpoint needs that state, as after a worker has joined and left without loading it.
pub fn has_orphan(job: &MetaJob) -> bool {
    let is_lacking = |state: &LocalState| !state.clocks.contains(&clock_of(job, state.rank));
    job.local_states.iter().any(|state| is_lacking(state) && !can_upload(job, state.rank))
}

/// The job of a fenced worker that may still add its last state to the record of `rank`.
pub fn handed_over<'a>(state: &'a MetaState, worker: &WorkerIdentity, rank: u32) -> Option<&'a MetaJob> {
    let job =
        state.jobs.numbered(worker.job).filter(|_| state.cluster_version >= CLUSTER_VERSION_IDENTITY)?;
    let (record, current) = (find(job, rank)?, job.workers.get(worker.rank as usize)?);
    let is_last = if current.epoch == worker.epoch {
        current.state() == WorkerState::Dead
    } else {
        current.epoch > record.epoch
    };
    (is_last && worker.epoch <= record.epoch && (record.shared || rank == worker.rank)).then_some(job)
}

/// Whether a live worker keeps some local state of the job.
pub fn is_kept(job: &MetaJob) -> bool {
    job.local_states.iter().any(|state| has_keeper(job, state))
}

/// Whether a live worker could upload a state that the cluster lacks.
pub fn awaits_upload(job: &MetaJob) -> bool {
    unsaved(job).filter_map(|rank| find(job, rank)).any(|state| has_keeper(job, state))
}

fn has_keeper(job: &MetaJob, state: &LocalState) -> bool {
    let is_live = |worker: &MetaWorker| worker.state() == WorkerState::Live;
    if state.shared {
        job.workers.iter().any(is_live)
    } else {
        job.workers.get(state.rank as usize).is_some_and(is_live)
    }
}

/// # Errors
/// What is wrong with a record, whatever the job.
pub fn check(state: &LocalState) -> Result<(), String> {
    if state.encoded_len() > LOCAL_STATE_BYTES_MAX {
        return Err(format!("the record of a local state has at most {LOCAL_STATE_BYTES_MAX} bytes"));
    }
    if !state.table.starts_with(STATE_TABLE) || (state.shared && state.rank != 0) {
        return Err(format!("a local state needs a table named {STATE_TABLE}*, and rank 0 if it is shared"));
    }
    Ok(())
}

/// The bytes of the records that `new` takes the place of.
pub fn replaced_bytes(job: &MetaJob, new: &LocalState) -> usize {
    let replaced = job.local_states.iter().filter(|other| new.shared || other.rank == new.rank);
    replaced.map(Message::encoded_len).sum()
}

pub(super) fn apply_set(state: &mut MetaState, set: SetLocalStateRequest) -> MetaOutcome {
    let (Some(worker), Some(new)) = (set.worker, set.state) else {
        return refused("the request to set a local state lacks its worker or the state");
    };
    let is_fenced = set.after_fencing && handed_over(state, &worker, new.rank).is_some();
    if !is_fenced && let Err((kind, error)) = live_worker(state, &worker) {
        return of_kind(kind, error);
    }
    if state.cluster_version < CLUSTER_VERSION_WHOLE_JOBS {
        return refused(format!("local state needs cluster version {CLUSTER_VERSION_WHOLE_JOBS}"));
    }
    if let Err(error) = check(&new) {
        return refused(error);
    }
    if !new.shared && new.rank != worker.rank {
        return refused(format!("worker {} cannot set the local state of worker {}", worker.rank, new.rank));
    }
    let Some(job) = state.jobs.numbered_mut(worker.job) else {
        return refused("the job no longer exists");
    };
    let known = find(job, new.rank);
    let new = match known.filter(|_| is_fenced) {
        Some(known) => LocalState { epoch: known.epoch, shared: known.shared, ..new },
        None => LocalState { epoch: job.next_epoch, ..new },
    };
    if known.is_some_and(|known| LocalState { epoch: new.epoch, ..known.clone() } == new) {
        return MetaOutcome::default();
    }
    if known.map_or(0, |known| known.version).checked_add(1) != Some(new.version) {
        return conflict(format!("the local state of worker {} has changed: read it again", new.rank));
    }
    job.local_states.retain(|other| other.rank != new.rank && !new.shared);
    job.local_states.insert(job.local_states.partition_point(|other| other.rank < new.rank), new);
    MetaOutcome::default()
}

/// The table that holds a state of this job.
pub fn table_of<'a>(state: &'a MetaState, job: &MetaJob, local: &LocalState) -> Option<&'a MetaTable> {
    find_table(state, &Scope::of(jobs::name_of(job)).stored(&local.table)?)
}

pub(super) fn apply_mirror(state: &mut MetaState, store: StoreMirror) -> MetaOutcome {
    let StoreMirror { job, before, table, rollback, clocks, record } = store;
    let before = before.unwrap_or_default();
    let is_unchanged = state.jobs.numbered(job).is_some_and(|job| {
        job.rollback == rollback && table_of(state, job, &before).is_some_and(|known| known.number == table)
    });
    let new = LocalState { version: before.version.saturating_add(1), clocks, record, ..before.clone() };
    if let Err(error) = check(&new) {
        return refused(error);
    }
    let job = state.jobs.numbered_mut(job).filter(|_| is_unchanged);
    match job.and_then(|job| job.local_states.iter_mut().find(|known| **known == before || **known == new)) {
        Some(known) => *known = new,
        None => return conflict("the job or its local state has changed"),
    }
    MetaOutcome::default()
}

/// Called when a worker ends a step. If it does not keep the state that its predecessor kept, checkpoints must not wait for it.
pub(super) fn forget_unkept(job: &mut MetaJob, rank: u32, epoch: u64) {
    job.local_states.retain(|state| state.rank != rank || state.epoch >= epoch);
}

/// Drops the tables with the state of a job that is removed. The meta leader tells the shards.
pub(super) fn drop_tables(state: &mut MetaState, job: &MetaJob) {
    for local in &job.local_states {
        let Some(number) = table_of(state, job, local).map(|table| table.number) else { continue };
        for table in state.tables.iter_mut().filter(|table| table.number == number) {
            (table.dropped, table.active) = (true, false);
        }
        state.version += 1;
    }
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::meta_command::Command;
    use evershard_proto::v1::{
        self, Aggregation, DeadWorkerPolicy, ErrorKind, JobDefinition, MetaCommand, WorkerIdentity,
    };

    use super::*;
    use crate::state::apply;

    const TABLE: &str = "evershard.state.ml";

    fn run(state: &mut MetaState, command: Command) -> MetaOutcome {
        apply(state, MetaCommand { command: Some(command) })
    }

    fn join(state: &mut MetaState, rank: u32, nonce: u8) -> WorkerIdentity {
        let join =
            v1::JoinMetaJob { job: "ml".into(), rank, nonce: vec![nonce; 16].into(), ..Default::default() };
        run(state, Command::JoinJob(join)).worker.expect("joined")
    }

    /// A BSP job of two workers at step 7.
    fn job() -> (MetaState, [WorkerIdentity; 2]) {
        let mut state =
            MetaState { cluster_version: CLUSTER_VERSION_WHOLE_JOBS, next_table: 1, ..Default::default() };
        let definition = Some(JobDefinition {
            name: "ml".into(),
            workers: 2,
            lease_ms: 1000,
            aggregation: Aggregation::Sum.into(),
            ..Default::default()
        });
        run(&mut state, Command::CreateJob(v1::CreateJob { definition }));
        state.jobs[0].step = 7;
        let workers = [0, 1].map(|rank| join(&mut state, rank, 1));
        (state, workers)
    }

    fn set(worker: WorkerIdentity, shared: bool, version: u64, clocks: &[u64]) -> Command {
        let rank = if shared { 0 } else { worker.rank };
        let state = LocalState {
            rank,
            shared,
            version,
            clocks: clocks.to_vec(),
            table: TABLE.into(),
            ..Default::default()
        };
        Command::SetLocalState(SetLocalStateRequest {
            worker: Some(worker),
            state: Some(state),
            after_fencing: true,
        })
    }

    #[test]
    fn a_replaced_worker_uploads_until_its_successor_has_loaded_a_state() {
        let (mut state, [old, other]) = job();
        state.cluster_version = CLUSTER_VERSION_IDENTITY;
        run(&mut state, set(old, true, 1, &[]));
        end(&mut state, other);
        assert!(!is_stranded(&state.jobs[0]));
        let new = join(&mut state, 0, 2);
        assert!(is_stranded(&state.jobs[0]));
        for (worker, version) in [(old, 2), (other, 3), (old, 4), (new, 5)] {
            assert_eq!(run(&mut state, set(worker, true, version, &[7])).error, "");
        }
        assert_eq!(run(&mut state, set(old, true, 6, &[8])).kind, ErrorKind::Fenced as u32);
    }

    fn end(state: &mut MetaState, worker: WorkerIdentity) {
        run(state, Command::EndWorker(v1::EndWorker { worker: Some(worker), left: false }));
    }

    fn lacking(state: &MetaState) -> Vec<u32> {
        unsaved(&state.jobs[0]).collect()
    }

    #[test]
    fn only_a_live_worker_changes_the_version_that_it_has_read() {
        let (mut state, [first, second]) = job();
        assert_eq!(run(&mut state, set(first, true, 1, &[4])).error, "");
        assert_eq!(run(&mut state, set(first, true, 1, &[4])).error, "", "a retry");
        assert!(run(&mut state, set(second, true, 1, &[7])).conflict);
        join(&mut state, 0, 2);
        assert_eq!(run(&mut state, set(first, true, 2, &[7])).kind, ErrorKind::Fenced as u32);
        assert_eq!(lacking(&state), [0]);
        assert_eq!(run(&mut state, set(second, true, 2, &[7])).error, "");
        assert!(lacking(&state).is_empty());
    }

    #[test]
    fn a_shared_record_frees_the_bytes_of_every_rank() {
        let (mut state, workers) = job();
        for worker in workers {
            run(&mut state, set(worker, false, 1, &[7]));
        }
        let (job, own) = (&state.jobs[0], &state.jobs[0].local_states[0]);
        assert_eq!(replaced_bytes(job, own), own.encoded_len());
        let both = own.encoded_len() + job.local_states[1].encoded_len();
        assert_eq!(replaced_bytes(job, &LocalState { shared: true, ..own.clone() }), both);
    }

    #[test]
    fn ranks_that_share_their_state_wait_for_each_other() {
        let (mut state, [first, second]) = job();
        assert_eq!(jobs::policy(&state.jobs[0]), DeadWorkerPolicy::Continue);
        run(&mut state, set(second, false, 1, &[]));
        run(&mut state, set(first, true, 1, &[]));
        assert_eq!(jobs::policy(&state.jobs[0]), DeadWorkerPolicy::Wait);
        end(&mut state, first);
        assert_eq!(lacking(&state), [0]);
    }

    #[test]
    fn a_dead_worker_blocks_checkpoints_only_if_the_job_has_stopped_with_it() {
        let (mut state, [first, second]) = job();
        run(&mut state, set(first, false, 1, &[7]));
        run(&mut state, set(second, false, 1, &[]));
        assert_eq!(lacking(&state), [1]);
        end(&mut state, second);
        assert!(lacking(&state).is_empty());
        end(&mut state, first);
        assert_eq!(lacking(&state), [1]);
    }

    #[test]
    fn an_upload_is_awaited_while_a_live_worker_can_make_it() {
        let (mut state, [first, second]) = job();
        assert!(!is_kept(&state.jobs[0]));
        run(&mut state, set(first, true, 1, &[7]));
        assert!(is_kept(&state.jobs[0]) && !awaits_upload(&state.jobs[0]));
        state.jobs[0].step = 8;
        end(&mut state, first);
        assert!(awaits_upload(&state.jobs[0]), "any rank can upload a shared state");
        end(&mut state, second);
        assert!(!is_kept(&state.jobs[0]) && !awaits_upload(&state.jobs[0]));
    }

    #[test]
    fn a_record_ends_when_a_successor_trains_without_it() {
        let (mut state, [first, second]) = job();
        run(&mut state, set(second, true, 1, &[4]));
        forget_unkept(&mut state.jobs[0], 0, first.epoch);
        let successor = join(&mut state, 0, 2);
        assert_eq!(lacking(&state), [0]);
        forget_unkept(&mut state.jobs[0], 0, successor.epoch);
        assert!(state.jobs[0].local_states.is_empty());
    }

    #[test]
    fn a_mirror_is_recorded_only_over_what_its_node_has_read() {
        let (mut state, [first, _]) = job();
        let definition = Some(v1::TableDefinition { name: TABLE.into(), dim: 1, ..Default::default() });
        run(&mut state, Command::CreateTable(v1::CreateTable { definition }));
        run(&mut state, set(first, true, 1, &[]));
        let before = find(&state.jobs[0], 0).cloned();
        let store = StoreMirror { job: first.job, before, table: 1, clocks: vec![7], ..Default::default() };
        let mut conflicts = |store| run(&mut state, Command::StoreMirror(store)).conflict;
        assert!(conflicts(StoreMirror { table: 2, ..store.clone() }));
        assert!(conflicts(StoreMirror { rollback: Some(Default::default()), ..store.clone() }));
        assert!(!conflicts(store.clone()) && !conflicts(store.clone()));
        assert!(conflicts(StoreMirror { clocks: vec![8], ..store }));
        assert!(lacking(&state).is_empty());
    }

    #[test]
    fn the_table_goes_with_the_job() {
        let (mut state, [first, _]) = job();
        for name in [TABLE, "items"] {
            let definition = Some(v1::TableDefinition { name: name.into(), dim: 1, ..Default::default() });
            run(&mut state, Command::CreateTable(v1::CreateTable { definition }));
        }
        run(&mut state, set(first, true, 1, &[7]));
        run(&mut state, Command::RemoveJob(v1::RemoveMetaJob { name: "ml".into(), number: 0 }));
        assert_eq!(state.tables.iter().map(|table| table.dropped).collect::<Vec<_>>(), [true, false]);
    }
}
