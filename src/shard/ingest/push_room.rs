//! Room for the pushes to one shard that are proposed and not yet answered. Pushes wait for it in the order of arrival.
//!
//! The group's own bound refuses what exceeds it. This one is an eighth lower, which leaves room for other entries.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// What the smallest push takes, so that the number of entries is bounded too.
const PUSH_BYTES_MIN: usize = 1024;

/// See the module.
#[derive(Debug)]
pub struct PushRoom {
    free: Arc<Semaphore>,
    bytes: u32,
}

impl PushRoom {
    /// For a group that may have `in_flight_bytes` proposed.
    #[must_use]
    pub fn new(in_flight_bytes: u64) -> Self {
        let bytes = u32::try_from(in_flight_bytes / 8 * 7).unwrap_or(u32::MAX);
        PushRoom { free: Arc::new(Semaphore::new(bytes as usize)), bytes }
    }

    fn cost(&self, bytes: usize) -> u32 {
        bytes.max(PUSH_BYTES_MIN).min(self.bytes as usize) as u32
    }

    /// `None` if the push would have to wait.
    pub fn take_now(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.free).try_acquire_many_owned(self.cost(bytes)).ok()
    }

    /// `None` after the deadline.
    pub async fn take(&self, bytes: usize, deadline: Instant) -> Option<OwnedSemaphorePermit> {
        let taking = Arc::clone(&self.free).acquire_many_owned(self.cost(bytes));
        tokio::time::timeout_at(deadline.into(), taking).await.ok()?.ok()
    }
}
