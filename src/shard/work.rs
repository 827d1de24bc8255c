//! Counts the work of applying entries, which a replay of them would repeat.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use evershard_proto::push_body::KIND_PUSH;
use evershard_proto::shard_command::{KIND_COPY, KIND_LOAD, KIND_PREPARED, KIND_SPLIT, KIND_STEP};
use evershard_raft::state_machine::EntryContent;

/// Totals since the replica was opened.
#[derive(Debug, Default)]
pub(crate) struct Work {
    nanos: AtomicU64,
    writes: AtomicU64,
}

impl Work {
    pub(super) fn record<T>(&self, entry: &EntryContent, apply: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let answer = apply();
        self.nanos.fetch_add(began.elapsed().as_nanos() as u64, Ordering::Relaxed);
        if let EntryContent::Command { command, .. } = entry
            && matches!(
                command[..],
                [KIND_PUSH | KIND_STEP | KIND_PREPARED | KIND_LOAD | KIND_COPY | KIND_SPLIT, ..]
            )
        {
            self.writes.fetch_add(1, Ordering::Relaxed);
        }
        answer
    }

    pub(crate) fn time(&self) -> Duration {
        Duration::from_nanos(self.nanos.load(Ordering::Relaxed))
    }

    /// Entries that brought rows or gradients. Evictions, scrubs and cuts continue while a job is paused.
    pub(crate) fn writes(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }
}
