//! Holds back background work on the stores: entirely while a node replays its logs, and otherwise to the pace that is needed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Compaction pauses after this many bytes.
const STEP_BYTES: usize = 256 << 10;
/// Closing a store waits for a pause.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// A switch that all stores of a node share.
#[derive(Debug, Clone, Default)]
pub struct Pause(Arc<State>);

#[derive(Debug, Default)]
struct State {
    is_on: AtomicBool,
    /// 0 stands for no limit.
    bytes_per_s: AtomicU64,
    /// When the bytes so far are paid for.
    due: Mutex<Option<Instant>>,
}

impl Pause {
    /// Pauses or resumes.
    pub fn set(&self, is_on: bool) {
        self.0.is_on.store(is_on, Ordering::Relaxed);
    }

    /// Whether work that can wait should.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.0.is_on.load(Ordering::Relaxed)
    }

    /// Limits what all compactions write together, below the configured limit.
    pub fn set_pace(&self, bytes_per_s: Option<u64>) {
        self.0.bytes_per_s.store(bytes_per_s.unwrap_or(0), Ordering::Relaxed);
    }

    /// Called by compaction for each row, with the bytes since its last pause.
    pub(super) fn throttle(&self, unpaid: &mut usize) {
        if self.is_on() {
            std::thread::sleep(Duration::from_millis(10));
        } else if *unpaid >= STEP_BYTES {
            let (bytes, rate) = (std::mem::take(unpaid), self.0.bytes_per_s.load(Ordering::Relaxed));
            if rate > 0 {
                let (now, cost) = (Instant::now(), Duration::from_secs_f64(bytes as f64 / rate as f64));
                let mut due = self.0.due.lock();
                let until = (due.unwrap_or(now) + cost).clamp(now, now + PAUSE_MAX);
                *due = Some(until);
                drop(due);
                std::thread::sleep(until - now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compaction_keeps_to_its_pace() {
        let (pause, began) = (Pause::default(), Instant::now());
        pause.set_pace(Some(100 * STEP_BYTES as u64));
        for _ in 0..5 {
            let mut unpaid = STEP_BYTES;
            pause.throttle(&mut unpaid);
            assert_eq!(unpaid, 0);
        }
        assert!(began.elapsed() >= Duration::from_millis(50));
    }
}
