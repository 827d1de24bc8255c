//! The pause of a background loop.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

/// Sleeps, and returns false as soon as `stop` is cancelled.
pub async fn sleep_unless(stop: &CancellationToken, pause: Duration) -> bool {
    stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_some()
}
