//! A checkpoint's turn among the few that a cluster writes at a time.
//!
//! A checkpoint that waits long for its workers lends its turn, so that three stuck namespaces do not stop all others. If no turn
//! is free when the workers arrive, they are released, and the checkpoint queues again.

use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, SemaphorePermit};

/// How long a turn is first kept while workers are waited for.
const KEPT_FIRST: Duration = Duration::from_secs(1);

pub(super) struct Turn<'a> {
    turns: &'a Semaphore,
    permit: Option<SemaphorePermit<'a>>,
    /// Doubles with each turn that was lost, so that a job with slow steps gets its checkpoint too.
    kept_for: Duration,
}

impl<'a> Turn<'a> {
    pub(super) fn new(turns: &'a Semaphore) -> Self {
        Turn { turns, permit: None, kept_for: KEPT_FIRST }
    }

    /// Waits for the turn unless it is held, and returns how long that took.
    pub(super) async fn take(&mut self) -> Duration {
        let began = Instant::now();
        if self.permit.is_none() {
            self.permit = self.turns.acquire().await.ok();
        }
        began.elapsed()
    }

    /// Waits for `workers`. Afterwards the turn may be lost: see [`Turn::is_held`].
    pub(super) async fn lend_during<T>(&mut self, workers: impl Future<Output = T>) -> T {
        let mut workers = std::pin::pin!(workers);
        if let Ok(arrived) = tokio::time::timeout(self.kept_for, &mut workers).await {
            return arrived;
        }
        self.permit = None;
        let arrived = workers.await;
        self.permit = self.turns.try_acquire().ok();
        if self.permit.is_none() {
            self.kept_for *= 2;
        }
        arrived
    }

    pub(super) fn is_held(&self) -> bool {
        self.permit.is_some()
    }
}
