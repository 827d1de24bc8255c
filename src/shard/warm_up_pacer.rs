//! Slows the warm-up of a rebuilt replica while its shard takes pushes.
//!
//! Other replicas serve the shard meanwhile, so this warm-up can wait, unless apply has to read many rows from disk
//! one by one: that costs more than the warm-up. The one after a restart is not paced.

use std::time::{Duration, Instant};

use super::state::Rows;

/// The shard is busy if it applied an entry within this time.
const BUSY_FOR: Duration = Duration::from_millis(200);
/// Pauses are this many times as long as the work, which leaves the warm-up a fifth of a core.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// Each cold read suspends the pauses for this long. It costs about a fifth of that in CPU time.
const SUSPENDED_PER_READ: Duration = Duration::from_micros(50);
const SUSPENDED_MAX: Duration = Duration::from_secs(1);

/// What apply has done so far.
#[derive(Clone, Copy)]
pub(super) struct ApplyCounts {
    pub(super) index: u64,
    pub(super) cold_reads: u64,
}

impl ApplyCounts {
    pub(super) fn of(rows: &Rows) -> Self {
        let cold = rows.cold_counts();
        ApplyCounts { index: rows.applied(), cold_reads: cold.prefetched() + cold.read_by_apply() }
    }
}

pub(super) struct WarmUpPacer {
    counts: ApplyCounts,
    suspended_until: Option<Instant>,
    applied_at: Option<Instant>,
    resumed_at: Option<Instant>,
}

impl WarmUpPacer {
    pub(super) fn new(counts: ApplyCounts) -> Self {
        WarmUpPacer { counts, suspended_until: None, applied_at: None, resumed_at: None }
    }

    /// How long to pause after a slice that ends at `now`.
    pub(super) fn pause(&mut self, now: Instant, counts: ApplyCounts) -> Duration {
        let before = std::mem::replace(&mut self.counts, counts);
        if before.index != counts.index {
            self.applied_at = Some(now);
        }
        let reads = u32::try_from(counts.cold_reads - before.cold_reads).unwrap_or(u32::MAX);
        let left = self.suspended_until.map_or(Duration::ZERO, |until| until.saturating_duration_since(now));
        let suspended = (left + SUSPENDED_PER_READ * reads).min(SUSPENDED_MAX);
        self.suspended_until = Some(now + suspended);
        let is_busy = suspended.is_zero() && self.applied_at.is_some_and(|at| now - at < BUSY_FOR);
        let worked = self.resumed_at.filter(|_| is_busy).map_or(Duration::ZERO, |at| now - at);
        let pause = (worked * PAUSE_FACTOR).min(PAUSE_MAX);
        self.resumed_at = Some(now + pause);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pause after a slice that ends at a time, with apply's index and cold reads. Times are in milliseconds.
    fn pacer() -> impl FnMut(u64, u64, u64) -> u128 {
        let (start, mut pacer) = (Instant::now(), WarmUpPacer::new(ApplyCounts { index: 7, cold_reads: 0 }));
        move |at, index, cold_reads| {
            pacer.pause(start + Duration::from_millis(at), ApplyCounts { index, cold_reads }).as_millis()
        }
    }

    #[test]
    fn it_pauses_only_while_entries_are_applied() {
        let mut pause = pacer();
        assert_eq!([pause(0, 7, 0), pause(2, 7, 0)], [0, 0]);
        assert_eq!([pause(4, 8, 0), pause(15, 8, 0), pause(127, 8, 0)], [8, 12, 50]);
        assert_eq!(pause(210, 8, 0), 0);
    }

    #[test]
    fn cold_reads_suspend_the_pauses() {
        let mut pause = pacer();
        assert_eq!([pause(0, 8, 1000), pause(48, 9, 1000), pause(50, 10, 1000)], [0, 0, 8]);
    }
}
