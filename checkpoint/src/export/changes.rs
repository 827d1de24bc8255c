//! What changed in a sparse table between two checkpoints.
//!
//! If a shard's deltas reach back to the earlier checkpoint, only the newer ones are read. Otherwise both sides are compared in full.

use evershard_proto::key::id_of;

use super::stream::Rows;
use super::{ExportError, Source};
use crate::diff::Side;
use crate::manifest::Content;
use crate::reader::{Batch, BatchRow, Position, Selection, TableRows};

fn is_same(a: &BatchRow<'_>, b: &BatchRow<'_>) -> bool {
    let bits = |value: &f32| value.to_bits();
    (a.head.steps, a.weights) == (b.head.steps, b.weights)
        && a.values.iter().map(bits).eq(b.values.iter().map(bits))
}

/// Calls `visit` with each changed row, and with `None` for each id to remove. Removals are meant to be applied first, and may
/// include ids that the earlier checkpoint does not have.
pub(super) async fn for_each(
    source: Source<'_>,
    earlier: &Content,
    table: u32,
    visit: &mut impl FnMut(u64, Option<BatchRow<'_>>) -> Result<(), ExportError>,
) -> Result<(), ExportError> {
    let Source { target, content, .. } = source;
    let name = content.tables.iter().find(|entry| entry.number == table).map(|entry| &entry.name);
    // A table that was created again has another number, and so other keys for the same ids.
    let before = earlier.tables.iter().find(|entry| Some(&entry.name) == name).map(|entry| entry.number);
    let since = Position::of(earlier);
    for shard in &content.shards {
        let records = TableRows::changes(target, content, table, &since, shard.first_key..=shard.last_key);
        if let Some(records) = records.filter(|_| before == Some(table)) {
            let mut records = records.widened(content);
            let mut batch = Batch::default();
            while records.next_batch(&mut batch).await? {
                batch
                    .rows()
                    .try_for_each(|row| visit(id_of(table, row.key), row.head.is_live().then_some(row)))?;
            }
            continue;
        }
        let keys = Selection { keys: shard.first_key..=shard.last_key, counting: false };
        let mut new = Rows::new(Side { target, content }, table, keys.clone()).await?;
        if let Some(before) = before {
            let mut old = Rows::new(Side { target, content: earlier }, before, keys).await?;
            while let Some(was) = old.row() {
                let Some(row) = new.row().filter(|row| before == table && row.key <= was.key) else {
                    visit(id_of(before, was.key), None)?;
                    old.advance().await?;
                    continue;
                };
                let existed = row.key == was.key;
                if !existed || !is_same(&was, &row) {
                    visit(id_of(table, row.key), Some(row))?;
                }
                if existed {
                    old.advance().await?;
                }
                new.advance().await?;
            }
        }
        while let Some(row) = new.row() {
            visit(id_of(table, row.key), Some(row))?;
            new.advance().await?;
        }
    }
    Ok(())
}
