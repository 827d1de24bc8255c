//! The threads that flush a node's replicas. A replica runs one cycle at a time.
//!
//! `meter` measures each replica, `policy` chooses the next one, and `pacer` limits how fast its cycle writes. In a round,
//! each replica has at most one turn.
//!
//! Now and then, and at its end, the thread also has each replica remember which rows are hot.
//!
//! Invariants:
//! - the thread is owned and joined; a replica that was removed is not flushed any more when `remove` returns, which waits
//!   for the running cycle without holding the thread of whoever asks;
//! - a transient error is tried again, a failed sync ends the process (the kernel may have dropped the data), any other
//!   error ends the replica's flushing and is reported once.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use evershard_telemetry::metric_definitions as metric;
use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use super::commit_wait::{self, CommitWait};
use super::meter::{Counters, Meter};
use super::pacer::{self, Dirtying, Paced};
use super::policy::{self, Backlog, Cause, Decision, DiskShare, Limits, Node, StoreSizes};
use super::{DurableIndex, flush_replica, spill_replica};
use crate::{ShardMachine, status, warm_up};

/// How often a replica remembers which of its rows are hot, and how many times as long as that took it rests at least.
const REMEMBER: Duration = Duration::from_mins(1);
const REMEMBER_REST: u32 = 100;
/// How often the thread looks who is due.
const LOOK: Duration = Duration::from_millis(50);
/// The same while all replicas are flushed, or have applied nothing for this long.
const IDLE_LOOK: Duration = Duration::from_secs(1);
/// A node with more replicas looks proportionally less often.
const REPLICAS_PER_LOOK: u32 = 16;

/// Called after a cycle: the snapshot mark has moved.
pub type OnFlushed = Arc<dyn Fn() + Send + Sync>;
/// Called once when a replica cannot be flushed any more, with the reason.
pub type OnFailed = Arc<dyn Fn(String) + Send + Sync>;

struct Replica {
    machine: Arc<ShardMachine>,
    log: Box<dyn DurableIndex>,
    on_flushed: OnFlushed,
    on_failed: OnFailed,
    /// Set while the thread works on it or when it is no longer wanted.
    state: Mutex<ReplicaState>,
    idle: Notify,
    meter: Mutex<Meter>,
    commit_wait: Mutex<CommitWait>,
}

#[derive(Debug)]
struct ReplicaState {
    busy: bool,
    removed: bool,
    /// When the hot rows are to be remembered next.
    remember_at: Instant,
}

struct Shared {
    state: Mutex<State>,
    roused: Condvar,
    limits: Limits,
    disk: Box<dyn Fn(StoreSizes) -> DiskShare + Send + Sync>,
    dirtying: Mutex<Dirtying>,
}

#[derive(Default)]
struct State {
    /// Once the flusher is stopping: when its last flushes are abandoned.
    deadline: Option<Instant>,
    replicas: Vec<Arc<Replica>>,
}

/// Owns the thread; stopping or dropping it ends and joins it.
pub struct Flusher {
    shared: Arc<Shared>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl std::fmt::Debug for Flusher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Flusher").field("replicas", &self.shared.state.lock().replicas.len()).finish()
    }
}

impl Flusher {
    /// Starts the thread. `interval` is how old a replica's last flush may grow, `dirty_bytes_max` how much a replica may
    /// have to write before it is due at once.
    ///
    /// # Errors
    /// When the system has no thread to give.
    pub fn start(interval: Duration, dirty_bytes_max: u64) -> std::io::Result<Self> {
        let limits = Limits {
            interval,
            dirty_bytes: dirty_bytes_max,
            replay: Duration::MAX,
            long_replay: Duration::MAX,
            apply_threads: 1,
            log_factor: 0,
            long_log_row_bytes: u64::MAX,
            hold_bytes: u64::MAX,
        };
        Self::with_limits(
            limits,
            Box::new(|_| DiskShare { total: u64::MAX, spare: u64::MAX, free: u64::MAX }),
        )
    }

    /// Starts a thread for every four apply threads. `disk` learns the size of the stores, and must not block.
    pub fn with_limits(
        limits: Limits,
        disk: Box<dyn Fn(StoreSizes) -> DiskShare + Send + Sync>,
    ) -> std::io::Result<Self> {
        let shared = Arc::new(Shared {
            state: Mutex::default(),
            roused: Condvar::new(),
            limits,
            disk,
            dirtying: Mutex::default(),
        });
        let flusher = Flusher { shared, threads: Mutex::default() };
        for _ in 0..limits.apply_threads.div_ceil(4) {
            let shared = Arc::clone(&flusher.shared);
            flusher
                .threads
                .lock()
                .push(std::thread::Builder::new().name("flusher".into()).spawn(move || run(&shared))?);
        }
        Ok(flusher)
    }

    /// Takes care of a replica: `on_flushed` after each cycle, `on_failed` once if it cannot go on. Both are called on the
    /// flusher's thread.
    pub fn add(
        &self,
        machine: Arc<ShardMachine>,
        log: impl DurableIndex + 'static,
        on_flushed: OnFlushed,
        on_failed: OnFailed,
    ) {
        let state = ReplicaState { busy: false, removed: false, remember_at: Instant::now() + REMEMBER };
        self.shared.state.lock().replicas.push(Arc::new(Replica {
            machine,
            log: Box::new(log),
            on_flushed,
            on_failed,
            state: Mutex::new(state),
            idle: Notify::new(),
            meter: Mutex::new(Meter::new()),
            commit_wait: Mutex::default(),
        }));
    }

    /// Forgets a replica; a cycle that runs ends by itself.
    pub fn forget(&self, group: u64, replica: u64) {
        drop(self.take(group, replica));
    }

    fn take(&self, group: u64, replica: u64) -> Vec<Arc<Replica>> {
        let mut state = self.shared.state.lock();
        let is_it = |candidate: &Arc<Replica>| {
            let identity = candidate.machine.identity();
            (identity.group, identity.replica) == (group, replica)
        };
        let taken: Vec<_> = state.replicas.extract_if(.., |candidate| is_it(candidate)).collect();
        for replica in &taken {
            replica.state.lock().removed = true;
        }
        taken
    }

    /// Forgets a replica; waits for its running cycle to end. Not to be called from its callbacks.
    pub async fn remove(&self, group: u64, replica: u64) {
        for replica in self.take(group, replica) {
            loop {
                let mut idle = std::pin::pin!(replica.idle.notified());
                // From here on no end of a cycle is missed.
                idle.as_mut().enable();
                if !replica.state.lock().busy {
                    break;
                }
                idle.await;
            }
        }
    }

    /// Sets the gauges of the work that flushes and compaction have yet to do.
    pub fn report_backlog(&self) {
        let replicas = self.shared.state.lock().replicas.clone();
        let sum = |of: fn(&Replica) -> u64| replicas.iter().map(|replica| of(replica)).sum::<u64>() as f64;
        metrics::gauge!(metric::DIRTY_ROWS).set(sum(|r| status::dirty_rows(r.machine.rows())));
        metrics::gauge!(metric::UNFLUSHED_LOG_BYTES)
            .set(sum(|r| r.log.bytes_since(r.machine.flushed_index())));
        metrics::gauge!(metric::COMPACTION_PENDING_BYTES).set(sum(|r| super::space::backlog(&r.machine)));
    }

    pub fn is_stopping(&self) -> bool {
        self.shared.is_stopping()
    }

    /// Abandons running cycles, and ends the threads. Fine when they have ended.
    pub fn stop(&self) {
        self.finish(Duration::ZERO);
    }

    /// Flushes for up to `within`, so that the next start replays little, and ends the threads.
    pub fn finish(&self, within: Duration) {
        self.shared.state.lock().deadline = Some(Instant::now() + within);
        self.shared.roused.notify_all();
        for thread in self.threads.lock().drain(..) {
            if thread.join().is_err() {
                tracing::error!("the flusher's thread had panicked");
            }
        }
    }
}

impl Drop for Flusher {
    fn drop(&mut self) {
        self.stop();
    }
}

fn run(shared: &Shared) {
    let mut looked_at = Instant::now();
    let mut applied_at = Instant::now();
    let mut applied = 0;
    loop {
        let replicas = {
            let mut state = shared.state.lock();
            if state.deadline.is_none() {
                shared.roused.wait_for(&mut state, LOOK);
            }
            state.replicas.clone()
        };
        let waited = looked_at.elapsed();
        let applied_now = replicas.iter().map(|replica| replica.machine.rows().applied()).sum::<u64>();
        if std::mem::replace(&mut applied, applied_now) != applied_now {
            applied_at = Instant::now();
        }
        let is_time = waited >= IDLE_LOOK.min(shared.limits.interval)
            || replicas.iter().any(|replica| replica.machine.waits_for_flush())
            || (waited >= LOOK * (replicas.len() as u32 / REPLICAS_PER_LOOK)
                && applied_at.elapsed() < IDLE_LOOK
                && replicas.iter().any(|replica| replica.has_work()));
        if !is_time && !shared.is_stopping() {
            continue;
        }
        looked_at = Instant::now();
        flush_due(shared, &replicas);
        for replica in &replicas {
            if shared.is_stopping() {
                break;
            }
            if replica.state.lock().remember_at <= Instant::now() && replica.begin() {
                replica.remember_hottest();
                replica.end();
            }
        }
        if shared.is_stopping() {
            for replica in &replicas {
                if replica.begin() {
                    replica.remember_hottest();
                    replica.end();
                }
            }
            flush_due(shared, &replicas);
            return;
        }
    }
}

/// One round: whoever is due has a turn.
fn flush_due(shared: &Shared, replicas: &[Arc<Replica>]) {
    let Some(first) = replicas.first() else {
        (shared.disk)(StoreSizes::default());
        return;
    };
    let live = Vec::from_iter(replicas.iter().map(|replica| replica.live_bytes()));
    let sizes =
        StoreSizes { stored: 0, live: live.iter().sum(), largest: live.iter().copied().max().unwrap_or(0) };
    let (budget, stores) = (first.machine.rows().budget(), first.machine.store().shared());
    let mut backlogs: Vec<_> = replicas.iter().map(|replica| replica.backlog(false)).collect();
    let (mut looked_at, dirty_bytes) =
        (Instant::now(), backlogs.iter().map(|backlog| backlog.dirty_bytes).sum());
    let rate = pacer::rate(dirty_bytes, shared.limits.interval);
    let is_late = replicas.iter().any(|replica| replica.machine.backlog.lock().is_late);
    let pace = shared
        .dirtying
        .lock()
        .compaction_pace(looked_at, dirty_bytes)
        .filter(|_| stores.is_large() && !is_late);
    while !shared.is_out_of_time() {
        let node = Node {
            limits: shared.limits,
            disk: (shared.disk)(StoreSizes { stored: stores.stored_bytes(), ..sizes }),
            memory_used: budget.used(),
            memory_limit: budget.limit().unwrap_or(u64::MAX),
            stored_bytes: stores.stored_bytes(),
            time_per_read: stores.time_per_read(),
            is_stopping: shared.is_stopping(),
        };
        stores.pause().set_pace(pace.filter(|_| node.has_disk_room()));
        let Some(decision) = policy::next(&node, &backlogs) else { return };
        let replica = &replicas[decision.replica];
        let running = replicas.iter().zip(&live).filter(|(other, _)| other.machine.store().is_reclaiming());
        let lacks_disk = node.disk.free < sizes.live
            && node.disk.free < live[decision.replica] + running.map(|(_, live)| live).sum::<u64>();
        {
            let mut backlog = replica.machine.backlog.lock();
            backlog.has_disk_room = stores.is_large() && node.has_disk_room();
            backlog.spare_percent = node.disk.spare.checked_div(node.stored_bytes / 100);
            backlog.lacks_disk = lacks_disk;
        }
        if replica.begin() {
            let failed = replica.flush(shared, decision, rate);
            replica.state.lock().removed |= failed;
            replica.end();
            if failed {
                shared.state.lock().replicas.retain(|other| !Arc::ptr_eq(other, replica));
            }
        }
        // The node may be within its budget again, and after a long flush the others' logs have grown.
        backlogs[decision.replica] = replica.backlog(true);
        if looked_at.elapsed() >= LOOK {
            looked_at = Instant::now();
            for (backlog, replica) in backlogs.iter_mut().zip(replicas) {
                *backlog = replica.backlog(backlog.had_turn);
            }
        }
    }
}

impl Shared {
    fn is_stopping(&self) -> bool {
        self.state.lock().deadline.is_some()
    }

    fn is_out_of_time(&self) -> bool {
        self.state.lock().deadline.is_some_and(|deadline| deadline <= Instant::now())
    }

    /// Waits, at most until the flusher is to end.
    fn wait(&self, pause: Duration) {
        let mut state = self.state.lock();
        if state.deadline.is_none() {
            self.roused.wait_for(&mut state, pause);
        }
    }
}

impl Replica {
    fn backlog(&self, had_turn: bool) -> Backlog {
        Backlog { had_turn, ..self.meter.lock().read(&self.machine, &*self.log) }
    }

    /// 0 for the second copy of rows that a split or a restore leaves for a while.
    fn live_bytes(&self) -> u64 {
        let is_copy = self.machine.is_sealed() || self.machine.is_paused();
        super::space::live_bytes(&self.machine.rows().read()).filter(|_| !is_copy).unwrap_or(0)
    }

    fn has_work(&self) -> bool {
        self.machine.rows().applied() != self.machine.flushed_index()
    }

    fn begin(&self) -> bool {
        let mut state = self.state.lock();
        !state.removed && !std::mem::replace(&mut state.busy, true)
    }

    fn end(&self) {
        self.state.lock().busy = false;
        self.idle.notify_waiters();
    }

    /// Has the replica remember which of its rows are hot. That it could not costs no more than a slower start.
    fn remember_hottest(&self) {
        let began = Instant::now();
        if let Err(error) = warm_up::remember_hottest(&self.machine) {
            tracing::debug!(%error, "cannot save the list of hot rows; the next start may be slower");
        }
        self.state.lock().remember_at = Instant::now() + REMEMBER.max(began.elapsed() * REMEMBER_REST);
    }

    /// One cycle; true when it is the last.
    fn flush(&self, shared: &Shared, decision: Decision, rate: f64) -> bool {
        let lacks_memory = || decision.cause == Cause::Dirty || self.machine.waits_for_flush();
        let must_begin = || lacks_memory() || shared.is_stopping() || self.state.lock().removed;
        self.commit_wait.lock().wait(&self.machine, commit_wait::WAIT_MAX, must_begin);
        let (began, counters, rows) = (Instant::now(), Counters::of(&self.machine), self.machine.rows());
        let hurry = || decision.is_urgent || self.state.lock().removed || self.machine.waits_for_flush();
        let (wait, is_abandoned) = (|pause| shared.wait(pause), || shared.is_out_of_time());
        let log = Paced::new(&*self.log, rate, &hurry, &wait).until(&is_abandoned);
        let (dirty_rows, dirty_bytes) = (status::dirty_rows(rows), status::dirty_bytes(rows));
        let spilled = if decision.may_spill { spill_replica(&self.machine, &log) } else { Ok(None) };
        let result = match spilled {
            Ok(Some(bytes)) => {
                let row_bytes = dirty_bytes.checked_div(dirty_rows).unwrap_or(0).max(1);
                self.meter.lock().spilled(counters, dirty_rows.min(bytes / row_bytes));
                metrics::counter!(metric::DISK_WRITTEN_BYTES_TOTAL, "part" => "flush").increment(bytes);
                shared.dirtying.lock().flushed(bytes);
                return false;
            }
            Ok(None) => flush_replica(&self.machine, &log),
            Err(error) => Err(error),
        };
        self.meter.lock().ended(began.elapsed().saturating_sub(log.paused()), result.is_err());
        if matches!(result, Ok(Some(_))) || !self.has_work() {
            self.meter.lock().flushed(counters, decision.cause, shared.limits.interval);
        }
        match result {
            Ok(Some(report)) => {
                let group = self.machine.identity().group;
                let index = report.position.index;
                tracing::debug!(group, index, rows = report.rows, bytes = report.bytes, cause = ?decision.cause, "flushed");
                metrics::counter!(metric::DISK_WRITTEN_BYTES_TOTAL, "part" => "flush")
                    .increment(report.bytes);
                shared.dirtying.lock().flushed(report.bytes);
                (self.on_flushed)();
                false
            }
            Ok(None) => false,
            Err(error) if error.is_damage() => {
                tracing::error!(%error, "the replica cannot be flushed any more");
                rows.report(&error);
                (self.on_failed)(error.to_string());
                true
            }
            Err(error) => {
                // The log is kept meanwhile, so nothing is lost.
                tracing::warn!(%error, "flush postponed");
                false
            }
        }
    }
}
