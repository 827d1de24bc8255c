//! Reads the cold rows of one pull on several threads, because each thread has only one disk read in flight.

use std::sync::Arc;

use futures_util::future::try_join_all;
use tokio::sync::OwnedSemaphorePermit;

use super::read_pool::{ReadPool, ReadPoolError};
use crate::shard::read::{ColdPull, ReadError};
use crate::shard::state::Fetched;

/// Fewer keys are not worth another thread.
const PART_KEYS_MIN: usize = 32;
const PARTS_MAX: usize = 8;

/// Fetches the rows and runs `finish` with them, on the pool. The permit is held until all of that has ended, even if
/// the caller goes away.
pub(super) async fn read<R: Send + 'static>(
    pool: &ReadPool,
    pull: (ColdPull, OwnedSemaphorePermit),
    finish: impl FnOnce(&ColdPull, &Fetched) -> Result<R, ReadError> + Send + 'static,
) -> Result<Result<R, ReadError>, ReadPoolError> {
    let (keys, pull) = (pull.0.len(), Arc::new(pull));
    let parts = (keys / PART_KEYS_MIN).min(PARTS_MAX);
    if parts < 2 {
        return pool.run(move || finish(&pull.0, &pull.0.fetch(0..keys)?)).await;
    }
    let fetches = (0..parts).map(|part| {
        let (pull, first, end) = (Arc::clone(&pull), keys * part / parts, keys * (part + 1) / parts);
        pool.run(move || (first, pull.0.fetch(first..end)))
    });
    let fetched = try_join_all(fetches).await?;
    pool.run(move || {
        let mut all = Fetched::default();
        for (first, part) in fetched {
            all.append(first, &part?);
        }
        finish(&pull.0, &all)
    })
    .await
}
