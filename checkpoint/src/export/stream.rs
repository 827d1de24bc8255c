//! The rows of a table, one at a time.

use crate::diff::Side;
use crate::reader::{Batch, BatchRow, Selection, TableRows};
use crate::target::TargetError;

/// One stream, row by row.
pub(super) struct Rows {
    rows: TableRows,
    batch: Batch,
    at: usize,
}

impl Rows {
    pub(super) async fn new(side: Side<'_>, table: u32, selection: Selection) -> Result<Self, TargetError> {
        let rows = TableRows::new(side.target, side.content, table, selection).widened(side.content);
        let mut rows = Rows { rows, batch: Batch::default(), at: 0 };
        rows.fill().await?;
        Ok(rows)
    }

    /// The row that it stands at; `None` behind the last.
    pub(super) fn row(&self) -> Option<BatchRow<'_>> {
        self.batch.row(self.at)
    }

    async fn fill(&mut self) -> Result<(), TargetError> {
        self.at = 0;
        self.rows.next_batch(&mut self.batch).await?;
        Ok(())
    }

    /// Goes to the next row. Whether that took a new batch.
    pub(super) async fn advance(&mut self) -> Result<bool, TargetError> {
        self.at += 1;
        if self.at < self.batch.len() || self.batch.is_empty() {
            return Ok(false);
        }
        self.fill().await?;
        Ok(true)
    }
}
