//! How long the steps of a start take: whoever wonders where a slow one has left its time finds it in the log.
//!
//! A step of a second or more is told at `info`, a quicker one at `debug`. Beside it stands for how long the process had a processor
//! meanwhile: where that is little, it waited for the disk, for others, or for its turn on a busy machine.
//!
//! Not here: how long requests take (`metric_definitions.rs`).

use std::fmt::Display;
use std::time::{Duration, Instant};

/// From here on a step counts as slow.
const SLOW: Duration = Duration::from_secs(1);

/// Measures steps that follow each other.
#[derive(Debug)]
pub struct Stopwatch {
    began: Instant,
    step_began: Instant,
    /// What the process had had of its processors then.
    worked: Duration,
}

impl Stopwatch {
    /// The first step begins.
    #[must_use]
    pub fn start() -> Self {
        let now = Instant::now();
        Stopwatch { began: now, step_began: now, worked: processor_time() }
    }

    /// `step`, which began when the one before it ended, is over.
    pub fn ended(&mut self, step: impl Display) {
        let (now, worked) = (Instant::now(), processor_time());
        let took = now - self.step_began;
        let (seconds, processor) = (rounded(took), rounded(worked.saturating_sub(self.worked)));
        if took >= SLOW {
            tracing::info!("{step} took {seconds} s, using {processor} s of CPU time");
        } else {
            tracing::debug!("{step} took {seconds} s, using {processor} s of CPU time");
        }
        (self.step_began, self.worked) = (now, worked);
    }

    /// Since the first step began.
    #[must_use]
    pub fn seconds(&self) -> f64 {
        rounded(self.began.elapsed())
    }
}

/// As people read it.
fn rounded(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 100.0).round() / 100.0
}

/// What this process has had of all processors so far; zero where the system does not say.
fn processor_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: clock_gettime writes one timespec to the pointer, which is to a live local.
    if unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) } != 0 {
        return Duration::ZERO;
    }
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_counts_as_processor_time() {
        let before = processor_time();
        let deadline = Instant::now() + Duration::from_mins(1);
        while processor_time() == before {
            assert!(Instant::now() < deadline, "a busy process has had no processor");
        }
    }
}
