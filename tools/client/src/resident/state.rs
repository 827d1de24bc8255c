//! What the trainer, its committing thread and the background tasks share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use evershard_proto::v1::WorkerIdentity;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::cache::Cache;
use super::device::Pushed;
use super::threads::Threads;
use crate::context::Inner;
use crate::rates::Rates;
use crate::{Error, Table, Worker};

/// Whether a commit is needed, apart from the time since the last one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Due {
    /// There is room for more steps.
    No,
    /// Many rows have changed. Training can go on during their commit.
    Soon,
    /// The cache is full of changed rows, or another client waits. Training must wait for the commit. If the span is too large
    /// instead, it must wait only for the cut.
    Now,
}

/// A worker's part in its job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Alone,
    /// It holds the tables and commits for all.
    First,
    Follower,
}

impl Role {
    fn of(worker: &Worker) -> Self {
        match (worker.definition.workers, worker.rank()) {
            (1, _) => Role::Alone,
            (_, 0) => Role::First,
            _ => Role::Follower,
        }
    }
}

/// What a cache holds, and what it has done.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Statistics {
    /// Resident rows, with the ids that are known to have none.
    pub rows: usize,
    /// Their bytes, with the directory's.
    pub bytes: usize,
    /// Of the rows that have changed since the last cut.
    pub changed_bytes: usize,
    /// Ids that were asked of the servers.
    pub pulled_rows: u64,
    /// Calls that had to wait for rows.
    pub waits: u64,
    /// Spans that were committed.
    pub commits: u64,
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) cache: Cache,
    pub(super) rates: Rates,
    /// The open step's clock.
    pub(super) clock: u64,
    /// The clock at the last cut.
    pub(super) cut_at: u64,
    /// The servers keep a span's records in memory until it is applied, so training waits rather than let a span outgrow this.
    pub(super) span_bytes_max: usize,
    /// The open step has changed rows.
    pub(super) has_open_step: bool,
    /// Its updates on an accelerator, until the next holder of the lock plans them.
    pub(super) unplanned: Option<Vec<Pushed>>,
    /// The number of the hold under which the rows were read.
    pub(super) hold: Option<u64>,
    /// That of the hold, until a step has made it out of date.
    pub(super) grant: Option<Bytes>,
    /// No other worker has rows under the hold, so it may end without a word.
    is_alone: bool,
    /// A call waits for a hold.
    pub(super) needs_hold: bool,
    /// Why the last attempt to take one has failed.
    pub(super) refusal: Option<Error>,
    /// Another client waits for the hold to end.
    pub(super) is_wanted: bool,
    /// The number of the last hold that has ended on the shards.
    pub(super) released: u64,
    pub(super) counts: Statistics,
}

impl State {
    pub(super) fn is_committed(&self) -> bool {
        self.clock == self.cut_at && !self.has_open_step && !self.cache.is_committing()
    }

    /// Precedes the update of these tables, which a step may train only once.
    pub(super) fn open_step(&mut self, wanted: &[(&Table, &[u64])]) -> Result<(), Error> {
        let mut seen = BTreeSet::new();
        for (table, _) in wanted {
            if !seen.insert(table.number()) || self.cache.has_trained(table.number(), self.clock) {
                let name = table.name();
                return Err(Error::invalid(format!("resident table {name:?} was trained twice in one step")));
            }
        }
        self.has_open_step = true;
        self.grant = None;
        Ok(())
    }

    /// Has the hold end, and returns its number or 0.
    pub(super) fn drop_rows(&mut self) -> u64 {
        self.cache.clear();
        self.is_wanted = false;
        self.grant = None;
        self.hold.take().unwrap_or(0)
    }

    /// Does so before the next step can change a row, which would keep the other client waiting.
    pub(super) fn drop_rows_if_wanted(&mut self) {
        if self.is_alone && self.is_wanted && self.is_committed() {
            self.drop_rows();
        }
    }

    pub(super) fn due(&self) -> Due {
        let cache = &self.cache;
        let is_full = cache.pinned_bytes() > cache.capacity - cache.capacity / 8;
        if self.is_wanted || is_full || cache.changed_bytes > self.span_bytes_max {
            Due::Now
        } else if cache.changed_bytes > cache.capacity / 4 || cache.places.is_crowded() {
            Due::Soon
        } else {
            Due::No
        }
    }

    /// What tasks wait for.
    fn awaited(&self) -> (Option<u64>, bool, bool, u64) {
        (self.hold, self.needs_hold, self.is_wanted, self.released)
    }

    pub(super) fn statistics(&self) -> Statistics {
        let rows = self.cache.tables.values().map(|table| table.len()).sum();
        Statistics { rows, bytes: self.cache.bytes(), changed_bytes: self.cache.changed_bytes, ..self.counts }
    }
}

#[derive(Debug)]
pub(super) struct Shared {
    /// The worker's client.
    pub(super) inner: Arc<Inner>,
    pub(super) worker: WorkerIdentity,
    pub(super) role: Role,
    /// The tables' names, by number.
    pub(super) names: BTreeMap<u32, String>,
    pub(super) has_bf16_sums: bool,
    pub(super) threads: Threads,
    /// Cancelled by [`Shared::close`].
    pub(super) closed: CancellationToken,
    /// Cancelled when the last hold has ended after that.
    pub(super) has_ended: CancellationToken,
    state: Mutex<State>,
    changes: watch::Sender<()>,
}

impl Shared {
    pub(super) fn new(worker: &Worker, tables: &[&Table], capacity: usize) -> Self {
        let role = Role::of(worker);
        let state = State {
            cache: Cache::new(capacity),
            rates: Rates(worker.rates.0.clone()),
            clock: worker.clock(),
            cut_at: worker.clock(),
            span_bytes_max: usize::MAX,
            has_open_step: false,
            unplanned: None,
            hold: None,
            grant: None,
            is_alone: role == Role::Alone,
            needs_hold: false,
            refusal: None,
            is_wanted: false,
            released: 0,
            counts: Statistics::default(),
        };
        let inner = Arc::clone(&worker.client().inner);
        Shared {
            worker: worker.identity(),
            role,
            names: tables.iter().map(|table| (table.number(), table.name().to_owned())).collect(),
            has_bf16_sums: worker.definition.bf16_sums,
            threads: Threads::default(),
            closed: inner.stop.child_token(),
            has_ended: CancellationToken::new(),
            state: Mutex::new(state),
            changes: watch::Sender::default(),
            inner,
        }
    }

    pub(super) fn require_first(&self) -> Result<(), Error> {
        if self.role == Role::Follower {
            return Err(Error::invalid("only the job's first worker holds its tables and commits"));
        }
        Ok(())
    }

    pub(super) fn number_of(&self, table: &Table) -> Result<u32, Error> {
        let number = table.number();
        if self.names.contains_key(&number) {
            return Ok(number);
        }
        Err(Error::invalid(format!("table {:?} is not one of the worker's resident tables", table.name())))
    }

    /// For a change that nothing waits for.
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        state.plan_begun_updates();
        state
    }

    /// Wakes those who wait for the change.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> Result<T, Error> {
        let mut state = self.lock();
        if self.is_closed() {
            return Err(Error::Closed);
        }
        let before = state.awaited();
        let result = change(&mut state);
        // Most ticks wake no task.
        if state.awaited() != before {
            self.changes.send_replace(());
        }
        Ok(result)
    }

    /// Wakes the calls that wait for rows.
    pub(super) fn note_load(&self) {
        self.changes.send_replace(());
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// `holds` may read only the fields of [`State::awaited`].
    pub(super) async fn wait_until(&self, holds: impl Fn(&State) -> bool) -> Result<(), Error> {
        let mut changes = self.subscribe();
        while !self.is_closed() {
            if holds(&self.lock()) {
                return Ok(());
            }
            self.closed.run_until_cancelled(changes.changed()).await;
        }
        Err(Error::Closed)
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.is_cancelled()
    }

    pub(super) fn close(&self) {
        self.closed.cancel();
        self.lock().drop_rows();
        self.changes.send_replace(());
    }
}
