//! Runs [`FreePages`] for a node.

use std::sync::Arc;
use std::time::Duration;

use evershard_shard::memory::{FreePages, MemoryBudget};
use tokio_util::sync::CancellationToken;

const INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(budget: Arc<MemoryBudget>, stop: CancellationToken) {
    let mut pages = FreePages::unless_configured();
    while let Some(mut current) = pages {
        let budget = Arc::clone(&budget);
        let adjusting = tokio::task::spawn_blocking(move || {
            current.adjust(&budget);
            current
        });
        pages = adjusting.await.ok();
        if stop.run_until_cancelled(tokio::time::sleep(INTERVAL)).await.is_none() {
            return;
        }
    }
    // A node stops when one of its tasks ends.
    stop.cancelled().await;
}
