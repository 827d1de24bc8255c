//! The rows of a table in two versions, side by side.

use std::cmp::Ordering;

use evershard_proto::key::id_of;

use super::DiffError;
use super::measure::RowsDiff;
use super::reorder::Reordered;
use crate::reader::{Batch, BatchRow, TableRows};

/// Rows in ascending order of their keys, some at a time.
pub(super) enum Source {
    Stored(Box<TableRows>, Batch),
    Reordered(Reordered),
    /// It has ended, or the version lacks the table.
    Nothing,
}

impl Source {
    pub(super) fn stored(rows: TableRows) -> Self {
        Source::Stored(Box::new(rows), Batch::default())
    }

    /// One of the rows that are in memory.
    fn row(&self, at: usize) -> Option<BatchRow<'_>> {
        match self {
            Source::Stored(_, batch) => batch.row(at),
            Source::Reordered(rows) => rows.row(at),
            Source::Nothing => None,
        }
    }

    /// Replaces them with the next ones.
    async fn advance(&mut self) -> Result<(), DiffError> {
        let has_more = match self {
            Source::Stored(rows, batch) => rows.next_batch(batch).await?,
            Source::Reordered(rows) => rows.advance()?,
            Source::Nothing => false,
        };
        if !has_more {
            *self = Source::Nothing;
        }
        Ok(())
    }

    fn has_ended(&self) -> bool {
        matches!(self, Source::Nothing)
    }
}

/// Measures two streams whose keys are those of the table with this number.
pub(super) async fn merge(
    a: Source,
    b: Source,
    table: u32,
    found: &mut RowsDiff,
    progress: &mut dyn FnMut(),
) -> Result<(), DiffError> {
    let mut sources = [a, b];
    let mut places = [0; 2];
    while !sources.iter().all(Source::has_ended) {
        for (source, at) in sources.iter_mut().zip(&mut places) {
            if source.row(*at).is_none() {
                source.advance().await?;
                *at = 0;
            }
        }
        merge_in_memory(&sources, &mut places, table, found);
        progress();
    }
    Ok(())
}

/// Returns when a source needs its next rows.
fn merge_in_memory([a, b]: &[Source; 2], [at_a, at_b]: &mut [usize; 2], table: u32, found: &mut RowsDiff) {
    loop {
        let one = a.row(*at_a);
        let other = b.row(*at_b);
        let order = match (&one, &other) {
            (Some(one), Some(other)) => one.key.cmp(&other.key),
            (Some(_), None) if b.has_ended() => Ordering::Less,
            (None, Some(_)) if a.has_ended() => Ordering::Greater,
            _ => return,
        };
        match (order, &one, &other) {
            (Ordering::Equal, Some(one), Some(other)) => found.in_both(id_of(table, one.key), one, other),
            (Ordering::Less, Some(one), _) => found.only_in_first(id_of(table, one.key), one),
            (_, _, Some(other)) => found.only_in_second(id_of(table, other.key), other),
            _ => return,
        }
        *at_a += usize::from(order.is_le());
        *at_b += usize::from(order.is_ge());
    }
}

/// Measures rows that both versions have.
pub(super) async fn measure_once(
    mut source: Source,
    table: u32,
    found: &mut RowsDiff,
    progress: &mut dyn FnMut(),
) -> Result<(), DiffError> {
    while !source.has_ended() {
        source.advance().await?;
        measure_in_memory(&source, table, found);
        progress();
    }
    Ok(())
}

fn measure_in_memory(source: &Source, table: u32, found: &mut RowsDiff) {
    for row in (0..).map_while(|at| source.row(at)).filter(|row| row.head.is_live()) {
        found.unchanged(id_of(table, row.key), &row);
    }
}
