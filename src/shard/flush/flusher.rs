//! The threads that flush a node's replicas. A replica runs one cycle at a time.
//!
//! A replica is due when its last cycle is old, when it has many dirty bytes, or when a restart of the node would take
//! too long. `due` decides that and the order; in a round each replica has at most one turn. `pacer` limits how fast a
//! cycle writes. `long_log` exempts a large replicated shard in memory.
//!
//! Now and then, and at its end, the thread also has each replica remember which rows are hot.
//!
//! Invariants:
//! - the thread is owned and joined; a replica that was removed is not flushed any more when `remove` returns, which waits
//!   for the running cycle without holding the thread of whoever asks;
//! - a transient error is tried again, a failed sync ends the process (design 14: nothing is durable after it), any other
//!   error ends the replica's flushing and is reported once.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use evershard_raft::describe::has_learner;
use evershard_storage::table::Table;
use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use super::due::{self, ReplayBounds, Touched, Unflushed};
use super::long_log::{Activity, LongLog};
use super::pacer::{self, Paced};
use super::{DurableIndex, flush_replica, spill_replica};
use crate::shard::{ShardError, ShardMachine, status, warm_up};
use crate::telemetry::metric_definitions as metric;

/// How often a replica remembers which of its rows are hot, and how many times as long as that took it rests at least.
const REMEMBER: Duration = Duration::from_secs(60);
const REMEMBER_REST: u32 = 100;
/// How often the thread looks who is due.
const LOOK: Duration = Duration::from_millis(50);
/// The same while all replicas are flushed. Their cycles then only reclaim space.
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
}

#[derive(Debug)]
struct ReplicaState {
    busy: bool,
    removed: bool,
    /// When the last cycle ended, how long it took, and whether it was put off.
    ended: Instant,
    took: Duration,
    put_off: bool,
    /// The applied index, and when it was first seen.
    applied: (u64, Instant),
    /// When the hot rows are to be remembered next.
    remember_at: Instant,
    /// The rows that were spilled since the last flush.
    spilled: u64,
    /// The replica's [`growth`] when the last run began.
    growth: i64,
    /// What [`LongLog::postpones`] last said, and what it remembers.
    is_postponed: bool,
    peak_bytes: u64,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    roused: Condvar,
    interval: Duration,
    dirty_bytes_max: u64,
    replay: ReplayBounds,
    long_log: LongLog,
}

#[derive(Default)]
struct State {
    stopping: bool,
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
        Self::with_threads(interval, dirty_bytes_max, Default::default(), 1)
    }

    pub(crate) fn with_threads(
        interval: Duration,
        dirty_bytes_max: u64,
        (replay, long_log): (ReplayBounds, LongLog),
        threads: usize,
    ) -> std::io::Result<Self> {
        let shared = Arc::new(Shared { interval, dirty_bytes_max, replay, long_log, ..Shared::default() });
        let flusher = Flusher { shared, threads: Mutex::default() };
        for _ in 0..threads {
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
        let state = ReplicaState {
            busy: false,
            removed: false,
            ended: Instant::now(),
            took: Duration::ZERO,
            put_off: false,
            applied: (0, Instant::now()),
            remember_at: Instant::now() + REMEMBER,
            spilled: 0,
            growth: 0,
            is_postponed: false,
            peak_bytes: 0,
        };
        self.shared.state.lock().replicas.push(Arc::new(Replica {
            machine,
            log: Box::new(log),
            on_flushed,
            on_failed,
            state: Mutex::new(state),
            idle: Notify::new(),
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
    pub(crate) fn report_backlog(&self) {
        let replicas = self.shared.state.lock().replicas.clone();
        let sum = |of: fn(&Replica) -> u64| replicas.iter().map(|replica| of(replica)).sum::<u64>() as f64;
        metrics::gauge!(metric::DIRTY_ROWS).set(sum(|r| status::dirty_rows(r.machine.rows())));
        metrics::gauge!(metric::UNFLUSHED_LOG_BYTES)
            .set(sum(|r| r.log.bytes_since(r.machine.flushed_index())));
        metrics::gauge!(metric::COMPACTION_PENDING_BYTES).set(sum(|r| super::space::backlog(&r.machine)));
    }

    /// Ends the thread after its running cycle. Fine when it has ended.
    pub fn stop(&self) {
        self.shared.state.lock().stopping = true;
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
    loop {
        let replicas = {
            let mut state = shared.state.lock();
            if !state.stopping {
                shared.roused.wait_for(&mut state, LOOK);
            }
            state.replicas.clone()
        };
        let waited = looked_at.elapsed();
        let is_time = waited >= IDLE_LOOK.min(shared.interval)
            || replicas.iter().any(|replica| replica.machine.waits_for_flush())
            || (waited >= LOOK * (replicas.len() as u32 / REPLICAS_PER_LOOK)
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
            for replica in replicas {
                if replica.begin() {
                    replica.remember_hottest();
                    replica.end();
                }
            }
            return;
        }
    }
}

/// One round: whoever is due has a turn.
fn flush_due(shared: &Shared, replicas: &[Arc<Replica>]) {
    let mut unflushed: Vec<_> =
        replicas.iter().map(|replica| shared.look(replica, false, replicas.len())).collect();
    let rate = pacer::rate(unflushed.iter().map(|look| look.dirty_bytes).sum(), shared.interval);
    let mut looked_at = Instant::now();
    while !shared.is_stopping() {
        let Some(place) = due::next(&unflushed, shared.interval, shared.replay) else { return };
        unflushed[place].had_turn = true;
        let replica = &replicas[place];
        if replica.begin() {
            let failed = replica.flush(shared, replicas, rate);
            replica.state.lock().removed |= failed;
            replica.end();
            if failed {
                shared.state.lock().replicas.retain(|other| !Arc::ptr_eq(other, replica));
            }
        }
        // The node may be within its budget again, and after a long flush the others' logs have grown.
        unflushed[place] = shared.look(replica, true, replicas.len());
        if looked_at.elapsed() >= LOOK {
            looked_at = Instant::now();
            for (look, replica) in unflushed.iter_mut().zip(replicas) {
                *look = shared.look(replica, look.had_turn, replicas.len());
            }
        }
    }
}

impl Shared {
    fn look(&self, replica: &Replica, had_turn: bool, replicas: usize) -> Unflushed {
        let (age, idle, took, put_off, grown, mut peak) = {
            let mut state = replica.state.lock();
            let applied = replica.machine.rows().applied();
            if state.applied.0 != applied {
                state.applied = (applied, Instant::now());
            }
            (
                state.ended.elapsed(),
                state.applied.1.elapsed(),
                state.took,
                state.put_off,
                state.growth,
                state.peak_bytes,
            )
        };
        let dirty_bytes = status::dirty_bytes(replica.machine.rows());
        let new_rows = (growth(&replica.machine) - grown).max(0) as u64;
        let activity = Activity { idle, interval: self.interval, new_rows, replicas };
        let is_postponed = dirty_bytes < self.dirty_bytes_max
            && self.long_log.postpones((&replica.machine, &*replica.log), activity, &mut peak);
        let mut state = replica.state.lock();
        (state.is_postponed, state.peak_bytes) = (is_postponed, peak);
        drop(state);
        Unflushed {
            age,
            idle,
            took,
            put_off,
            had_turn: had_turn || is_postponed,
            replay_cost: replica.replay_cost(),
            dirty_bytes: if is_postponed { 0 } else { dirty_bytes },
            dirty_bytes_max: self.dirty_bytes_max.min(replica.dirty_share(replicas)),
            waits_for_room: replica.machine.waits_for_flush(),
        }
    }

    fn is_stopping(&self) -> bool {
        self.state.lock().stopping
    }

    /// Waits, at most until the flusher is to end.
    fn wait(&self, pause: Duration) {
        let mut state = self.state.lock();
        if !state.stopping {
            self.roused.wait_for(&mut state, pause);
        }
    }

    /// Whether a replica's flush has no time to lose: half way to where it would be due at once, or the node has more log to
    /// replay than it should, or its end is waited for. `replicas` are all of the node.
    fn is_pressed(&self, replica: &Replica, replicas: &[Arc<Replica>]) -> bool {
        self.is_stopping()
            || replica.state.lock().removed
            || replica.machine.waits_for_flush()
            || status::dirty_bytes(replica.machine.rows())
                >= self.dirty_bytes_max.min(replica.dirty_share(replicas.len())) / 2
            || self.log_presses(replica, replicas)
    }

    fn log_presses(&self, replica: &Replica, replicas: &[Arc<Replica>]) -> bool {
        let flushing = replicas.iter().filter(|other| !other.state.lock().put_off);
        due::log_presses(replica.replay_cost(), flushing.map(|other| other.replay_cost()).sum(), self.replay)
    }
}

/// By how many rows a replica has grown since it was opened.
fn growth(machine: &ShardMachine) -> i64 {
    machine.rows().read().tables().values().map(Table::live_changes).sum()
}

impl Replica {
    /// Dirty rows cannot leave memory: no replica may let them grow to more than this part of the node's budget.
    /// The part is larger while memory is free.
    fn dirty_share(&self, replicas: usize) -> u64 {
        let (budget, parts) = (self.machine.rows().budget(), 2 * replicas as u64);
        let Some(limit) = budget.limit() else { return u64::MAX };
        let free = limit.saturating_sub(budget.used());
        (limit / parts.max(16)).max(limit.min(free.saturating_mul(2)) / parts.max(2))
    }

    /// Work that a flush would spare a restart. Entries that are not applied yet do not count, because no flush helps against
    /// them: else a replica that replays a long log would be flushed over and over meanwhile.
    fn replay_cost(&self) -> u64 {
        if self.state.lock().is_postponed { 0 } else { self.cost_of(self.touched()) }
    }

    fn touched(&self) -> Touched {
        let dirty = |is_whole| -> u64 {
            let set = self.machine.rows().read();
            set.tables().values().filter(|table| table.is_whole() == is_whole).map(Table::dirty_rows).sum()
        };
        let (resident, cold, growth) = (dirty(true), dirty(false), growth(&self.machine));
        let state = self.state.lock();
        Touched { resident, cold: cold + state.spilled, new: (growth - state.growth).max(0) as u64 }
    }

    fn cost_of(&self, rows: Touched) -> u64 {
        let (flushed, applied) = (self.machine.flushed_index(), self.machine.rows().applied());
        let bytes = self.log.bytes_since(flushed).saturating_sub(self.log.bytes_since(applied));
        let cost = due::replay_cost(bytes, applied.saturating_sub(flushed), rows);
        due::discounted(cost, || has_learner(self.machine.lock_small().membership.clone()))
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

    /// Writes only the cold rows, if nothing but memory makes the replica due.
    fn spill(
        &self,
        shared: &Shared,
        replicas: &[Arc<Replica>],
        log: &dyn DurableIndex,
    ) -> Result<Option<u64>, ShardError> {
        let dirty = status::dirty_bytes(self.machine.rows());
        let is_for_memory = (self.dirty_share(replicas.len())..shared.dirty_bytes_max).contains(&dirty)
            && self.machine.rows().may_lack_rows();
        if !is_for_memory || shared.log_presses(self, replicas) || self.state.lock().put_off {
            return Ok(None);
        }
        // A replay would have to read the new rows too, once they are in a file.
        if due::log_presses(self.cost_of(Touched { new: 0, ..self.touched() }), 0, shared.replay) {
            return Ok(None);
        }
        let before = status::dirty_rows(self.machine.rows());
        let bytes = spill_replica(&self.machine, log)?;
        self.state.lock().spilled += bytes.map_or(0, |bytes| before.min(before * bytes / dirty.max(1)));
        Ok(bytes)
    }

    /// One cycle; true when it is the last.
    fn flush(&self, shared: &Shared, replicas: &[Arc<Replica>], rate: f64) -> bool {
        let began = Instant::now();
        let (hurry, wait) = (|| shared.is_pressed(self, replicas), |pause| shared.wait(pause));
        let log = Paced::new(&*self.log, rate, &hurry, &wait);
        let grown = growth(&self.machine);
        let result = match self.spill(shared, replicas, &log) {
            Ok(Some(bytes)) => {
                self.state.lock().growth = grown;
                metrics::counter!(metric::DISK_WRITTEN_BYTES_TOTAL, "part" => "flush").increment(bytes);
                return false;
            }
            Ok(None) => flush_replica(&self.machine, &log),
            Err(error) => Err(error),
        };
        {
            let mut state = self.state.lock();
            state.ended = Instant::now();
            state.took = began.elapsed().saturating_sub(log.paused());
            state.put_off = result.is_err();
            if result.is_ok() {
                (state.spilled, state.growth, state.peak_bytes) = (0, grown, 0);
            }
        }
        match result {
            Ok(Some(report)) => {
                let group = self.machine.identity().group;
                let index = report.position.index;
                tracing::debug!(group, index, rows = report.rows, bytes = report.bytes, "flushed");
                metrics::counter!(metric::DISK_WRITTEN_BYTES_TOTAL, "part" => "flush")
                    .increment(report.bytes);
                (self.on_flushed)();
                false
            }
            Ok(None) => false,
            Err(error) if error.is_damage() => {
                tracing::error!(%error, "the replica cannot be flushed any more");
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
