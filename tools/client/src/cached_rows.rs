//! A copy of some rows that is brought up to date by pulling only those that changed.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::future::try_join_all;

use crate::batch::get_row;
use crate::bound::Bound;
use crate::pull::{AfterStep, PullOptions, Pulled, Wanted, pull_each};
use crate::{Error, Table};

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
    /// If `rows` have the result of a step that may not have committed: its number, and the indexes that it was computed from.
    pub(crate) early: Option<(u64, Arc<BTreeMap<u64, u64>>)>,
}

impl CachedRows {
    /// Creates an empty copy. Call [`CachedRows::refresh`] to fill it.
    #[must_use]
    pub fn new(table: Table, ids: Vec<u64>) -> Self {
        CachedRows { table, ids, rows: Vec::new(), indexes: Arc::default(), valid_for: (0, 0), early: None }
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
}

/// `copies` are of one client, and not empty. A call with `after_step` keeps their indexes, so the next one
/// transfers the step's rows again.
pub(crate) fn refresh_together<'a>(
    copies: &'a mut [&mut CachedRows],
    after_step: AfterStep,
) -> BoxFuture<'a, Result<Pulled, Error>> {
    Box::pin(async move {
        let inner = Arc::clone(&copies[0].table.bound.inner);
        loop {
            let epoch = inner.routing.recovery_epoch();
            let (mut used, mut wanted, mut outputs) = (Vec::new(), Vec::new(), Vec::new());
            for copy in copies.iter_mut() {
                let CachedRows { table, ids, rows, indexes, valid_for, early } = &mut **copy;
                *early = None;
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
                    match after_step {
                        Some((_, step)) => copy.early = Some((step, Arc::clone(&indexes))),
                        None => copy.indexes = Arc::clone(&indexes),
                    }
                }
                return Ok(pulled);
            }
        }
    })
}
