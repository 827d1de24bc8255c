//! Holds back background work on the stores while a node replays its logs, which needs the disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// A switch that all stores of a node share.
#[derive(Debug, Clone, Default)]
pub struct Pause(Arc<AtomicBool>);

impl Pause {
    /// Pauses or resumes.
    pub fn set(&self, is_on: bool) {
        self.0.store(is_on, Ordering::Relaxed);
    }

    /// Whether work that can wait should.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Called by compaction for each row. It must not block, because closing a store waits for the row.
    pub(super) fn throttle(&self) {
        if self.is_on() {
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
