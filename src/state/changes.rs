//! The keys that apply changes while a replica is being copied for a split. Not replicated, and not stored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

/// About 1 GiB. A copy that falls this far behind starts over.
const KEYS_MAX: usize = 64 << 20;

/// Keys by table.
pub(crate) type ChangedKeys = BTreeMap<u32, BTreeSet<u64>>;

#[derive(Debug, Default)]
pub(crate) struct ChangeTracker {
    is_on: AtomicBool,
    /// `None` if the keys no longer tell everything that changed.
    changed: Mutex<Option<(ChangedKeys, usize)>>,
}

impl ChangeTracker {
    pub(crate) fn set(&self, is_on: bool) {
        *self.changed.lock() = is_on.then(Default::default);
        self.is_on.store(is_on, Ordering::Release);
    }

    pub(crate) fn note(&self, table: u32, keys: &[u64]) {
        if !self.is_on.load(Ordering::Acquire) {
            return;
        }
        let mut changed = self.changed.lock();
        let Some((tables, count)) = &mut *changed else { return };
        let known = tables.entry(table).or_default();
        *count += keys.iter().filter(|key| known.insert(**key)).count();
        if *count > KEYS_MAX {
            *changed = None;
        }
    }

    /// Rows changed without being named.
    pub(crate) fn spoil(&self) {
        *self.changed.lock() = None;
    }

    /// The keys since the last call, unless they are incomplete.
    pub(crate) fn take(&self) -> Option<ChangedKeys> {
        self.changed.lock().as_mut().map(|changed| std::mem::take(changed).0)
    }
}
