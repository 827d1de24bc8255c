//! Simulated time, with a resolution of one microsecond.
//!
//! tokio rounds timers up to a millisecond, which is longer than a simulated round trip. So one millisecond of its paused
//! clock stands for one simulated microsecond.

use std::cell::Cell;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::time::Duration;

const SCALE: u32 = 1000;
/// The clock's first reading. It leaves room for code that subtracts from the current time.
const FIRST: Duration = Duration::from_hours(24);

thread_local! {
    static STARTED_AT: Cell<Option<tokio::time::Instant>> = const { Cell::new(None) };
}

/// Sets this thread's clock to its first reading.
pub(crate) fn start() {
    STARTED_AT.set(Some(tokio::time::Instant::now()));
}

pub(crate) fn on_tokios_clock(simulated: Duration) -> Duration {
    simulated.saturating_mul(SCALE)
}

/// A reading of the simulated clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SimInstant(Duration);

impl SimInstant {
    /// # Panics
    /// On a thread that has not run a simulation.
    #[must_use]
    pub fn now() -> Self {
        Self(FIRST + STARTED_AT.get().expect("inside a simulation").elapsed() / SCALE)
    }

    pub(crate) fn micros(self) -> u64 {
        self.0.as_micros() as u64
    }
}

impl openraft_rt::Instant for SimInstant {
    fn now() -> Self {
        Self::now()
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration).map(Self)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        self.0.checked_sub(duration).map(Self)
    }
}

impl Add<Duration> for SimInstant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + duration)
    }
}

impl AddAssign<Duration> for SimInstant {
    fn add_assign(&mut self, duration: Duration) {
        self.0 += duration;
    }
}

impl Sub<Duration> for SimInstant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0 - duration)
    }
}

impl SubAssign<Duration> for SimInstant {
    fn sub_assign(&mut self, duration: Duration) {
        self.0 -= duration;
    }
}

impl Sub for SimInstant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}
