//! A copy of some rows that is brought up to date by pulling only those that changed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use evershard_proto::v1::{StepIdentity, WorkerIdentity};
use futures_util::future::BoxFuture;
use futures_util::future::try_join_all;

use crate::batch::get_row;
use crate::bound::Bound;
use crate::log_ends::LogEnds;
use crate::pull::{PullOptions, Pulled, Wanted, pull_each};
use crate::{Error, Table};

/// One attempt of a worker at a BSP step. A repeated step may have other gradients, so attempts are compared by address.
#[derive(Debug)]
pub(crate) struct Attempt {
    pub(crate) worker: WorkerIdentity,
    pub(crate) step: u64,
    is_committed: AtomicBool,
}

impl Attempt {
    pub(crate) fn new(worker: WorkerIdentity, step: u64) -> Self {
        Attempt { worker, step, is_committed: AtomicBool::new(false) }
    }

    pub(crate) fn confirm(&self) {
        self.is_committed.store(true, Ordering::Release);
    }

    fn is_committed(&self) -> bool {
        self.is_committed.load(Ordering::Acquire)
    }

    pub(crate) fn identity(&self) -> StepIdentity {
        StepIdentity { job: self.worker.job, step: self.step }
    }
}

/// A local copy of the rows for a fixed list of ids. Refresh it early to overlap the pull with other work,
/// and again just before use to fetch the rows that have changed.
#[derive(Debug, Clone)]
pub struct CachedRows {
    table: Table,
    ids: Vec<u64>,
    rows: Vec<f32>,
    /// By group: the log index that `rows` reflect at least. An unsafe recovery can reuse indexes, so they are valid
    /// only for one recovery epoch and table number.
    indexes: Arc<BTreeMap<u64, u64>>,
    valid_for: (u64, u32),
    /// Whether the last refresh has succeeded.
    is_complete: bool,
    /// The step whose result `rows` may have, although it may not have committed.
    early: Option<Arc<Attempt>>,
}

impl CachedRows {
    /// Creates an empty copy. Call [`CachedRows::refresh`] to fill it.
    #[must_use]
    pub fn new(table: Table, ids: Vec<u64>) -> Self {
        CachedRows {
            table,
            ids,
            rows: Vec::new(),
            indexes: Arc::default(),
            valid_for: (0, 0),
            is_complete: false,
            early: None,
        }
    }

    /// Makes the rows equal to what [`Table::pull`] would return now, and returns how many were transferred. Rows that do
    /// not exist are transferred every time. After an error or a cancellation it can be called again.
    ///
    /// # Errors
    /// As [`Table::pull`].
    pub async fn refresh(&mut self) -> Result<usize, Error> {
        Ok(refresh_together(&mut [self], None).await?.rows)
    }

    /// Refreshes several copies with shared requests, and returns how many rows were transferred in all.
    ///
    /// # Errors
    /// As [`Table::pull`], for any of them.
    pub async fn refresh_all(copies: &mut [&mut CachedRows]) -> Result<usize, Error> {
        let mut refreshes = Vec::new();
        for copies in copies.chunk_by_mut(|one, next| one.table.bound.shares_client(&next.table.bound)) {
            refreshes.push(refresh_together(copies, None));
        }
        Ok(try_join_all(refreshes).await?.iter().map(|pulled| pulled.rows).sum())
    }

    /// `ids.len() x dim` floats. They are valid once [`CachedRows::refresh`] has succeeded.
    #[must_use]
    pub fn rows(&self) -> &[f32] {
        &self.rows
    }

    /// Consumes the copy and returns its [`CachedRows::rows`].
    #[must_use]
    pub fn into_rows(self) -> Vec<f32> {
        self.rows
    }

    /// Whether a refresh at the time of `ends` would have changed nothing. `ends` must be of the same client.
    #[doc(hidden)]
    #[must_use]
    pub fn is_current(&self, ends: &LogEnds) -> bool {
        match &self.early {
            None => self.has_entries(ends, &ends.last),
            Some(attempt) => attempt.is_committed() && self.is_current_after(attempt, ends),
        }
    }

    /// Whether the rows have the result of `attempt`, and every other write up to `ends`.
    pub(crate) fn is_current_after(&self, attempt: &Arc<Attempt>, ends: &LogEnds) -> bool {
        self.early.as_ref().is_some_and(|own| Arc::ptr_eq(own, attempt))
            && ends.step == Some(attempt.identity())
            && self.has_entries(ends, &ends.last_outside_step)
    }

    fn has_entries(&self, ends: &LogEnds, last: &BTreeMap<u64, u64>) -> bool {
        self.is_complete
            && self.valid_for == (ends.recovery_epoch, self.table.number())
            && self.indexes.iter().all(|(group, own)| last.get(group).is_some_and(|last| last <= own))
    }
}

/// `copies` are of one client, and not empty. With `after`, they get the result of that step.
pub(crate) fn refresh_together<'a>(
    copies: &'a mut [&mut CachedRows],
    after: Option<&'a Arc<Attempt>>,
) -> BoxFuture<'a, Result<Pulled, Error>> {
    Box::pin(async move {
        let inner = Arc::clone(&copies[0].table.bound.inner);
        let after_step = after.map(|attempt| (attempt.worker, attempt.step));
        loop {
            let epoch = inner.routing.recovery_epoch();
            let (mut used, mut wanted, mut outputs) = (Vec::new(), Vec::new(), Vec::new());
            for copy in copies.iter_mut() {
                let CachedRows { table, ids, rows, indexes, valid_for, is_complete, early } = &mut **copy;
                *is_complete = false;
                // No log entry replaces the early rows of a step that has failed.
                let is_other = |own: &Arc<Attempt>| after.is_none_or(|after| !Arc::ptr_eq(own, after));
                if early.as_ref().is_some_and(|own| is_other(own) && !own.is_committed()) {
                    *indexes = Arc::default();
                }
                *early = after.cloned();
                let number = table.number();
                if std::mem::replace(valid_for, (epoch, number)) != (epoch, number) {
                    *indexes = Arc::default();
                }
                rows.resize(ids.len() * table.dim(), 0.0);
                let all = Wanted::all((number, table.name()), table.dim(), ids);
                wanted.push(Wanted { newer_than: Some(&**indexes), may_be_removed: true, after_step, ..all });
                used.push((&table.bound, number));
                outputs.push(rows);
            }
            let take = |position: usize, place: usize, row: &[u8]| {
                let dim = row.len() / 4;
                get_row(&mut outputs[position][place * dim..][..dim], row);
            };
            let mut pulled = match pull_each(&inner, &wanted, PullOptions::default(), take).await {
                Err(error) if Bound::any_renumbered(&used, &error).await => continue,
                pulled => pulled?,
            };
            if inner.routing.recovery_epoch() == epoch {
                let indexes = Arc::new(std::mem::take(&mut pulled.indexes));
                for copy in copies {
                    // The commit of early rows comes after these indexes, so a later refresh transfers them again.
                    copy.indexes = Arc::clone(&indexes);
                    copy.is_complete = true;
                }
                return Ok(pulled);
            }
        }
    })
}
