//! When to try again with replicas that failed.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Before a replica that halted is opened again.
pub(super) const STOPPED_PAUSE: Duration = Duration::from_secs(3);

/// Retry times by replica.
#[derive(Default)]
pub struct Retries {
    /// When to try again to start replicas that could not be opened.
    start_again_at: Mutex<HashMap<u64, Instant>>,
}

impl Retries {
    /// Whether a stopped replica has been so for a while; begins to count when first asked.
    pub(super) fn has_rested(&self, replica: u64) -> bool {
        let mut start_again_at = self.start_again_at.lock();
        let at = *start_again_at.entry(replica).or_insert_with(|| Instant::now() + STOPPED_PAUSE);
        let is_over = at <= Instant::now();
        if is_over {
            start_again_at.remove(&replica);
        }
        is_over
    }

    /// Whether something went wrong with a replica a moment ago.
    pub fn rests(&self, replica: u64) -> bool {
        self.start_again_at.lock().get(&replica).is_some_and(|at| *at > Instant::now())
    }

    pub fn postpone(&self, replica: u64, pause: Duration) {
        self.start_again_at.lock().insert(replica, Instant::now() + pause);
    }

    pub(super) fn reset(&self, replica: u64) {
        self.start_again_at.lock().remove(&replica);
    }

    pub fn has_failed(&self, replica: u64) -> bool {
        self.start_again_at.lock().contains_key(&replica)
    }
}
