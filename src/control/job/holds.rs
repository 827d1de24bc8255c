//! Holding the jobs of a namespace between two steps, for the moment of a checkpoint's cut. On the meta group's leader.
//!
//! A job that sums its steps is held by not recording that its workers arrive: then no step is published, and none is applied. A worker
//! of another job is held when it has ended its step: its pushes are acknowledged, and it is not told to go on.
//!
//! One that has pushed and waits at a barrier is in the middle of its step. Whom it waits for is not held before it has come there, too: then
//! all go on to the ends of their steps. To let everybody go and to begin again would not do: where one worker is always at the next barrier
//! when another ends its step, no hold would ever come.
//!
//! If some job is slow to stop, the others are released until it has, and are then held again for twice as long. So a stuck worker
//! delays the checkpoint and its own job, but no other job.
//!
//! Invariants:
//! - no cut has a part of a step: who has pushed since its last tick, and says so, is not held;
//! - while a hold lasts, no step of any job begins that was not under way when it began, but of whom others wait for in the middle of theirs:
//!   once all are held, nothing that a worker does changes a row. Nor what one does that was declared dead and runs on: every shard was
//!   told by then that its sessions ended;
//! - holds are volatile: a new meta leader knows of none, so whoever holds asks a quorum before it believes in its hold
//!   (`checkpoints`);
//! - a hold ends when its guard goes.
//!
//! Not here: cutting (`checkpoints`), steps and ticks (`steps`, `jobs`).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use evershard_meta::{jobs, local_state, namespaces, steps, write_marks};
use evershard_node::replica::MetaView;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::backup_problem::Kind;
use evershard_proto::v1::{BackupProblem, MetaState, WorkerIdentity, WorkerState};
use evershard_storage::mutants::Mutant;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Between two looks at whether all are held: jobs change a few times a second, and ticks come without a change.
const LOOK_EVERY: Duration = Duration::from_millis(2);

/// How long jobs first wait for another job to stop.
const FIRST_WAIT: Duration = Duration::from_millis(500);
/// After this, health names the workers that a checkpoint waits for.
const STALLED_AFTER: Duration = Duration::from_secs(3);

/// Who is held.
#[derive(Debug, Clone, Default)]
pub struct Holds {
    state: Arc<Mutex<State>>,
    /// Told when a hold begins or is over, or somebody is held no more.
    over: Arc<Notify>,
}

#[derive(Debug, Default)]
struct State {
    /// No job is in two of them.
    holds: HashMap<Scope, Hold>,
    /// Workers that have ended their step since the hold began (job, rank, epoch), and the barriers that they had come to.
    workers: HashMap<(u64, u32, u64), u64>,
    /// By job: the last barrier at which somebody waits in the middle of its step, and the rank of the first who did.
    awaited: HashMap<u64, (u64, u32)>,
    /// The job of each arrival that is being recorded.
    recording: Vec<u64>,
}

#[derive(Debug, Default)]
struct Hold {
    checkpoint: String,
    /// Those that are held now.
    jobs: HashSet<u64>,
    /// The jobs and ranks whose local state it waits for.
    wanted: HashSet<(u64, u32)>,
    /// What it has been waiting for, once that takes long.
    stalled: Option<String>,
    /// While it has released all jobs that are not slow to stop: the namespaces of the slow ones.
    narrowed_to: Option<HashSet<Scope>>,
}

/// The jobs of a scope can be held while it lives.
#[derive(Debug)]
pub(crate) struct Held {
    holds: Holds,
    scope: Scope,
}

/// An arrival is being recorded.
#[derive(Debug)]
pub(crate) struct Recording(Arc<Mutex<State>>, u64);

/// Where a job's workers are: equal before and after the cuts, or the checkpoint is not exact.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Place {
    job: u64,
    step: u64,
    publications: u64,
    is_published: bool,
    /// State, epoch, clock, barriers.
    workers: Vec<(i32, u64, u64, u64)>,
    /// Their versions.
    local_states: Vec<u64>,
    write_marks: u64,
}

impl Drop for Held {
    fn drop(&mut self) {
        self.holds.release(&self.scope, |_| true);
        self.holds.state.lock().holds.remove(&self.scope);
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        let recording = &mut self.0.lock().recording;
        recording.iter().position(|job| *job == self.1).map(|at| recording.swap_remove(at));
    }
}

impl State {
    fn is_held(&self, job: u64) -> bool {
        self.holds.values().any(|hold| hold.jobs.contains(&job))
    }

    fn overlaps(&self, scope: &Scope) -> bool {
        let claims = |hold: &Hold| {
            hold.narrowed_to.as_ref().is_none_or(|slow| slow.iter().any(|slow| slow.overlaps(scope)))
        };
        self.holds
            .iter()
            .any(|(other, hold)| other.overlaps(scope) || scope.is_all() || (other.is_all() && claims(hold)))
    }

    /// The barrier that workers of a job must have come to before they are held.
    fn awaited_barrier(&self, job: u64) -> u64 {
        self.awaited.get(&job).map_or(0, |(barrier, _)| *barrier)
    }
}

impl Holds {
    /// Claims the scope; `None` while another hold has a part of it. Its jobs are held once they are waited for.
    pub(crate) fn begin(&self, scope: &Scope, checkpoint: &str) -> Option<Held> {
        let mut state = self.state.lock();
        if state.overlaps(scope) {
            return None;
        }
        state.holds.insert(scope.clone(), Hold { checkpoint: checkpoint.to_owned(), ..Hold::default() });
        Some(Held { holds: self.clone(), scope: scope.clone() })
    }

    pub fn count(&self) -> usize {
        self.state.lock().holds.len()
    }

    /// Whether a hold has a part of the scope.
    pub(crate) fn is_held(&self, scope: &Scope) -> bool {
        self.state.lock().overlaps(scope)
    }

    /// The checkpoints that have long been waiting for workers.
    pub(crate) fn stalled(&self) -> Vec<BackupProblem> {
        let problem = |(scope, hold): (&Scope, &Hold)| {
            let (namespace, subject) = (scope.to_string(), hold.checkpoint.clone());
            Some(BackupProblem {
                kind: Kind::StalledWorker.into(),
                namespace,
                subject,
                detail: hold.stalled.clone()?,
            })
        };
        self.state.lock().holds.iter().filter_map(problem).collect()
    }

    /// Holds these jobs too. Returns whether any is new.
    fn hold(&self, scope: &Scope, jobs: impl Iterator<Item = u64>) -> bool {
        let mut state = self.state.lock();
        let hold = state.holds.get_mut(scope);
        let is_new = hold.is_some_and(|hold| jobs.filter(|job| hold.jobs.insert(*job)).count() > 0);
        drop(state);
        if is_new {
            // Idle workers of streams come to a tick only when they are asked.
            self.over.notify_waiters();
        }
        is_new
    }

    /// Lets other namespaces make checkpoints while one of the whole cluster waits for slow jobs.
    fn narrow(&self, scope: &Scope, meta: &MetaState) {
        if let Some(hold) = self.state.lock().holds.get_mut(scope) {
            let held = meta.jobs.iter().filter(|job| hold.jobs.contains(&job.number));
            hold.narrowed_to = Some(held.map(|job| Scope::of(jobs::name_of(job))).collect());
        }
    }

    /// Claims the whole scope again. Returns false while another hold has a part of it.
    fn widen(&self, scope: &Scope) -> bool {
        let holds = &mut self.state.lock().holds;
        let is_free = !scope.is_all() || holds.len() == 1;
        holds.entry(scope.clone()).and_modify(|hold| drop(hold.narrowed_to.take_if(|_| is_free)));
        is_free
    }

    fn release(&self, scope: &Scope, is_meant: impl Fn(&u64) -> bool) {
        let mut state = self.state.lock();
        let Some(hold) = state.holds.get_mut(scope) else { return };
        let released: Vec<u64> = hold.jobs.extract_if(is_meant).collect();
        state.awaited.retain(|job, _| !released.contains(job));
        if !Mutant::HeldRemembered.is_on() {
            state.workers.retain(|(job, _, _), _| !released.contains(job));
        }
        drop(state);
        if !released.is_empty() {
            self.over.notify_waiters();
        }
    }

    /// Waits until a hold is over that lasts when this is called, or begins later; or until it lets somebody go on.
    pub(crate) fn over(&self) -> impl Future<Output = ()> {
        // Made here, and not when it is first polled: it misses nothing from now on.
        self.over.notified()
    }

    /// A worker of a job that sums its steps arrives: `None` when that must wait until a hold is over.
    pub(crate) fn record(&self, job: u64) -> Option<Recording> {
        let mut state = self.state.lock();
        if state.is_held(job) {
            return None;
        }
        state.recording.push(job);
        Some(Recording(Arc::clone(&self.state), job))
    }

    /// A worker that has come to so many barriers has ended its step; whether it must wait until a hold is over.
    pub(crate) fn is_held_at_tick(&self, worker: &WorkerIdentity, barriers: u64) -> bool {
        let mut state = self.state.lock();
        let is_held = state.is_held(worker.job) && barriers >= state.awaited_barrier(worker.job);
        if is_held {
            state.workers.insert((worker.job, worker.rank, worker.epoch), barriers);
        }
        is_held
    }

    /// Whether a hold waits for this worker of a job that does not sum its steps.
    pub(crate) fn awaits_tick(&self, worker: &WorkerIdentity) -> bool {
        let state = self.state.lock();
        state.is_held(worker.job) && !state.workers.contains_key(&(worker.job, worker.rank, worker.epoch))
    }

    /// A worker has come to its barrier of this number in the middle of its step, and `waits` there, or goes on.
    pub(crate) fn meets_in_mid_step(&self, worker: &WorkerIdentity, barrier: u64, waits: bool) {
        let mut state = self.state.lock();
        let awaited = state.awaited_barrier(worker.job);
        if !waits && awaited <= barrier {
            // All have come. Whoever takes a rank that was left behind is held where it is.
            state.awaited.remove(&worker.job);
        }
        if !waits || !state.is_held(worker.job) || awaited >= barrier {
            return;
        }
        state.awaited.insert(worker.job, (barrier, worker.rank));
        state.workers.retain(|(job, _, _), barriers| *job != worker.job || *barriers >= barrier);
        drop(state);
        self.over.notify_waiters();
    }

    /// Whether a checkpoint waits for the local state of this rank.
    pub(crate) fn wants_local_state(&self, job: u64, rank: u32) -> bool {
        self.state.lock().holds.values().any(|hold| hold.wanted.contains(&(job, rank)))
    }

    /// Whether the hold waits for the local state of a live worker of this job.
    fn is_uploading(&self, scope: &Scope, state: &MetaState, job: u64) -> bool {
        let holds = self.state.lock();
        let workers = state.jobs.numbered(job).into_iter().flat_map(|known| &known.workers);
        (0..).zip(workers).any(|(rank, worker)| {
            worker.state() == WorkerState::Live
                && holds.holds.get(scope).is_some_and(|hold| hold.wanted.contains(&(job, rank)))
        })
    }

    /// Asks the held jobs that have stopped for the local state that the cluster lacks, and adds that to what is `missing`.
    fn request_local_states(&self, scope: &Scope, state: &MetaState, missing: &mut Vec<(u64, String)>) {
        let mut holds = self.state.lock();
        let Some(hold) = holds.holds.get_mut(scope) else { return };
        let mut wanted = HashSet::new();
        for job in namespaces::jobs(state, scope).filter(|job| hold.jobs.contains(&job.number)) {
            if missing.iter().any(|(late, _)| *late == job.number) {
                continue;
            }
            // The manifest marks the job as incomplete instead.
            let is_awaited = |rank: &u32| local_state::can_upload(job, *rank);
            wanted.extend(local_state::unsaved(job).filter(is_awaited).map(|rank| (job.number, rank)));
            if let Some(rank) = local_state::unsaved(job).find(is_awaited) {
                let name = scope.local(jobs::name_of(job)).unwrap_or_default();
                let what = format!(
                    "the upload of the local state of worker {rank} of job {name:?} (if its workers were \
                     killed, restart or remove the job)"
                );
                missing.push((job.number, what));
            }
        }
        let is_new = !wanted.is_subset(&hold.wanted);
        hold.wanted = wanted;
        drop(holds);
        if is_new {
            self.over.notify_waiters();
        }
    }

    /// What is waited for until the held jobs stand between two steps, each with its job or 0.
    fn missing(&self, scope: &Scope, state: &MetaState) -> Vec<(u64, String)> {
        let holds = self.state.lock();
        let mut missing = Vec::new();
        let is_held = |job| holds.holds.get(scope).is_some_and(|hold| hold.jobs.contains(&job));
        for job in namespaces::jobs(state, scope).filter(|job| is_held(job.number)) {
            let name = scope.local(jobs::name_of(job)).unwrap_or_default();
            if job.definition.as_ref().is_some_and(steps::sums_steps) {
                let is_decided = state.decisions.iter().any(|decision| decision.job == job.number);
                let is_ending = is_decided || write_marks::is_awaited(job);
                if job.publication.is_some() || is_ending || holds.recording.contains(&job.number) {
                    missing.push((job.number, format!("step {} of job {name:?}", job.step)));
                }
                continue;
            }
            for (rank, worker) in (0..).zip(&job.workers) {
                let is_held = holds.workers.contains_key(&(job.number, rank, worker.epoch));
                if worker.state() != WorkerState::Live || is_held {
                    continue;
                }
                let mut who = format!("worker {rank} of job {name:?}");
                if holds.awaited.get(&job.number).is_some_and(|(_, first)| *first == rank) {
                    let others = jobs::waits_for(job, rank);
                    who += &format!(
                        " (in the middle of its step, it waits at a barrier for workers {others:?})"
                    );
                }
                missing.push((job.number, who));
            }
        }
        let is_removed = |number| state.jobs.numbered(number).is_none();
        if state.decisions.iter().any(|decision| is_removed(decision.job)) {
            missing.push((0, "a step of a removed job".into()));
        }
        // Whoever is gone may push still to shards that were not told: to one before its cut, and to another behind it.
        if state.sessions.iter().any(|session| session.ending) {
            missing.push((0, "a session of a worker that is gone".into()));
        }
        missing
    }

    /// Waits until every job is held, and answers the state in which they are; or, after the deadline, who was waited for; or at once that
    /// another term has begun. Whoever came or went on since is not held: that shows when this state is compared with a later one.
    pub(crate) async fn wait_until_held(
        &self,
        view: &MetaView,
        held: &Held,
        deadline: Instant,
    ) -> Result<Arc<MetaState>, String> {
        let term = view.led_meta_term();
        let leads = || term.is_some() && view.led_meta_term() == term;
        self.wait(&held.scope, || view.meta_state(), leads, deadline).await
    }

    /// Looks again and again at the state as it is `now`, and answers the one in which every job was seen to be held. Gives up when this
    /// node leads no more: workers are told to go on by another, which knows of no hold.
    async fn wait(
        &self,
        scope: &Scope,
        now: impl Fn() -> Arc<MetaState>,
        leads: impl Fn() -> bool,
        deadline: Instant,
    ) -> Result<Arc<MetaState>, String> {
        let started = Instant::now();
        // `None` while only the jobs that are slow to stop are held.
        let (mut all_until, mut wait) = (Some(started + FIRST_WAIT), FIRST_WAIT);
        loop {
            let state = now();
            if all_until.is_some() && self.hold(scope, namespaces::jobs(&state, scope).map(|job| job.number))
            {
                // The state must be from after that.
                continue;
            }
            let mut missing = self.missing(scope, &state);
            self.request_local_states(scope, &state, &mut missing);
            let (late, missing): (Vec<u64>, Vec<String>) = missing.into_iter().unzip();
            match all_until {
                Some(_) if late.is_empty() => return Ok(state),
                Some(until) if Instant::now() < until => {}
                None if late.is_empty() && !self.widen(scope) => {}
                None if late.is_empty() => {
                    wait *= 2;
                    all_until = Some(Instant::now() + wait);
                    continue;
                }
                _ => {
                    all_until = None;
                    // A job that continued would have to upload its local state again.
                    let keeps_state = |job: &u64| {
                        state.jobs.iter().any(|known| known.number == *job && !known.local_states.is_empty())
                    };
                    let are_uploading = late.iter().all(|job| self.is_uploading(scope, &state, *job));
                    self.release(scope, |job| !(late.contains(job) || (are_uploading && keeps_state(job))));
                    self.narrow(scope, &state);
                }
            }
            let missing = missing.join(", ");
            if let Some(hold) = self.state.lock().holds.get_mut(scope) {
                hold.stalled = (started.elapsed() > STALLED_AFTER).then(|| missing.clone());
            }
            if !leads() {
                return Err("this node is no longer the meta group's leader".into());
            }
            if Instant::now() >= deadline {
                return Err(format!("{missing} did not end yet"));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

/// Where all workers are.
pub(crate) fn places(state: &MetaState) -> Vec<Place> {
    let place = |job: &evershard_proto::v1::MetaJob| Place {
        job: job.number,
        step: job.step,
        publications: job.publications,
        is_published: job.publication.is_some(),
        workers: job.workers.iter().map(|w| (w.state, w.epoch, w.clock, w.barriers)).collect(),
        local_states: job.local_states.iter().map(|local| local.version).collect(),
        write_marks: job.write_marks.map_or(0, |marks| marks.count),
    };
    state.jobs.iter().map(place).collect()
}

#[cfg(test)]
mod looks;
#[cfg(test)]
mod tests {
    use evershard_proto::v1::{Aggregation, JobDefinition, MetaJob, MetaWorker, StepPublication};

    use super::looks::{begin, look};
    use super::*;

    fn state(aggregation: Aggregation, published: bool) -> MetaState {
        let definition = JobDefinition { aggregation: aggregation.into(), ..Default::default() };
        let worker = MetaWorker { epoch: 5, state: WorkerState::Live.into(), ..Default::default() };
        let job = MetaJob {
            number: 1,
            definition: Some(definition),
            workers: vec![worker],
            publication: published.then(StepPublication::default),
            ..Default::default()
        };
        MetaState { jobs: vec![job].into(), ..Default::default() }
    }

    #[test]
    fn a_job_that_sums_is_held_when_nothing_of_it_is_published_or_being_recorded() {
        let holds = Holds::default();
        let recording = holds.record(1).expect("nothing is held");
        let held = begin(&holds).expect("nothing is held");
        assert!(begin(&holds).is_none() && holds.record(1).is_none());
        let state_of = |published| state(Aggregation::Sum, published);
        assert!(look(&holds, &state_of(false)).is_err(), "an arrival may publish the step");
        drop(recording);
        assert!(look(&holds, &state_of(true)).is_err());
        assert_eq!(look(&holds, &state_of(false)), Ok(()));
        drop(held);
        assert!(holds.record(1).is_some() && begin(&holds).is_some());
    }

    #[tokio::test]
    async fn whoever_waits_hears_that_a_hold_is_over() {
        let holds = Holds::default();
        let held = begin(&holds).expect("nothing is held");
        let over = holds.over();
        assert!(holds.is_held(&Scope::all()));
        drop(held);
        assert!(!holds.is_held(&Scope::all()));
        tokio::time::timeout(Duration::from_mins(1), over).await.expect("told");
    }

    #[test]
    fn another_job_is_held_when_each_live_incarnation_has_ended_its_step() {
        let holds = Holds::default();
        let worker = |epoch| WorkerIdentity { job: 1, rank: 0, epoch };
        assert!(!holds.is_held_at_tick(&worker(5), 0));
        let held = begin(&holds).expect("nothing is held");
        let state = state(Aggregation::Apart, false);
        assert!(look(&holds, &state).is_err(), "what was before the hold does not count");
        assert!(holds.is_held_at_tick(&worker(4), 0));
        assert!(look(&holds, &state).is_err(), "an earlier incarnation");
        assert!(holds.is_held_at_tick(&worker(5), 0));
        assert_eq!(look(&holds, &state), Ok(()));
        drop(held);
        assert!(!holds.is_held_at_tick(&worker(5), 0));
    }
}
