//! The rows of a table of two checkpoints, side by side.

use std::cmp::Ordering;

use evershard_proto::key::id_of;

use super::Side;
use crate::reader::{Batch, BatchRow, Selection, TableRows};
use crate::target::TargetError;

/// What differs between the rows of a table.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct RowsDiff {
    /// Rows of the first checkpoint.
    pub rows_a: u64,
    /// Rows of the second checkpoint.
    pub rows_b: u64,
    /// Rows of the second that the first does not have.
    pub added: u64,
    /// Rows of the first that the second does not have.
    pub removed: u64,
    /// Rows of both that are not the same.
    pub changed: u64,
    /// Of those, rows that have other numbers of floats: the table's definition is another. They are not compared further.
    pub reshaped: u64,
    /// Counting records, which are no rows yet, that are only in one or not the same.
    pub counting: u64,
    /// How far two weights are apart at most, of those that changed; `None`: no weight changed to or from a finite number.
    pub weights: Option<Farthest>,
    /// The same of optimizer state.
    pub state: Option<Farthest>,
    /// Pairs of floats that differ, and are not both finite: they are no distance.
    pub non_finite: u64,
}

/// Two floats that are farther apart than any others.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Farthest {
    /// The absolute difference.
    pub difference: f64,
    /// The row's id.
    pub id: u64,
    /// Which of the row's weights, or of the floats of its state.
    pub column: usize,
}

impl RowsDiff {
    /// Whether all rows, and counting records, are the same.
    #[must_use]
    pub fn is_same(&self) -> bool {
        (self.added, self.removed, self.changed, self.counting) == (0, 0, 0, 0)
    }

    fn one_side(&mut self, row: BatchRow<'_>, is_first: bool) {
        if !row.head.is_live() {
            self.counting += 1;
        } else if is_first {
            self.removed += 1;
        } else {
            self.added += 1;
        }
    }

    fn both(&mut self, id: u64, a: BatchRow<'_>, b: BatchRow<'_>) {
        match (a.head.is_live(), b.head.is_live()) {
            (true, true) => {}
            (false, false) => {
                self.counting += u64::from(a.head.steps != b.head.steps || !same_floats(a.notes, b.notes));
                return;
            }
            (true, false) => {
                self.removed += 1;
                self.counting += 1;
                return;
            }
            (false, true) => {
                self.added += 1;
                self.counting += 1;
                return;
            }
        }
        let is_same = a.head.steps == b.head.steps
            && a.weights == b.weights
            && same_floats(a.values, b.values)
            && same_floats(a.notes, b.notes);
        if is_same {
            return;
        }
        self.changed += 1;
        if (a.weights, a.values.len()) != (b.weights, b.values.len()) {
            self.reshaped += 1;
            return;
        }
        for (place, (one, other)) in a.values.iter().zip(b.values).enumerate() {
            if same_float(*one, *other) {
                continue;
            }
            if !(one.is_finite() && other.is_finite()) {
                self.non_finite += 1;
                continue;
            }
            let difference = (f64::from(*one) - f64::from(*other)).abs();
            let (farthest, column) = match place.checked_sub(a.weights) {
                None => (&mut self.weights, place),
                Some(column) => (&mut self.state, column),
            };
            if farthest.is_none_or(|known| difference > known.difference) {
                *farthest = Some(Farthest { difference, id, column });
            }
        }
    }
}

fn same_float(a: f32, b: f32) -> bool {
    a.to_bits() == b.to_bits() || (a.is_nan() && b.is_nan())
}

fn same_floats(a: &[f32], b: &[f32]) -> bool {
    a.len() == b.len() && a.iter().zip(b).all(|(a, b)| same_float(*a, *b))
}

/// One stream, row by row.
pub(crate) struct Rows {
    rows: TableRows,
    batch: Batch,
    at: usize,
    live: u64,
}

impl Rows {
    pub(crate) async fn new(side: Side<'_>, table: u32, selection: Selection) -> Result<Self, TargetError> {
        let rows = TableRows::new(side.target, side.content, table, selection).widened(side.content);
        let mut rows = Rows { rows, batch: Batch::default(), at: 0, live: 0 };
        rows.fill().await?;
        Ok(rows)
    }

    /// The row that it stands at; `None` behind the last.
    pub(crate) fn row(&self) -> Option<BatchRow<'_>> {
        self.batch.row(self.at)
    }

    async fn fill(&mut self) -> Result<(), TargetError> {
        self.at = 0;
        self.rows.next_batch(&mut self.batch).await?;
        self.live += self.batch.rows().filter(|row| row.head.is_live()).count() as u64;
        Ok(())
    }

    /// Goes to the next row. Whether that took a new batch.
    pub(crate) async fn advance(&mut self) -> Result<bool, TargetError> {
        self.at += 1;
        if self.at < self.batch.len() || self.batch.is_empty() {
            return Ok(false);
        }
        self.fill().await?;
        Ok(true)
    }
}

/// Compares the rows of the table of this number, and tells after each batch how many rows were looked at.
pub(super) async fn diff(
    a: Side<'_>,
    b: Side<'_>,
    table: u32,
    mut tell: impl FnMut(u64),
) -> Result<RowsDiff, TargetError> {
    let (mut found, mut looked_at) = (RowsDiff::default(), 0);
    let (mut ones, mut others) =
        (Rows::new(a, table, Selection::all()).await?, Rows::new(b, table, Selection::all()).await?);
    loop {
        let order = match (ones.row(), others.row()) {
            (None, None) => break,
            (Some(one), None) => {
                found.one_side(one, true);
                Ordering::Less
            }
            (None, Some(other)) => {
                found.one_side(other, false);
                Ordering::Greater
            }
            (Some(one), Some(other)) => {
                let order = one.key.cmp(&other.key);
                match order {
                    Ordering::Less => found.one_side(one, true),
                    Ordering::Greater => found.one_side(other, false),
                    Ordering::Equal => found.both(id_of(table, one.key), one, other),
                }
                order
            }
        };
        let mut is_new = false;
        if order != Ordering::Greater {
            is_new |= ones.advance().await?;
        }
        if order != Ordering::Less {
            is_new |= others.advance().await?;
        }
        looked_at += 1;
        if is_new {
            tell(looked_at);
        }
    }
    (found.rows_a, found.rows_b) = (ones.live, others.live);
    Ok(found)
}
