//! Rows that stay with their trainer, which updates them itself and commits many steps at once. For the Python package; not a
//! stable interface.
//!
//! ```text
//! prefetch -> lookup -> train -> tick -> lookup -> train -> tick -> cut -> lookup -> train -> ...
//!                                                                    `-> Worker::commit, on another thread
//! ```
//!
//! A *resident row* is a row's whole record in this process. A *span* is the steps of one commit. `ranks` describes a job of
//! several workers, and [`device`] rows that an accelerator updates.
//!
//! Invariants:
//! - on the host, rows get the bits that the servers would give them, because both use `evershard_schema`, at the same clocks;
//! - no result depends on the capacity, on what was prefetched, or on when spans are cut;
//! - a changed row stays until its commit is applied, so the servers have the current record of every row that is not resident;
//! - rows are resident only under a hold (`hold`), so no other client has written to them.

mod ages;
mod cache;
pub mod device;
mod gradients;
mod grant;
mod hold;
mod loading;
mod ranks;
mod sharing;
mod span;
mod state;
mod table_rows;
mod threads;
mod update;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use evershard_proto::cluster_version::CLUSTER_VERSION_RESIDENT_ROWS;
use evershard_proto::push_body::Operation;
use futures_util::future::try_join_all;
use tokio::sync::mpsc;

use self::cache::Found;
use self::gradients::Gradients;
use self::loading::Prefetch;
pub use self::ranks::Lead;
pub use self::span::{Peer, Span};
pub use self::state::{Due, Statistics};
use self::state::{Role, Shared, State};
use crate::pull::{PullOptions, check_output};
use crate::rates::Rates;
use crate::{Error, Table, Worker};

/// Batches that may wait to be prefetched.
const PREFETCHES_MAX: usize = 16;
/// How long [`ResidentRows::close`] waits for the hold to end.
const CLOSE_WITHIN: Duration = Duration::from_secs(1);

/// Which batch a call needs rows for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Batch {
    Current,
    /// Its call takes no hold, and no step waits for it yet.
    Coming,
}

/// The resident rows of one worker.
#[derive(Debug)]
pub struct ResidentRows {
    shared: Arc<Shared>,
    prefetches: mpsc::Sender<Prefetch>,
}

impl ResidentRows {
    /// Makes the worker train these tables on about `capacity` bytes of resident rows. The first use takes the hold on them.
    ///
    /// # Errors
    /// INVALID unless the worker's job sums its steps, and it is between two steps; for a dense tensor; and below
    /// cluster version 16.
    pub async fn open(worker: &mut Worker, tables: &[&Table], capacity: usize) -> Result<Self, Error> {
        worker.check_open()?;
        worker.check_stepwise()?;
        let is_between_steps = worker.contribution.as_ref().is_some_and(|step| step.is_empty());
        if !is_between_steps {
            return Err(Error::invalid("resident rows need a synchronous (BSP) job, between two steps"));
        }
        tables.iter().try_for_each(|table| loading::check_fits(table))?;
        if worker.client().admin().confirmed_routing().await?.cluster_version < CLUSTER_VERSION_RESIDENT_ROWS
        {
            return Err(Error::invalid(format!(
                "resident rows need cluster version {CLUSTER_VERSION_RESIDENT_ROWS}: upgrade the servers, and run \
                 `evershardctl cluster raise-version`"
            )));
        }
        let shared = Arc::new(Shared::new(worker, tables, capacity));
        worker.resident = Some(shared.closed.clone());
        let (prefetches, queue) = mpsc::channel(PREFETCHES_MAX);
        if shared.role == Role::Follower {
            shared.has_ended.cancel();
        } else {
            shared.inner.tasks.spawn(hold::keep(Arc::clone(&shared)));
        }
        shared.inner.tasks.spawn(loading::prefetch(Arc::clone(&shared), queue));
        Ok(ResidentRows { shared, prefetches })
    }

    /// The job's clock, with the steps that are not committed.
    #[must_use]
    pub fn clock(&self) -> u64 {
        self.shared.lock().clock
    }

    /// Loads the rows of a coming batch in the background. Does nothing while the tables are not held, or too much is waiting.
    pub fn prefetch(&self, wanted: &[(&Table, &[u64])]) {
        if let Ok(place) = self.prefetches.try_reserve() {
            place.send(wanted.iter().map(|(table, ids)| (table.number(), ids.to_vec())).collect());
        }
    }

    /// Writes the weights of each table's ids to its place in `outputs`. They include every [`ResidentRows::train`] so far.
    ///
    /// # Errors
    /// As a pull. INVALID for a table that is not resident.
    pub async fn lookup(&self, wanted: &[(&Table, &[u64])], outputs: &mut [&mut [f32]]) -> Result<(), Error> {
        if wanted.len() != outputs.len() {
            return Err(Error::invalid("a lookup needs one output for each table"));
        }
        for ((table, ids), output) in wanted.iter().zip(&*outputs) {
            check_output(ids, table.dim(), output)?;
        }
        let gather = |state: &mut State, found: &[Found]| {
            state.cache.gather(found, outputs, &self.shared.threads);
            state.cache.trim();
        };
        if self.with_rows(wanted, gather).await?.is_none() {
            try_join_all(wanted.iter().zip(outputs).map(|((table, ids), output)| table.pull(ids, output)))
                .await?;
        }
        Ok(())
    }

    /// One byte for each id: 1 if it has a row.
    ///
    /// # Errors
    /// As [`ResidentRows::lookup`].
    pub async fn exists(&self, table: &Table, ids: &[u64]) -> Result<Vec<u8>, Error> {
        let check = |state: &mut State, found: &[Found]| {
            let exists = state.cache.exist(&found[0]);
            state.cache.trim();
            exists
        };
        if let Some(exists) = self.with_rows(&[(table, ids)], check).await? {
            return Ok(exists);
        }
        let options = PullOptions { want_exists: true, ..PullOptions::default() };
        Ok(table.pull_with(ids, options, &mut vec![0.0; ids.len() * table.dim()]).await?.exists)
    }

    /// Replaces the learning rates, which take the place of those in the tables' definitions.
    ///
    /// # Errors
    /// INVALID for a rate that is not finite and positive.
    pub fn set_rates(&self, rates: &[(&Table, f32)]) -> Result<(), Error> {
        self.shared.lock().rates = Rates::new(rates)?;
        Ok(())
    }

    /// Applies the open step's gradients of these tables, as the servers would at the end of that step.
    ///
    /// # Errors
    /// As a push, and then no row has changed. INVALID if the step has trained one of the tables already.
    pub async fn train(&self, pushed: &[(&Table, &[u64], &[f32])]) -> Result<(), Error> {
        self.assign_and_train(&[], pushed).await
    }

    /// As [`ResidentRows::assign`] for each of `written`, and then [`ResidentRows::train`].
    ///
    /// # Errors
    /// As those. If it refuses a gradient, it has assigned nothing.
    pub async fn assign_and_train(
        &self,
        written: &[(&Table, &[u64], &[f32])],
        pushed: &[(&Table, &[u64], &[f32])],
    ) -> Result<(), Error> {
        let gradients = Gradients::of_all(&self.shared.inner, pushed, self.shared.has_bf16_sums).await?;
        for (table, ids, weights) in written {
            self.assign(table, ids, weights).await?;
        }
        let wanted = Vec::from_iter(gradients.iter().map(|one| (one.table, &one.ids[..])));
        if wanted.is_empty() {
            return Ok(());
        }
        let trained = self.with_rows(&wanted, |state, found| {
            state.open_step(&wanted)?;
            let work = BTreeMap::from_iter(
                gradients.iter().zip(found).map(|(one, found)| (found.table, (one, found))),
            );
            update::apply(
                &mut state.cache,
                Operation::Gradient,
                &work,
                (state.clock, &state.rates),
                &self.shared.threads,
            );
            Ok(())
        });
        trained.await?.ok_or_else(|| Error::invalid("a worker must follow the first one before it trains"))?
    }

    /// Whether the open step has changed any rows.
    #[must_use]
    pub fn has_open_step(&self) -> bool {
        self.shared.lock().has_open_step
    }

    /// Replaces weights as a part of the open step, as the servers would at this point. The ids must ascend.
    ///
    /// # Errors
    /// As [`ResidentRows::lookup`]. INVALID for a follower without a hold, or for a weight that is not finite.
    pub async fn assign(&self, table: &Table, ids: &[u64], weights: &[f32]) -> Result<(), Error> {
        let weights = Gradients::of_weights(table, ids, weights)?;
        let wanted = [(table, ids)];
        let assigned = self.with_rows(&wanted, |state, found| {
            state.open_step(&[])?;
            let work = BTreeMap::from([(found[0].table, (&weights, &found[0]))]);
            update::apply(
                &mut state.cache,
                Operation::Set,
                &work,
                (state.clock, &state.rates),
                &self.shared.threads,
            );
            state.cache.places.outdate();
            Ok(())
        });
        assigned
            .await?
            .ok_or_else(|| Error::invalid("a worker must follow the first one before it writes"))?
    }

    /// Ends the open step, where a stepwise worker would tick, and evicts rows down to the capacity.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub fn tick(&self) -> Result<(), Error> {
        self.shared.change(|state| {
            state.clock += 1;
            if state.has_open_step && self.shared.role != Role::Follower {
                self.shared.inner.pace.lock().resident_clock = state.clock;
            }
            state.has_open_step = false;
            state.cache.trim();
        })
    }

    /// Changes the capacity, and evicts rows down to it. Returns whether it has evicted any.
    ///
    /// While rows are loading, the eviction is left to the next lookup or tick. Otherwise a call that needs more rows than fit
    /// could lose some of them each time that it waits for the others.
    pub fn resize(&self, capacity: usize) -> bool {
        let cache = &mut self.shared.lock().cache;
        let before = cache.bytes();
        cache.capacity = capacity;
        if cache.tables.values().all(|table| table.loading.is_empty()) {
            cache.trim();
        }
        cache.bytes() < before
    }

    /// Whether the cache or another client needs a commit.
    #[must_use]
    pub fn due(&self) -> Due {
        self.shared.lock().due()
    }

    /// Returns when another client waits for steps that are not committed.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub fn wanted(&self) -> impl Future<Output = Result<(), Error>> + use<> {
        let shared = Arc::clone(&self.shared);
        async move { shared.wait_until(|state| state.is_wanted).await }
    }

    /// Copies the rows that have changed since the last cut, for [`Worker::commit`]. `None` if there was no tick since.
    ///
    /// # Errors
    /// INVALID in the middle of a step that has trained, or while the previous span is not committed.
    pub async fn cut(&self) -> Result<Option<Span>, Error> {
        self.shared.require_first()?;
        let inner = &self.shared.inner;
        let routing = inner.routing.table(inner.deadline()).await?;
        self.shared.change(|state| Span::cut(&self.shared, state, &routing))?
    }

    /// Drops all rows and ends the hold, so that this process can write to the tables without waiting. A follower only drops its
    /// rows: the caller must know that the first worker has committed them.
    ///
    /// # Errors
    /// INVALID if some steps are not committed.
    pub async fn let_go(&self) -> Result<(), Error> {
        if self.shared.role == Role::Follower {
            return self.shared.change(State::drop_rows).map(drop);
        }
        let number = self.shared.change(|state| {
            if !state.is_committed() {
                return Err(Error::invalid("resident rows have steps that are not committed"));
            }
            Ok(state.drop_rows())
        })??;
        let released = self.shared.wait_until(|state| state.released >= number);
        // A write waits for the hold by itself, and reports a cluster that does not answer.
        tokio::time::timeout(self.shared.inner.options.deadline, released).await.unwrap_or(Ok(()))
    }

    /// Drops everything, also steps that are not committed. A hold that does not end within a second ends with the lease.
    pub async fn close(&self) {
        self.shared.close();
        let _ = tokio::time::timeout(CLOSE_WITHIN, self.shared.has_ended.cancelled()).await;
    }

    /// What the cache holds, and what it has done.
    #[must_use]
    pub fn statistics(&self) -> Statistics {
        self.shared.lock().statistics()
    }

    /// Calls `act` once, at a moment when all of these rows are resident. `None` for a follower without a hold, for which
    /// the servers have every step.
    async fn with_rows<T>(
        &self,
        wanted: &[(&Table, &[u64])],
        act: impl FnOnce(&mut State, &[Found]) -> T,
    ) -> Result<Option<T>, Error> {
        self.with_rows_for(Batch::Current, wanted, act).await
    }

    async fn with_rows_for<T>(
        &self,
        batch: Batch,
        wanted: &[(&Table, &[u64])],
        act: impl FnOnce(&mut State, &[Found]) -> T,
    ) -> Result<Option<T>, Error> {
        let shared = &self.shared;
        let wanted = wanted.iter().map(|(table, ids)| Ok((shared.number_of(table)?, *ids)));
        let wanted = wanted.collect::<Result<Vec<_>, Error>>()?;
        let mut has_waited = false;
        loop {
            if shared.role != Role::Follower && batch == Batch::Current {
                hold::ensure(shared).await?;
            } else if shared.change(|state| state.hold.is_none())? {
                return Ok(None);
            }
            let mut changes = shared.subscribe();
            let load = {
                let mut state = shared.lock();
                if state.hold.is_none() {
                    continue;
                }
                match loading::find(shared, &mut state, &wanted)? {
                    Ok(found) => {
                        state.counts.waits += u64::from(has_waited);
                        return Ok(Some(act(&mut state, &found)));
                    }
                    Err(load) => load,
                }
            };
            has_waited = batch == Batch::Current;
            if load.is_empty() {
                // Other loads are bringing the rows, and each ends by its deadline.
                let _ = changes.changed().await;
            } else {
                // It has claimed its ids, so it must end even if this call is cancelled.
                shared.inner.tasks.spawn(load.run(Arc::clone(shared))).await.map_err(|_| Error::Closed)??;
            }
        }
    }
}

impl Drop for ResidentRows {
    fn drop(&mut self) {
        self.shared.close();
    }
}
