//! Reads the cold rows of one pull on several threads. Each has one disk read in flight, or for a large store, a batch of one table.

use std::ops::Range;
use std::sync::Arc;

use evershard_shard::read::{ColdPull, ReadError};
use evershard_shard::state::Fetched;
use futures_util::future::try_join_all;
use tokio::sync::OwnedSemaphorePermit;

use super::read_pool::{ReadPool, ReadPoolError};

/// Fewer keys are not worth another thread.
const PART_KEYS_MIN: usize = 32;
/// The same where a thread submits its reads together.
const BATCH_KEYS: usize = 256;
/// Per table, as far as the pool has threads.
const PARTS_MAX: usize = 8;

/// Fetches the rows of each table and runs `finish` with them, on the pool. The permit is held until all of that has ended,
/// even if the caller goes away.
pub(super) async fn read<R: Send + 'static>(
    pool: &ReadPool,
    pull: (Vec<ColdPull>, OwnedSemaphorePermit),
    finish: impl FnOnce(&[ColdPull], &[Fetched]) -> Result<R, ReadError> + Send + 'static,
) -> Result<Result<R, ReadError>, ReadPoolError> {
    let (keys, pull) = (pull.0.iter().map(ColdPull::len).sum::<usize>(), Arc::new(pull));
    let parts = (keys / PART_KEYS_MIN).min((PARTS_MAX * pull.0.len()).min(pool.threads().max(PARTS_MAX)));
    let is_batched = pull.0.first().is_some_and(ColdPull::is_batched);
    let parts = if is_batched { parts.min(pull.0.len().max(keys / BATCH_KEYS)) } else { parts };
    let mut fetches = Vec::new();
    if parts >= 2 {
        for part in 0..parts {
            let (pull, keys) = (Arc::clone(&pull), keys * part / parts..keys * (part + 1) / parts);
            fetches.push(pool.run(move || fetch(&pull.0, keys)));
        }
    }
    let mut fetched = try_join_all(fetches).await?;
    pool.run(move || {
        if fetched.is_empty() {
            fetched.push(fetch(&pull.0, 0..keys));
        }
        let mut all = Vec::from_iter(pull.0.iter().map(|_| Fetched::default()));
        for part in fetched {
            for (table, first, rows) in part? {
                if first == 0 {
                    all[table] = rows;
                } else {
                    all[table].append(first, &rows);
                }
            }
        }
        finish(&pull.0, &all)
    })
    .await
}

/// Fetches a range of the tables' keys, counted through all of them. Returns for each table in the range its position, that
/// of its first key there, and the rows.
fn fetch(tables: &[ColdPull], keys: Range<usize>) -> Result<Vec<(usize, usize, Fetched)>, ReadError> {
    let (mut fetched, mut before) = (Vec::new(), 0);
    for (at, table) in tables.iter().enumerate() {
        let own = keys.start.saturating_sub(before)..keys.end.saturating_sub(before).min(table.len());
        if !own.is_empty() {
            fetched.push((at, own.start, table.fetch(own)?));
        }
        before += table.len();
    }
    Ok(fetched)
}
