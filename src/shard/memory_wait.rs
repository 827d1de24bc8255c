//! Makes a replica's entries wait for a flush while memory is full.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use evershard_storage::table::Table;

use crate::state::Rows;

#[derive(Debug, Default)]
pub(super) struct MemoryWait {
    /// Waiting for room did not help the last time, or a flush has failed since one succeeded.
    waits_in_vain: AtomicBool,
    waits_for_flush: AtomicBool,
}

impl MemoryWait {
    /// Waits while rows take more memory than the node has for them and only a flush can help: most of this replica's are dirty.
    /// Not for ever: what is in the log is applied in the end, and where no flush succeeds no more is let in ([`Self::has_failed`]).
    pub(super) fn wait(&self, rows: &Rows) {
        const PAUSE: Duration = Duration::from_millis(2);
        const PATIENCE: Duration = if cfg!(test) { Duration::ZERO } else { Duration::from_secs(10) };
        let (budget, shard) = (rows.budget(), rows.scope().shard);
        if !budget.is_exhausted() || rows.are_given_up() {
            self.waits_in_vain.store(false, Ordering::Relaxed);
            return;
        }
        // Once a wait was in vain, more of them would only stall the shards that share this thread.
        let since = Instant::now();
        let has_failed = || self.waits_in_vain.load(Ordering::Relaxed);
        while budget.is_exhausted() && is_mostly_dirty(rows) && since.elapsed() < PATIENCE && !has_failed() {
            self.waits_for_flush.store(true, Ordering::Relaxed);
            budget.note_wait();
            std::thread::sleep(PAUSE);
        }
        self.waits_for_flush.store(false, Ordering::Relaxed);
        if since.elapsed() >= PATIENCE && !PATIENCE.is_zero() {
            self.waits_in_vain.store(true, Ordering::Relaxed);
            let (used, limit) = (budget.used(), budget.limit());
            tracing::warn!(
                shard,
                used,
                limit,
                "rows take more memory than the budget: the flush does not keep up"
            );
        }
    }

    pub(super) fn set_in_vain(&self, is_in_vain: bool) {
        self.waits_in_vain.store(is_in_vain, Ordering::Relaxed);
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.waits_for_flush.load(Ordering::Relaxed)
    }

    /// Whether memory is still full of this replica's dirty rows after a wait.
    pub(super) fn has_failed(&self, rows: &Rows) -> bool {
        self.waits_in_vain.load(Ordering::Relaxed) && rows.budget().is_exhausted() && is_mostly_dirty(rows)
    }
}

fn is_mostly_dirty(rows: &Rows) -> bool {
    let set = rows.read();
    let dirty = |table: &Table| table.dirty_rows() + table.flushing_rows();
    let (dirty, all) = set.tables().values().fold((0, 0), |(d, a), t| (d + dirty(t), a + t.resident()));
    dirty > all / 2
}
