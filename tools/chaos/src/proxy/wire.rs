//! One direction between two parties: its conditions, and how often somebody met them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::conditions::Conditions;
use super::snare::Snare;

/// Changes reach living connections at once.
#[derive(Debug, Default)]
pub(crate) struct Wire {
    conditions: watch::Sender<Conditions>,
    met: AtomicU64,
    pub(super) snare: Mutex<Option<Arc<Snare>>>,
}

impl Wire {
    pub(crate) fn set(&self, conditions: Conditions) {
        self.conditions.send_replace(conditions);
    }

    pub(super) fn watch(&self) -> watch::Receiver<Conditions> {
        self.conditions.subscribe()
    }

    /// Waits until the conditions are as wanted.
    pub(super) async fn until(&self, is_wanted: impl Fn(&Conditions) -> bool) {
        let mut conditions = self.watch();
        while !is_wanted(&conditions.borrow_and_update()) {
            if conditions.changed().await.is_err() {
                return;
            }
        }
    }

    /// A connection or a piece of its bytes suffered from the conditions.
    pub(super) fn meet(&self) {
        self.met.fetch_add(1, Ordering::Relaxed);
    }

    /// How often that was: a fault that nobody met did not happen.
    pub(crate) fn met(&self) -> u64 {
        self.met.load(Ordering::Relaxed)
    }
}
