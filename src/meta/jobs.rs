//! Jobs in the meta group's state: who has which rank, how far everyone is, and who may go on.
//!
//! A worker is an incarnation: (job, rank, epoch). Taking a rank gives a new epoch, so that whoever had the rank before is
//! told from whoever has it now. The sessions of a worker belong to its epoch, and end with it.
//!
//! Invariants:
//! - epochs only grow, over all ranks of a job and all incarnations of it;
//! - a clock never goes back, whoever has the rank: a replacement goes on with the clock and the cursor of the last tick;
//! - only the live incarnation of a rank moves its clock;
//! - whose rank is taken, or whose lease ended, has every session of it marked as ending in the same step.
//!
//! Pure, as all of the meta state: when a lease is over is its leader's decision, and comes as a command.
//!
//! Not here: leases, waiting, telling the shards of ended sessions (`job::coordinator`).

use evershard_proto::cluster_version::CLUSTER_VERSION_SAFE_DEFAULTS;
use evershard_proto::cluster_version::{CLUSTER_VERSION_IDENTITY, CLUSTER_VERSION_RESTORES};
use evershard_proto::limits::{
    CURSOR_BYTES_MAX, JOBS_MAX, STORED_JOBS_MAX, WORKER_NAME_BYTES_MAX, WORKERS_MAX,
};
use evershard_proto::namespace::split;
use evershard_proto::v1::{
    self, DeadWorkerPolicy, ErrorKind, JobDefinition, MetaJob, MetaOutcome, MetaState, MetaWorker,
    WorkerIdentity, WorkerState,
};

use super::job_definition::in_words;
pub use super::job_definition::{CHECKPOINT_EVERY_MS_MIN, check_definition};
use super::state::{conflict, refused};
use super::steps::{job_sums_steps, publish_on_arrival, sums_steps};
use super::{launches, partitions, progress};

/// Why a worker's call is refused.
pub(super) fn of_kind(kind: ErrorKind, error: String) -> MetaOutcome {
    MetaOutcome { kind: kind as u32, ..refused(error) }
}

/// A job by its name.
#[must_use]
pub fn find_job<'a>(state: &'a MetaState, name: &str) -> Option<&'a MetaJob> {
    state.jobs.iter().find(|job| name_of(job) == name)
}

pub fn name_of(job: &MetaJob) -> &str {
    job.definition.as_ref().map_or("", |definition| &definition.name)
}

/// The worker of an identity, if it has its rank and the job goes on.
///
/// # Errors
/// FENCED, JOB_ABORTED or UNKNOWN_JOB, for people.
pub fn live_worker<'a>(
    state: &'a MetaState,
    identity: &WorkerIdentity,
) -> Result<(&'a MetaJob, &'a MetaWorker), (ErrorKind, String)> {
    let Some(job) = state.jobs.numbered(identity.job) else {
        if let Some(job) = state.jobs.iter().find(|job| job.former_numbers.contains(&identity.job)) {
            return Err(restored(job, identity));
        }
        return Err((ErrorKind::UnknownJob, format!("job number {} no longer exists", identity.job)));
    };
    let (name, rank, epoch) = (split(name_of(job)).1, identity.rank, identity.epoch);
    let worker = job.workers.get(rank as usize);
    match worker {
        Some(worker) if worker.epoch == epoch && worker.state() == WorkerState::Live => {
            if !job.aborted.is_empty() {
                return Err((ErrorKind::JobAborted, format!("job {name:?} was aborted: {}", job.aborted)));
            }
            Ok((job, worker))
        }
        Some(worker) if worker.epoch == epoch && worker.state() == WorkerState::Dead => {
            let what = format!(
                "worker {rank} of job {name:?} is fenced: its lease expired (epoch {epoch}); join again"
            );
            Err((ErrorKind::Fenced, what))
        }
        Some(worker) if worker.epoch == epoch => {
            Err((ErrorKind::Fenced, format!("worker {rank} of job {name:?} has left (epoch {epoch})")))
        }
        // Only a restore changes the epoch without a join.
        Some(worker) if worker.nonce.is_empty() && job.rollback.is_some() => Err(restored(job, identity)),
        Some(worker) => {
            let what = format!(
                "worker {rank} of job {name:?} is fenced: another worker joined with its rank (epoch {}; \
                 this one has epoch {epoch}). Give each process its own rank",
                worker.epoch
            );
            Err((ErrorKind::Fenced, what))
        }
        None => Err((ErrorKind::Invalid, format!("job {name:?} has no rank {rank}"))),
    }
}

fn restored(job: &MetaJob, worker: &WorkerIdentity) -> (ErrorKind, String) {
    let clock = job.rollback.map_or(0, |rollback| rollback.step);
    let point = match progress::position(job).filter(|_| !runs(job)) {
        Some(position) => format!("step {}", position.step),
        None => format!("clock {clock}"),
    };
    let what = format!(
        "worker {} of job {:?} is fenced, because its job was restored from a checkpoint (to {point}): start it again",
        worker.rank,
        split(name_of(job)).1
    );
    (ErrorKind::Fenced, what)
}

/// What happens when a worker dies. Ranks that share their local state cannot continue without each other.
pub(super) fn policy(job: &MetaJob) -> DeadWorkerPolicy {
    match job.definition.as_ref().map(JobDefinition::dead_worker).unwrap_or_default() {
        DeadWorkerPolicy::Continue if job.local_states.first().is_some_and(|state| state.shared) => {
            DeadWorkerPolicy::Wait
        }
        policy => policy,
    }
}

/// Whether others wait for a worker: one that nobody ever was is still to come.
pub(super) fn counts(worker: &MetaWorker, policy: DeadWorkerPolicy) -> bool {
    match worker.state() {
        WorkerState::Absent | WorkerState::Live => true,
        WorkerState::Dead => policy == DeadWorkerPolicy::Wait,
        WorkerState::Done => worker.is_awaited,
    }
}

/// The clock of the slowest worker that counts, `None` when none does.
#[must_use]
pub fn slowest(job: &MetaJob) -> Option<u64> {
    let policy = policy(job);
    job.workers.iter().filter(|worker| counts(worker, policy)).map(|worker| worker.clock).min()
}

/// The barriers that a rank had come to when its cursor was recorded. Whoever takes the rank goes on from there, and comes to the
/// later ones again; for the others the rank has come to them already.
#[must_use]
pub fn barriers_at_cursor(worker: &MetaWorker) -> u64 {
    worker.barriers.saturating_sub(worker.barriers_in_step)
}

/// Ranks that `rank` must wait for before it may go on: those that are more than the staleness behind it, and those that
/// have not come to its last barrier.
#[must_use]
pub fn waits_for(job: &MetaJob, rank: u32) -> Vec<u32> {
    waits_at(job, rank, job.workers.get(rank as usize).map_or(0, |own| own.barriers))
}

/// The same at the barrier of this number, which is not the rank's last when its former incarnation came further.
#[must_use]
pub fn waits_at(job: &MetaJob, rank: u32, barrier: u64) -> Vec<u32> {
    let Some(definition) = &job.definition else { return Vec::new() };
    let Some(own) = job.workers.get(rank as usize) else { return Vec::new() };
    let policy = policy(job);
    let is_behind = |worker: &MetaWorker| {
        if sums_steps(definition) {
            // Barriers are matched within the step, because a rank may have missed earlier steps and their barriers.
            let in_step = barrier.saturating_sub(barriers_at_cursor(own));
            return !worker.arrived && (own.arrived || worker.barriers_in_step < in_step);
        }
        let lags = !definition.asynchronous
            && own.clock.saturating_sub(worker.clock) > u64::from(definition.staleness);
        lags || worker.barriers < barrier
    };
    (0..)
        .zip(&job.workers)
        .filter(|(other, worker)| *other != rank && counts(worker, policy) && is_behind(worker))
        .map(|(other, _)| other)
        .collect()
}

pub(super) fn apply_create(state: &mut MetaState, create: v1::CreateJob) -> MetaOutcome {
    let Some(mut definition) = create.definition else { return refused("create_job without a definition") };
    if state.cluster_version < CLUSTER_VERSION_RESTORES {
        // As builds see the command that know no schedules: all must make the same of it.
        definition.checkpoints = None;
    }
    if let Err(error) = check_definition(&definition) {
        return refused(error);
    }
    if let Some(job) = state.jobs.find_mut(|job| name_of(job) == definition.name) {
        let known = job.definition.get_or_insert_default();
        // Its schedule is no part of what it is.
        let asked = JobDefinition {
            checkpoints: known.checkpoints.clone(),
            retention: known.retention,
            ..definition.clone()
        };
        if *known != asked {
            return conflict(format!(
                "job {:?} exists with another definition: it has {}, asked for was {}",
                split(&definition.name).1,
                in_words(known),
                in_words(&definition)
            ));
        }
        if let Some(schedule) = &definition.checkpoints {
            if schedule.url != job.paused_url {
                job.paused_url.clear();
            }
            job.schedule_progress.iter_mut().for_each(|progress| progress.is_inherited = false);
            (known.checkpoints, known.retention) = (definition.checkpoints, definition.retention);
        }
        return MetaOutcome::default();
    }
    if state.jobs.len() >= stored_max(state) {
        return refused(format!("the cluster has {} jobs already: remove some", stored_max(state)));
    }
    if let Some(refused) = super::namespaces::check_one_more_job(state, &definition.name) {
        return refused;
    }
    // Its first worker would be refused, and leave the job behind.
    if let Some(refused) = check_one_more_running(state) {
        return refused;
    }
    state.next_job += 1;
    let workers = vec![MetaWorker::default(); definition.workers as usize];
    let job = MetaJob { number: state.next_job, definition: Some(definition), workers, ..Default::default() };
    state.jobs.push(job);
    MetaOutcome::default()
}

fn runs(job: &MetaJob) -> bool {
    job.workers.iter().any(|worker| worker.state() == WorkerState::Live)
}

fn check_one_more_running(state: &MetaState) -> Option<MetaOutcome> {
    (state.jobs.iter().filter(|job| runs(job)).count() >= JOBS_MAX)
        .then(|| refused(format!("{JOBS_MAX} jobs are running already: wait until one has stopped")))
}

/// A rank that has left and returns begins a new round, in which the other ranks are waited for as at the first start.
fn await_the_others(job: &mut MetaJob, rank: u32) {
    let Some(own) = job.workers.get_mut(rank as usize).filter(|own| own.state() == WorkerState::Done) else {
        return;
    };
    if std::mem::take(&mut own.is_awaited)
        || !job_sums_steps(job)
        || policy(job) == DeadWorkerPolicy::Continue
    {
        return;
    }
    let is_idle = !runs(job);
    let step = job.step;
    let ranks = job.definition.as_ref().map_or(0, |definition| definition.workers);
    for (other, worker) in (0..ranks).zip(&mut job.workers) {
        // In a running job, a rank that left at an earlier step has finished its part.
        worker.is_awaited |= other != rank && (is_idle || worker.clock == step);
    }
}

pub(super) fn apply_join(state: &mut MetaState, join: v1::JoinMetaJob) -> MetaOutcome {
    let name = &join.job;
    if let Some(Err(fenced)) = join.seating.as_ref().map(|seating| launches::check_seating(state, seating)) {
        return of_kind(ErrorKind::Fenced, fenced);
    }
    let Some(at) = state.jobs.iter().position(|job| name_of(job) == name) else {
        return of_kind(ErrorKind::UnknownJob, format!("there is no job {name:?}"));
    };
    if join.name.len() > WORKER_NAME_BYTES_MAX || join.nonce.len() != 16 {
        return refused(format!(
            "a worker has a nonce of 16 bytes and a name of at most {WORKER_NAME_BYTES_MAX}"
        ));
    }
    if !runs(&state.jobs[at])
        && let Some(refused) = check_one_more_running(state)
    {
        return refused;
    }
    let awaits_returns = state.cluster_version >= CLUSTER_VERSION_SAFE_DEFAULTS;
    let job = &mut state.jobs[at];
    if !job.aborted.is_empty() {
        return of_kind(ErrorKind::JobAborted, format!("job {name:?} was aborted: {}", job.aborted));
    }
    let number = job.number;
    let joining_clock = if job_sums_steps(job) { Some(job.step) } else { slowest(job) };
    let count = job.workers.len();
    if join.rank as usize == count && join.rank < WORKERS_MAX {
        // One more: it begins with the slowest, so that it is neither waited for at once nor ahead.
        let (clock, barriers) = (
            joining_clock.unwrap_or_else(|| job.workers.iter().map(|worker| worker.clock).max().unwrap_or(0)),
            job.workers.iter().map(|worker| worker.barriers).max().unwrap_or(0),
        );
        job.workers.push(MetaWorker { clock, barriers, ..MetaWorker::default() });
    }
    if awaits_returns {
        await_the_others(job, join.rank);
    }
    let sums = job_sums_steps(job);
    let Some(worker) = job.workers.get_mut(join.rank as usize) else {
        return refused(format!(
            "job {name:?} has ranks 0 to {}; the next that may be added is {count}, not {}",
            count - 1,
            join.rank
        ));
    };
    let identity = |epoch| WorkerIdentity { job: number, rank: join.rank, epoch };
    if worker.nonce == join.nonce && worker.state() == WorkerState::Live {
        return MetaOutcome { worker: Some(identity(worker.epoch)), ..MetaOutcome::default() };
    }
    let former = identity(worker.epoch);
    job.next_epoch += 1;
    worker.epoch = job.next_epoch;
    worker.set_state(WorkerState::Live);
    worker.nonce = join.nonce;
    worker.name = join.name;
    worker.follows_splits = join.follows_splits;
    worker.former_lease_ms = 0;
    worker.arrived = false;
    if let Some(step) = sums.then_some(job.step) {
        // What was summed without it is over: it goes on where the others are, with its own data.
        worker.clock = step;
    }
    let joined = identity(worker.epoch);
    end_sessions(state, &former, true);
    launches::note_join(state, name, join.seating.as_ref());
    MetaOutcome { worker: Some(joined), ..MetaOutcome::default() }
}

/// Marks the sessions of a worker as ending. The late ones end only if it `is_replaced`.
fn end_sessions(state: &mut MetaState, worker: &WorkerIdentity, is_replaced: bool) {
    for session in state.sessions.iter_mut() {
        session.ending |= session.worker.as_ref() == Some(worker) && (is_replaced || !session.is_late);
    }
}

pub(super) fn apply_tick(state: &mut MetaState, tick: v1::RecordTick) -> MetaOutcome {
    let Some(identity) = tick.worker else { return refused("a tick without a worker") };
    if let Err((kind, error)) = live_worker(state, &identity) {
        return of_kind(kind, error);
    }
    if tick.cursor.len() > CURSOR_BYTES_MAX {
        return refused(format!("a cursor has at most {CURSOR_BYTES_MAX} bytes, not {}", tick.cursor.len()));
    }
    let Some(job) = state.jobs.numbered_mut(identity.job) else {
        return refused("the job no longer exists");
    };
    let mut tick = tick;
    if job_sums_steps(job) {
        let clock = job.workers[identity.rank as usize].clock;
        if tick.clock > clock {
            return refused("the job uses synchronous (BSP) steps: end them with ArriveAtStep");
        }
        // Who came too late for a step does not know yet that it is over.
        tick.clock = clock;
    }
    let worker = &mut job.workers[identity.rank as usize];
    let follows = |known: u64, told: u64| told == known || Some(told) == known.checked_add(1);
    // A call whose answer was lost, overtaken by the next.
    if tick.clock < worker.clock || tick.barriers < worker.barriers {
        return MetaOutcome::default();
    }
    if !follows(worker.clock, tick.clock) || !follows(worker.barriers, tick.barriers) {
        return refused(format!(
            "worker {} cannot tick to clock {} and barrier {}: it is at {} and {}",
            identity.rank, tick.clock, tick.barriers, worker.clock, worker.barriers
        ));
    }
    let ends_step = tick.clock > worker.clock;
    if ends_step {
        let holder = partitions::holder_of(&identity);
        if let Err(refusal) = partitions::stage(&mut job.data, holder, &tick.progress) {
            return refused(refusal);
        }
        partitions::commit(&mut job.data, &[holder]);
        worker.cursor = tick.cursor;
        worker.barriers_in_step = 0;
    } else {
        worker.barriers_in_step = worker.barriers_in_step.saturating_add(tick.barriers - worker.barriers);
    }
    worker.clock = tick.clock;
    worker.barriers = tick.barriers;
    if ends_step {
        super::local_state::forget_unkept(job, identity.rank, identity.epoch);
    }
    MetaOutcome::default()
}

pub(super) fn apply_end_worker(state: &mut MetaState, end: &v1::EndWorker) -> MetaOutcome {
    let Some(identity) = end.worker else { return refused("the request to end a worker names no worker") };
    let Some(job) = state.jobs.numbered_mut(identity.job) else {
        return MetaOutcome::default();
    };
    let policy = policy(job);
    let Some(worker) = job.workers.get_mut(identity.rank as usize) else { return MetaOutcome::default() };
    // Somebody else has the rank meanwhile, or it ended already.
    if worker.epoch != identity.epoch || worker.state() != WorkerState::Live {
        return MetaOutcome::default();
    }
    worker.set_state(if end.left { WorkerState::Done } else { WorkerState::Dead });
    if end.left {
        // Its part is done: nobody does any of it again.
        worker.barriers_in_step = 0;
    }
    if !end.left && policy == DeadWorkerPolicy::Abort && job.aborted.is_empty() {
        job.aborted = format!("worker {} was not heard of for its lease", identity.rank);
    }
    job.workers[identity.rank as usize].arrived = false;
    // The others may have waited for it alone.
    publish_on_arrival(state.cluster_version, job, false);
    end_sessions(state, &identity, false);
    MetaOutcome::default()
}

pub(super) fn apply_remove(state: &mut MetaState, remove: &v1::RemoveMetaJob) -> MetaOutcome {
    if remove.number != 0 && state.jobs.numbered(remove.number).is_none() {
        return MetaOutcome::default();
    }
    let is_meant = |job: &MetaJob| name_of(job) == remove.name && [0, job.number].contains(&remove.number);
    let Some(at) = state.jobs.iter().position(is_meant) else {
        return of_kind(ErrorKind::UnknownJob, format!("there is no job {:?}", remove.name));
    };
    let job = take(state, at);
    super::local_state::drop_tables(state, &job);
    MetaOutcome::default()
}

/// Removes the job at this position, and ends the sessions of its workers.
pub(super) fn take(state: &mut MetaState, at: usize) -> MetaJob {
    let job = state.jobs.remove(at);
    for session in state.sessions.iter_mut() {
        session.ending |= session.worker.as_ref().is_some_and(|worker| worker.job == job.number);
    }
    job
}

/// A job as people and programs see it.
#[must_use]
pub fn describe(job: &MetaJob, with_cursors: bool) -> v1::JobDescription {
    let describe = |(rank, worker): (u32, &MetaWorker)| v1::WorkerDescription {
        rank,
        state: worker.state,
        epoch: worker.epoch,
        clock: worker.clock,
        barriers: worker.barriers,
        cursor: if with_cursors { worker.cursor.clone() } else { Default::default() },
        name: worker.name.clone(),
        waits_for: if worker.state() == WorkerState::Live { waits_for(job, rank) } else { Vec::new() },
        // The meta leader adds the rest.
        ..Default::default()
    };
    v1::JobDescription {
        definition: job.definition.clone(),
        workers: (0..).zip(&job.workers).map(describe).collect(),
        aborted: job.aborted.clone(),
        number: job.number,
        stream: super::streams::describe(job),
        position: progress::position(job),
        is_state_stored: !job.local_states.is_empty() && super::local_state::unsaved(job).next().is_none(),
        // The meta leader adds the rest.
        ..Default::default()
    }
}

/// How many jobs the cluster may have, running or not.
pub(super) fn stored_max(state: &MetaState) -> usize {
    if state.cluster_version >= CLUSTER_VERSION_IDENTITY { STORED_JOBS_MAX } else { JOBS_MAX }
}

#[cfg(test)]
mod tests;
