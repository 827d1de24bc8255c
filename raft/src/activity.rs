//! Signals between a replica's timer task (`timers`) and its request paths.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// A boolean shared between tasks.
#[derive(Default)]
pub(crate) struct Flag(AtomicBool);

impl Flag {
    pub(crate) fn get(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    /// Returns whether the value changed.
    pub(crate) fn set(&self, value: bool) -> bool {
        self.get() != value && self.0.swap(value, Ordering::AcqRel) != value
    }
}

#[derive(Default)]
pub(crate) struct Activity {
    pub(crate) wake: Notify,

    // Inputs of the timer task, changed through `signal`.
    pub(crate) may_sleep: Flag,
    pub(crate) is_muted: Flag,
    pub(crate) declines_to_stand: Flag,
    pub(crate) wants_lease: Flag,
    /// A leader has contacted this replica since it was opened, so it knows the commit index.
    pub(crate) was_contacted: Flag,
    /// Replicas that may have missed the last commit index, with the number of broken streams.
    pub(crate) uninformed: Mutex<BTreeMap<u64, u64>>,

    // Outputs of the timer task.
    /// Pings show that the group has a working leader.
    pub(crate) is_led: Flag,
    /// This replica leads, and most voters are on nodes that are down.
    pub(crate) is_isolated: Flag,
}

impl Activity {
    /// Sets an input and wakes the timer task if it changed.
    pub(crate) fn signal(&self, flag: impl FnOnce(&Self) -> &Flag, value: bool) {
        if flag(self).set(value) {
            self.wake.notify_one();
        }
    }

    /// Asks for heartbeats until `replica` has acknowledged one.
    pub(crate) fn inform(&self, replica: u64) {
        *self.uninformed.lock().entry(replica).or_default() += 1;
        self.wake.notify_one();
    }

    /// `replica` acknowledged a heartbeat, which counts unless another stream broke after it was sent.
    pub(crate) fn informed(&self, replica: u64, failures: Option<u64>) {
        self.uninformed.lock().retain(|other, count| (*other, Some(*count)) != (replica, failures));
    }
}
