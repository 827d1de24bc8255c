//! A copy of some rows that is brought up to date by pulling only those that changed.

use std::collections::BTreeMap;

use crate::batch::get_row;
use crate::pull::{PullOptions, Wanted, pull_each};
use crate::{Error, Table};

/// The rows of fixed ids. Refresh them early to overlap a pull with other work, and again just before use.
#[derive(Debug, Clone)]
pub struct CachedRows {
    table: Table,
    ids: Vec<u64>,
    rows: Vec<f32>,
    /// By group: the log index that `rows` reflect at least. An unsafe recovery can reuse indexes, so they are valid
    /// only for one recovery epoch and table number.
    indexes: BTreeMap<u64, u64>,
    valid_for: (u64, u32),
}

impl CachedRows {
    /// Pulls nothing yet.
    #[must_use]
    pub fn new(table: Table, ids: Vec<u64>) -> Self {
        CachedRows { table, ids, rows: Vec::new(), indexes: BTreeMap::new(), valid_for: (0, 0) }
    }

    /// Makes the rows equal to what [`Table::pull`] would return now, and returns how many were transferred. Rows that do
    /// not exist are transferred every time. After an error or a cancellation it can be called again.
    ///
    /// # Errors
    /// As [`Table::pull`].
    pub async fn refresh(&mut self) -> Result<usize, Error> {
        let CachedRows { table, ids, rows, indexes, valid_for } = self;
        let (inner, dim) = (&table.bound.inner, table.dim());
        rows.resize(ids.len() * dim, 0.0);
        loop {
            let (epoch, number) = (inner.routing.recovery_epoch(), table.number());
            if std::mem::replace(valid_for, (epoch, number)) != (epoch, number) {
                indexes.clear();
            }
            let all = Wanted::all((number, table.name()), dim, ids);
            let wanted = Wanted { newer_than: Some(indexes), may_be_removed: true, ..all };
            let take = |place: usize, row: &[u8]| get_row(&mut rows[place * dim..][..dim], row);
            let pulled = match pull_each(inner, wanted, PullOptions::default(), take).await {
                Err(error) if table.bound.was_renumbered(number, &error).await => continue,
                pulled => pulled?,
            };
            if inner.routing.recovery_epoch() == epoch {
                *indexes = pulled.indexes;
                return Ok(pulled.rows);
            }
        }
    }

    /// `ids.len() x dim` floats. They are valid once [`CachedRows::refresh`] has succeeded.
    #[must_use]
    pub fn rows(&self) -> &[f32] {
        &self.rows
    }

    /// As [`CachedRows::rows`].
    #[must_use]
    pub fn into_rows(self) -> Vec<f32> {
        self.rows
    }
}
