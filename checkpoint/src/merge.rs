//! Merges links of a chain into one, so that a chain stays short without a new base. It reads only the target.

use std::collections::{BTreeMap, BTreeSet};

use crate::manifest::{Link, LinkKind, ShardEntry};
use crate::reader::{Batch, TableRows};
use crate::run::{Run, RunError, RunWriter};
use crate::target::{Target, TargetError};

/// Bytes of a run that it writes.
const RUN_BYTES: usize = 8 << 20;

/// Returns a link that can replace all of `shard.links`, and the bytes that it added to the target. The links are deltas of one
/// group, or begin with the base. Only `tables` are kept. `tell` is called after each batch of rows.
///
/// # Errors
/// A file is missing or damaged, or the store fails. Files that were put stay until a prune.
pub async fn merge(
    target: &Target,
    shard: &ShardEntry,
    tables: &BTreeSet<u32>,
    mut tell: impl FnMut(),
) -> Result<Option<(Link, u64)>, TargetError> {
    let (Some(first), Some(last)) = (shard.links.first(), shard.links.last()) else { return Ok(None) };
    let mut merged = Link { kind: first.kind, runs: Vec::new(), floors: BTreeMap::new(), ..*last };
    let is_delta = first.kind == LinkKind::Delta;
    if is_delta {
        merged.floors.extend(shard.links.iter().flat_map(|link| &link.floors));
        merged.floors.retain(|table, _| tables.contains(table));
    }
    // Rows keep the versions that they have in the group of the last link.
    let source = ShardEntry { group: shard.place_of(last).0, ..shard.clone() };
    let wrong = |source: RunError| TargetError::Run { target: target.url().to_owned(), source };
    let (mut batch, mut floats, mut bytes_added) = (Batch::default(), Vec::new(), 0);
    for &table in tables {
        let mut rows = TableRows::records(target, source.clone(), table);
        let mut open: Option<RunWriter> = None;
        while rows.next_batch(&mut batch).await? {
            let Some(shape) = rows.shape() else { continue };
            let mut full = Vec::new();
            for row in batch.rows().filter(|row| is_delta || !row.head.is_tombstone()) {
                let mut run = match open.take() {
                    Some(run) => run,
                    None => RunWriter::with_bytes_max(table, shape, RUN_BYTES).map_err(wrong)?,
                };
                floats.clear();
                floats.extend(row.values.iter().chain(row.notes));
                run.push(row.key, row.head, &floats).map_err(wrong)?;
                if run.is_full() { full.push(run.finish().map_err(wrong)?) } else { open = Some(run) }
            }
            for run in full {
                bytes_added += put(target, &run, &mut merged).await?;
            }
            tell();
            tokio::task::yield_now().await;
        }
        if let Some(run) = open {
            bytes_added += put(target, &run.finish().map_err(wrong)?, &mut merged).await?;
        }
    }
    Ok(Some((merged, bytes_added)))
}

async fn put(target: &Target, run: &Run, link: &mut Link) -> Result<u64, TargetError> {
    let entry = target.put_run(run).await?;
    link.runs.push(entry);
    Ok(entry.bytes)
}
