//! The keys that apply changes while a replica is being copied for a split. Not replicated, and not stored.

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

/// About 1 GiB. A copy that falls this far behind starts over.
const KEYS_MAX: usize = 64 << 20;

/// Keys that may change before a braked round has sent any.
const BRAKED_KEYS_MIN: usize = 4096;

/// Keys by table.
pub type ChangedKeys = BTreeMap<u32, HashSet<u64>>;

#[derive(Debug, Default)]
pub struct ChangeTracker {
    is_on: AtomicBool,
    /// `None` if the keys no longer tell everything that changed.
    changed: Mutex<Option<(ChangedKeys, usize)>>,
    round: Mutex<CopyRound>,
}

/// How far the round is that is being copied.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct CopyRound {
    /// It copies all rows, and not the changed ones.
    pub is_first: bool,
    /// Writers may change only half as many rows as it copies, so that the next round is shorter.
    pub(crate) brakes: bool,
    pub(crate) rows_sent: usize,
    pub bytes_left: u64,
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

    pub(crate) fn begin_round(&self, round: CopyRound) {
        *self.round.lock() = round;
    }

    pub(crate) fn note_sent(&self, rows: usize, bytes: u64) {
        let mut round = self.round.lock();
        round.rows_sent += rows;
        round.bytes_left = round.bytes_left.saturating_sub(bytes);
    }

    /// `None` unless a copy runs.
    pub fn round(&self) -> Option<CopyRound> {
        self.is_on.load(Ordering::Acquire).then(|| *self.round.lock())
    }

    /// Whether writers should wait for the copy.
    pub(crate) fn is_outrun(&self) -> bool {
        let Some(round) = self.round() else { return false };
        let allowed = if round.brakes { BRAKED_KEYS_MIN + round.rows_sent / 2 } else { KEYS_MAX / 2 };
        self.changed.lock().as_ref().is_some_and(|(_, count)| *count > allowed)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_braked_round_lets_half_as_many_rows_change_as_it_copies() {
        let tracker = ChangeTracker::default();
        tracker.set(true);
        tracker.note(1, &Vec::from_iter(0..10_000));
        assert!(!tracker.is_outrun());
        tracker.begin_round(CopyRound { brakes: true, ..CopyRound::default() });
        tracker.note_sent(11_000, 0);
        assert!(tracker.is_outrun());
        tracker.note_sent(1000, 0);
        assert!(!tracker.is_outrun());
        tracker.note(1, &Vec::from_iter(10_000..20_000));
        assert!(tracker.is_outrun());
        tracker.set(false);
        assert!(!tracker.is_outrun());
    }
}
