//! Where a leader's replication tasks read its log. Entries before all of them need not stay in memory.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// The positions of the readers of one log.
#[derive(Default)]
pub(crate) struct ReadPositions(Mutex<Vec<Weak<AtomicU64>>>);

/// The first entry that a reader may read again. It counts until it is dropped.
pub(crate) struct ReadPosition(Arc<AtomicU64>);

impl ReadPositions {
    pub(crate) fn add(&self, index: u64) -> ReadPosition {
        let position = Arc::new(AtomicU64::new(index));
        let mut all = self.0.lock();
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&position));
        ReadPosition(position)
    }

    pub(crate) fn lowest(&self) -> Option<u64> {
        self.0.lock().iter().filter_map(Weak::upgrade).map(|position| position.load(Ordering::Relaxed)).min()
    }
}

impl ReadPosition {
    pub(crate) fn set(&self, index: u64) {
        self.0.store(index, Ordering::Relaxed);
    }
}
