//! Jobs at the meta group's leader: workers join and tick here, wait here for one another, and are dead when they were not
//! heard of here for their lease.
//!
//! Invariants:
//! - a worker that waits is heard of as long as its call lasts;
//! - a call waits for a bounded time, and its worker asks again: nobody waits at a node that does not lead any more;
//! - a rank is given only when no shard takes a push of whoever had it before.
//!
//! Not here: what the commands do (`meta::jobs`), and when a lease ends (`leases`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_health::display_name;
use evershard_meta::capacity::WORKER_BYTES;
use evershard_meta::lease::lease_ms;
use evershard_meta::{jobs, launches, steps, streams};
use evershard_node::error::RequestError;
use evershard_node::group::{Proposer, expect_job_room, expect_short, expect_short_name};
use evershard_node::replica::{MetaView, Replicas};
use evershard_process::ticker::sleep_unless;
use evershard_proto::limits::{CURSOR_BYTES_MAX, OPEN_PARTITIONS_MAX, WORKER_NAME_BYTES_MAX};
use evershard_proto::namespace::Scope;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    self, EndWorker, ErrorKind, JobDefinition, JobDescription, JoinJobReply, JoinJobRequest, JoinMetaJob,
    MetaState, RecordTick, TickReply, TickRequest, WorkerIdentity, WorkerState,
};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::holds::Holds;
use super::leases::Leases;
use super::sessions::Sessions;

const LEASES_PAUSE: Duration = Duration::from_millis(200);
const SESSIONS_PAUSE: Duration = Duration::from_secs(5);

/// For what is recorded through the log.
pub(super) const RECORD_WITHIN: Duration = Duration::from_secs(5);
/// The same, by the agent.
const AGENT_WITHIN: Duration = Duration::from_secs(1);
/// A call waits no longer than this for other workers: then its worker asks again.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(5);
/// A waiting call looks this often whether its node still leads.
pub(super) const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Of what tells one incarnation of a worker from another.
const NONCE_BYTES: usize = 16;
const CURSOR_ALLOWANCE_BYTES: usize = 64 << 10;

/// In what an existing job may differ from the one that is asked for.
#[derive(Debug, Clone, Copy)]
pub enum JobChange {
    None,
    Workers,
    Lease,
}

/// Serves jobs and their workers.
#[derive(new)]
pub struct JobCoordinator {
    replicas: Arc<Replicas>,
    leases: Arc<Leases>,
    holds: Holds,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    sessions: Arc<Sessions>,
    /// By how many bytes cursors may grow before the sizes of all jobs are summed again.
    #[new(default)]
    cursor_allowance: Mutex<usize>,
}

impl JobCoordinator {
    /// Runs until `stop`: on the meta leader, ends the workers and sessions whose leases expired.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut sessions_at = Instant::now() + SESSIONS_PAUSE;
        while sleep_unless(&stop, LEASES_PAUSE).await {
            if self.view.ready_term().is_none() {
                continue;
            }
            self.end_dead_workers().await;
            if Instant::now() >= sessions_at {
                self.sessions.expire_sessions().await;
                sessions_at = Instant::now() + SESSIONS_PAUSE;
            }
        }
    }

    /// Creates a job, or finds it as defined. May be asked of any node.
    ///
    /// # Errors
    /// INVALID, also when this node cannot write to the target of a new schedule; CONFLICT, UNAVAILABLE.
    pub async fn create_job(
        &self,
        definition: JobDefinition,
        change: JobChange,
        check_schedule: impl Future<Output = Result<(), RequestError>>,
    ) -> Result<(), RequestError> {
        self.view.require_cluster()?;
        expect_short_name(&definition.name)?;
        jobs::check_definition(&definition).map_err(|what| RequestError::new(ErrorKind::Invalid, what))?;
        let state = self.view.meta_state();
        let workers = jobs::find_job(&state, &definition.name).map_or(0, |job| job.workers.len());
        expect_job_room(&state, workers * WORKER_BYTES, definition.workers as usize * WORKER_BYTES)?;
        check_schedule.await?;
        let create = v1::CreateJob { definition: Some(definition) };
        let create = match change {
            JobChange::None => Command::CreateJob(create),
            JobChange::Workers => Command::ResizeJob(create),
            JobChange::Lease => Command::ReplaceLease(create),
        };
        self.proposer.propose_meta(create, Instant::now() + RECORD_WITHIN).await.map(|_| ())
    }

    /// Removes a job; its workers are fenced. May be asked of any node.
    ///
    /// # Errors
    /// UNKNOWN_JOB, UNAVAILABLE; INVALID for what is no job's name.
    pub async fn remove_job(&self, name: String, number: Option<u64>) -> Result<(), RequestError> {
        self.view.require_cluster()?;
        expect_short_name(&name)?;
        let state = self.view.meta_state();
        // A proposal is retried too, so it names the job that the meta leader knows now.
        let current = jobs::find_job(&state, &name).filter(|_| self.view.leads_meta()).map(|job| job.number);
        let number = number.or(current).unwrap_or(0);
        let remove = Command::RemoveJob(v1::RemoveMetaJob { name, number });
        self.proposer.propose_meta(remove, Instant::now() + RECORD_WITHIN).await.map(|_| ())
    }

    /// The jobs there are, or the one of a name, as the meta leader knows them.
    ///
    /// # Errors
    /// NOT_LEADER elsewhere.
    pub async fn jobs_here(
        &self,
        scope: &Scope,
        name: &str,
        with_cursors: bool,
    ) -> Result<Vec<JobDescription>, RequestError> {
        self.view.expect_current().await?;
        self.view.await_handover(scope).await?;
        let state = self.view.meta_state();
        let named = |job: &&v1::MetaJob| {
            name.is_empty() || job.definition.as_ref().is_some_and(|definition| definition.name == name)
        };
        Ok(state.jobs.iter().filter(named).map(|job| jobs::describe(job, with_cursors)).collect())
    }

    /// Gives a rank to a new incarnation of its worker. When this has returned, no shard takes a push of the one before.
    ///
    /// # Errors
    /// NOT_LEADER elsewhere; UNKNOWN_JOB, JOB_ABORTED, INVALID; UNAVAILABLE: the rank is taken or not, and the same call may
    /// be made again.
    pub async fn join_job_here(
        &self,
        request: JoinJobRequest,
        follows_splits: bool,
    ) -> Result<JoinJobReply, RequestError> {
        self.view.leading_meta()?;
        let deadline = Instant::now() + RECORD_WITHIN;
        let JoinJobRequest { job, rank, nonce, name, seating } = request;
        expect_short_name(&job)?;
        let scope = Scope::of(&job);
        expect_short("a worker's name", name.len(), WORKER_NAME_BYTES_MAX)?;
        expect_short("a worker's nonce", nonce.len(), NONCE_BYTES)?;
        // The launch's name bounds the field's size.
        let seating = seating.filter(|it| launches::find(&self.view.meta_state(), &it.launch).is_some());
        let join = Command::JoinJob(JoinMetaJob { job, rank, nonce, name, follows_splits, seating });
        let outcome = self.proposer.propose_meta(join, deadline).await?;
        let worker = outcome.worker.ok_or_else(|| {
            RequestError::new(ErrorKind::Internal, "the meta group's reply to a join contains no worker")
        })?;
        // Another leader may have recorded it: then this node's state may not have it yet, nor the sessions that end with it.
        self.view.leading_meta()?;
        // An unsafe recovery may have lost who had the rank, and its sessions with it: then all that nobody knows of are to end, too. None has the
        // number 0, with which the shards are told in any case.
        let has_lost_some = !self.view.meta_state().skipped_groups.is_empty();
        let unknown = if has_lost_some { vec![0] } else { Vec::new() };
        // The worker renews its lease once it knows that it has one: until then this call does.
        let mut ended = std::pin::pin!(self.sessions.end_sessions(unknown, deadline));
        loop {
            self.leases.workers.renew(worker);
            if let Ok(ended) = tokio::time::timeout(LOOK_EVERY, ended.as_mut()).await {
                ended?;
                break;
            }
        }
        self.view.await_handover(&scope).await?;
        // A decided step ends without its workers. Repeating it would read rows that it has changed, and ranks that join one
        // after another would start at different clocks.
        let is_settled = |job: &v1::MetaJob| job.publication.is_none() || job.ballot == 0;
        if !self.watch_job(&worker, deadline, |job| (is_settled(job), is_settled(job))).await? {
            let what = "the job's last step is still being applied: try again";
            return Err(RequestError::new(ErrorKind::Unavailable, what).retry_soon());
        }
        let state = self.view.meta_state();
        let (job, known) = live(&state, &worker)?;
        Ok(JoinJobReply {
            worker: Some(worker),
            clock: known.clock,
            barriers: jobs::barriers_at_cursor(known),
            cursor: known.cursor.clone(),
            definition: job.definition.clone(),
        })
    }

    /// Records how far a worker is, and waits until it may go on, or for as long as it asked.
    ///
    /// # Errors
    /// NOT_LEADER elsewhere; FENCED, JOB_ABORTED, UNKNOWN_JOB, INVALID; UNAVAILABLE.
    pub async fn tick_here(&self, request: TickRequest) -> Result<TickReply, RequestError> {
        self.view.leading_meta()?;
        let worker = RequestError::need_worker(request.worker)?;
        let (is_new, came_to) = {
            let state = self.view.meta_state();
            let (job, known) = live(&state, &worker)?;
            let sums = job.definition.as_ref().is_some_and(steps::sums_steps);
            let is_step = if sums { request.clock > known.clock } else { request.clock != known.clock };
            (is_step || request.barriers > known.barriers, known.barriers)
        };
        self.leases.workers.renew(worker);
        let asked = request.barriers;
        if is_new {
            let TickRequest { clock, cursor, progress, .. } = request;
            self.check_progress(&progress)?;
            self.check_cursor(&worker, &cursor)?;
            // A replacement may end its step without a barrier that its predecessor came to. With fewer, the tick would pass for a late one.
            let barriers = asked.max(came_to);
            let tick = Command::Tick(RecordTick { worker: Some(worker), clock, barriers, cursor, progress });
            self.proposer.propose_meta(tick, Instant::now() + RECORD_WITHIN).await?;
        }
        let wait = Duration::from_millis(request.wait_ms.into()).min(WAIT_MAX);
        self.wait_for_others(&worker, asked, request.in_mid_step, Instant::now() + wait).await
    }

    async fn wait_for_others(
        &self,
        worker: &WorkerIdentity,
        barrier: u64,
        in_mid_step: bool,
        until: Instant,
    ) -> Result<TickReply, RequestError> {
        let (mut waits_for, mut slowest, mut blocker) = (Vec::<u32>::new(), 0, None);
        let look = |job: &v1::MetaJob| {
            // Every tick wakes all waiters. They rescan the job only when one worker that blocks them has changed.
            let worker_of = |ranks: &[u32]| ranks.last().and_then(|rank| job.workers.get(*rank as usize));
            if blocker.is_none() || worker_of(&waits_for) != blocker.as_ref() || Instant::now() >= until {
                waits_for = jobs::waits_at(job, worker.rank, barrier);
                slowest = jobs::slowest(job).unwrap_or(0);
                blocker = worker_of(&waits_for).cloned();
            }
            // Barriers of a job that sums its steps change no row.
            let sums = job.definition.as_ref().is_some_and(steps::sums_steps);
            let barriers = job.workers.get(worker.rank as usize).map_or(0, |own| own.barriers);
            let is_held = match (sums, in_mid_step) {
                (true, _) => false,
                (false, true) => {
                    self.holds.meets_in_mid_step(worker, barrier, !waits_for.is_empty());
                    false
                }
                (false, false) => self.holds.is_held_at_tick(worker, barriers),
            };
            let may_go_on = waits_for.is_empty() && !is_held;
            (may_go_on, may_go_on)
        };
        let may_go_on = self.watch_job(worker, until, look).await?;
        Ok(TickReply { may_go_on, slowest, waits_for })
    }

    /// Looks at a worker's job whenever something changes, until `look` says that its answer is final or `until` is over.
    /// The worker is heard of all the while.
    ///
    /// # Errors
    /// NOT_LEADER when this node leads no longer; FENCED, JOB_ABORTED, UNKNOWN_JOB.
    pub(super) async fn watch_job<T>(
        &self,
        worker: &WorkerIdentity,
        until: Instant,
        mut look: impl FnMut(&v1::MetaJob) -> (bool, T),
    ) -> Result<T, RequestError> {
        let meta = self.replicas.meta().ok_or_else(|| RequestError::not_leader(0, None))?;
        let mut changes = meta.machine.watch();
        loop {
            let hold_over = self.holds.over();
            self.view.leading_meta()?;
            let (is_final, answer) = look(live(&changes.borrow_and_update(), worker)?.0);
            self.leases.workers.renew(*worker);
            let now = Instant::now();
            if is_final || now >= until {
                return Ok(answer);
            }
            // That nothing changed meanwhile is fine: it is looked again. A machine that is gone is seen above.
            tokio::select! {
                _ = changes.changed() => {}
                () = hold_over => {}
                () = tokio::time::sleep(LOOK_EVERY.min(until - now)) => {}
            }
        }
    }

    /// Leases a partition of the job's data to a worker.
    ///
    /// # Errors
    /// As [`Self::tick_here`]; CONFLICT if the job is in the middle of another pass.
    pub async fn lease_partition(
        &self,
        request: v1::LeasePartitionRequest,
    ) -> Result<v1::LeasePartitionReply, RequestError> {
        self.renew_worker_here(&RequestError::need_worker(request.worker)?)?;
        if request.held.len() > OPEN_PARTITIONS_MAX {
            return Err(not_leased());
        }
        let deadline = Instant::now() + RECORD_WITHIN;
        Ok(self
            .proposer
            .propose_meta(Command::LeasePartition(request), deadline)
            .await?
            .lease
            .unwrap_or_default())
    }

    /// Lets only the workers of this one's job write to `tables`.
    ///
    /// # Errors
    /// As [`Self::tick_here`].
    pub async fn guard_tables(
        &self,
        worker: &WorkerIdentity,
        mut tables: Vec<u32>,
    ) -> Result<(), RequestError> {
        self.renew_worker_here(worker)?;
        let state = self.view.meta_state();
        tables.retain(|table| state.tables.numbered((*table).into()).is_some());
        tables.sort_unstable();
        tables.dedup();
        let guard = v1::TableGuard { job: worker.job, tables };
        if state.guards.contains(&guard) {
            return Ok(());
        }
        self.proposer
            .propose_meta(Command::GuardTables(guard), Instant::now() + RECORD_WITHIN)
            .await
            .map(drop)
    }

    /// Refuses a cursor that is too long by itself, or together with the state of all jobs.
    pub(super) fn check_cursor(&self, worker: &WorkerIdentity, cursor: &[u8]) -> Result<(), RequestError> {
        expect_short("a cursor", cursor.len(), CURSOR_BYTES_MAX)?;
        let state = self.view.meta_state();
        let Ok((_, known)) = live(&state, worker) else { return Ok(()) };
        let growth = cursor.len().saturating_sub(known.cursor.len().max(known.arriving_cursor.len()));
        let mut allowance = self.cursor_allowance.lock();
        if growth > *allowance {
            if expect_job_room(&state, 0, CURSOR_ALLOWANCE_BYTES).is_err() {
                return expect_job_room(&state, 0, growth);
            }
            *allowance = CURSOR_ALLOWANCE_BYTES;
        }
        *allowance -= growth;
        Ok(())
    }

    /// Keeps oversized progress out of the log.
    pub(super) fn check_progress(&self, progress: &[v1::PartitionProgress]) -> Result<(), RequestError> {
        let limit = streams::partitions_max(self.view.meta_state().cluster_version);
        if progress.len() > limit { Err(not_leased()) } else { Ok(()) }
    }

    /// Hears of a worker that is busy.
    ///
    /// # Errors
    /// As [`Self::tick_here`].
    pub fn renew_worker_here(&self, worker: &WorkerIdentity) -> Result<(), RequestError> {
        self.view.leading_meta()?;
        live(&self.view.meta_state(), worker)?;
        self.leases.workers.renew(*worker);
        Ok(())
    }

    /// A worker has done its part.
    ///
    /// # Errors
    /// NOT_LEADER elsewhere; FENCED when another has its rank, UNAVAILABLE.
    pub async fn leave_job_here(&self, worker: WorkerIdentity) -> Result<(), RequestError> {
        self.view.leading_meta()?;
        let state = self.view.meta_state();
        let job = state.jobs.numbered(worker.job);
        let own = job.and_then(|job| job.workers.get(worker.rank as usize));
        // A call that is made again.
        if own.is_some_and(|own| own.epoch == worker.epoch && own.state() == WorkerState::Done) {
            return Ok(());
        }
        live(&state, &worker)?;
        let end = Command::EndWorker(EndWorker { worker: Some(worker), left: true });
        self.proposer.propose_meta(end, Instant::now() + RECORD_WITHIN).await.map(|_| ())
    }

    /// Declares dead who was not heard of for its lease, and ends the sessions of whoever is fenced. Done by the meta
    /// leader's agent, again and again.
    pub(super) async fn end_dead_workers(&self) {
        let dead = self.leases.expired(&self.leases.workers, live_workers).await;
        // Short: the agent has more to do, and comes back. A shard without a leader is told then.
        let deadline = Instant::now() + AGENT_WITHIN;
        for worker in dead {
            let name = self.view.meta_state().jobs.numbered(worker.job).map(jobs::name_of).map(display_name);
            tracing::warn!(
                job = worker.job,
                name,
                rank = worker.rank,
                epoch = worker.epoch,
                "a worker's lease expired"
            );
            let end = Command::EndWorker(EndWorker { worker: Some(worker), left: false });
            if let Err(error) = self.proposer.propose_meta(end, deadline).await {
                tracing::warn!(%error, "cannot record a worker as dead; retrying");
                return;
            }
        }
        if self.view.meta_state().sessions.iter().any(|session| session.ending)
            && let Err(error) = self.sessions.end_sessions(Vec::new(), deadline).await
        {
            tracing::warn!(%error, "cannot close the sessions of fenced workers; retrying");
        }
    }
}

/// The live workers of all jobs, each with the length of its lease.
fn live_workers(state: &MetaState) -> Vec<(WorkerIdentity, Duration)> {
    let mut all = Vec::new();
    for job in &state.jobs {
        for (rank, worker) in (0..).zip(&job.workers).filter(|(_, it)| it.state() == WorkerState::Live) {
            let identity = WorkerIdentity { job: job.number, rank, epoch: worker.epoch };
            all.push((identity, Duration::from_millis(lease_ms(job, worker).into())));
        }
    }
    all
}

fn not_leased() -> RequestError {
    RequestError::new(ErrorKind::Invalid, "the request names more partitions than the worker has leased")
}

pub(super) fn live<'a>(
    state: &'a MetaState,
    worker: &WorkerIdentity,
) -> Result<(&'a v1::MetaJob, &'a v1::MetaWorker), RequestError> {
    jobs::live_worker(state, worker).map_err(|(kind, what)| RequestError::new(kind, what))
}
