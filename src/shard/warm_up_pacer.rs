//! Slows the warm-up of a rebuilt replica while its shard takes pushes.
//!
//! Other replicas serve the shard meanwhile, so this warm-up can wait. The one after a restart is not paced.

use std::time::{Duration, Instant};

/// The shard is busy if it applied an entry within this time.
const BUSY_FOR: Duration = Duration::from_millis(200);
/// Pauses are this many times as long as the work, which leaves the warm-up a fifth of a core.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_millis(50);

pub(super) struct WarmUpPacer {
    applied: u64,
    applied_at: Option<Instant>,
    resumed_at: Option<Instant>,
}

impl WarmUpPacer {
    pub(super) fn new(applied: u64) -> Self {
        WarmUpPacer { applied, applied_at: None, resumed_at: None }
    }

    /// How long to pause after a slice that ends at `now`.
    pub(super) fn pause(&mut self, now: Instant, applied: u64) -> Duration {
        if std::mem::replace(&mut self.applied, applied) != applied {
            self.applied_at = Some(now);
        }
        let is_busy = self.applied_at.is_some_and(|at| now - at < BUSY_FOR);
        let worked = self.resumed_at.filter(|_| is_busy).map_or(Duration::ZERO, |at| now - at);
        let pause = (worked * PAUSE_FACTOR).min(PAUSE_MAX);
        self.resumed_at = Some(now + pause);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_pauses_only_while_entries_are_applied() {
        let (start, mut pacer) = (Instant::now(), WarmUpPacer::new(7));
        let mut pause_ms = |at, applied| pacer.pause(start + Duration::from_millis(at), applied).as_millis();
        assert_eq!([pause_ms(0, 7), pause_ms(2, 7)], [0, 0]);
        assert_eq!([pause_ms(4, 8), pause_ms(15, 8), pause_ms(127, 8)], [8, 12, 50]);
        assert_eq!(pause_ms(210, 8), 0);
    }
}
