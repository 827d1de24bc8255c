//! The rows of a table on their way to its files.

use evershard_proto::key::id_of;

use super::plan::TablePlan;
use super::{ExportError, Source, changes};
use crate::reader::{Batch, BatchRow, Selection, TableRows};
use crate::target::TargetError;

/// Takes the rows of a table, in no order that anybody knows.
pub(super) trait RowSink {
    /// The next row: weights and optimizer state.
    fn row(&mut self, id: u64, steps: u32, floats: &[f32]) -> Result<(), ExportError>;
}

/// Reads a table. Its rows are as many as its manifest says, have the floats that its definition says, and of a dense tensor are blocks of it.
pub(super) async fn read(
    source: Source<'_>,
    plan: &TablePlan,
    sink: &mut impl RowSink,
    tell: &mut impl FnMut(u64),
) -> Result<(), ExportError> {
    let contradiction = |what: String| {
        let (target, path) =
            (source.target.url().to_owned(), format!("manifests/{}.json", source.content.name));
        TargetError::Contradiction { target, path, what: format!("table {}: {what}", plan.name) }
    };
    let mut count = 0_u64;
    let mut write = |id, row: Option<BatchRow<'_>>| {
        if row.is_none() != plan.is_removals {
            return Ok(());
        }
        count += 1;
        if count > plan.rows {
            return Err(contradiction(format!("it has {count} or more rows, and not {}", plan.rows)).into());
        }
        let Some(row) = row else { return sink.row(id, 0, &[]) };
        let (weights, floats) = (row.weights, row.values.len());
        if (weights, floats) != (plan.dim, plan.dim + plan.state) {
            let what = format!(
                "row {id} has {weights} weights of {floats} floats, which does not match the table's \
                 definition"
            );
            return Err(contradiction(what).into());
        }
        if plan.layout.is_some_and(|layout| id >= layout.blocks()) {
            return Err(contradiction(format!("block {id} does not fit the tensor's shape")).into());
        }
        sink.row(id, row.head.steps, row.values)
    };
    match source.since.filter(|_| plan.layout.is_none()) {
        Some(_) if plan.rows == 0 => {}
        Some(earlier) => {
            changes::for_each(source, earlier, plan.number, &mut write).await?;
            tell(plan.rows);
        }
        None => {
            let mut rows = TableRows::new(source.target, source.content, plan.number, Selection::live())
                .widened(source.content);
            let mut batch = Batch::default();
            while rows.next_batch(&mut batch).await? {
                batch.rows().try_for_each(|row| write(id_of(plan.number, row.key), Some(row)))?;
                tell(batch.len() as u64);
            }
        }
    }
    if count != plan.rows {
        return Err(contradiction(format!("it has {count} rows, and not {}", plan.rows)).into());
    }
    Ok(())
}
