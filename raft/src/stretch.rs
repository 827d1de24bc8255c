//! The production runtime: tokio, with a clock that slows down while round trips between nodes are slow.
//!
//! openraft's timeouts are fixed, and it refuses writes unless a quorum has answered within one of them. On an overloaded
//! machine or a slow network, none does. So all Raft timers of a process run on this clock, and stretch with the measured
//! ping time.
//!
//! A slower clock is safe: a voter refuses other candidates for at least as long as it promised, and writes need no lease.
//! Reads do, so their lease is measured by [`real_elapsed`].

use std::any::Any;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

use openraft::{AsyncRuntime, Instant as _};
use openraft_rt_tokio::TokioRuntime;
use parking_lot::RwLock;
use tokio::time::Instant as RealInstant;

/// The election timeout is kept at this many ping times. A heartbeat passes more queues than a ping, and times vary.
const HEADROOM: f32 = 8.0;
const FACTOR_MAX: f32 = 16.0;
/// How fast the factor falls once pings are quick again.
const HALF_LIFE: Duration = Duration::from_secs(2);

static CLOCK: Clock = Clock::new();

/// Runs `factor` times slower than real time.
struct Clock {
    /// The bits of an `f32` of at least 1.
    factor: AtomicU32,
    /// How far it was behind real time at `changed_at`.
    behind_nanos: AtomicU64,
    /// Readers take the lock only while the factor is above 1.
    changed_at: RwLock<Option<RealInstant>>,
}

impl Clock {
    const fn new() -> Self {
        Clock {
            factor: AtomicU32::new(1f32.to_bits()),
            behind_nanos: AtomicU64::new(0),
            changed_at: RwLock::new(None),
        }
    }

    fn factor(&self) -> f32 {
        f32::from_bits(self.factor.load(SeqCst))
    }

    /// Real time, and how far this clock is behind it.
    fn read(&self) -> (RealInstant, Duration) {
        // Before the factor, so that a stretch which starts in between is not missed.
        let now = RealInstant::now();
        if self.factor() == 1.0 {
            return (now, Duration::from_nanos(self.behind_nanos.load(SeqCst)));
        }
        let changed_at = self.changed_at.read();
        let now = RealInstant::now();
        (now, self.behind(self.factor(), changed_at.map_or(Duration::ZERO, |at| now - at)))
    }

    fn behind(&self, factor: f32, elapsed: Duration) -> Duration {
        Duration::from_nanos(self.behind_nanos.load(SeqCst)) + elapsed.mul_f64(1.0 - 1.0 / f64::from(factor))
    }

    /// Rises to `wanted` at once, and falls toward it gradually.
    fn adapt(&self, wanted: f32) {
        let wanted = wanted.clamp(1.0, FACTOR_MAX);
        if wanted == 1.0 && self.factor() == 1.0 {
            return;
        }
        let mut changed_at = self.changed_at.write();
        // From here on, readers wait for the lock.
        let before = f32::from_bits(self.factor.swap(FACTOR_MAX.to_bits(), SeqCst));
        let now = RealInstant::now();
        let elapsed = changed_at.replace(now).map_or(Duration::ZERO, |at| now - at);
        self.behind_nanos.store(self.behind(before, elapsed).as_nanos() as u64, SeqCst);
        let factor = wanted.max(before / elapsed.div_duration_f32(HALF_LIFE).exp2());
        self.factor.store(factor.to_bits(), SeqCst);
    }
}

/// How many times longer than configured the Raft timers of this process are now.
#[must_use]
pub fn timer_stretch() -> f32 {
    CLOCK.factor()
}

/// The real duration of a timer.
pub(crate) fn stretched(duration: Duration) -> Duration {
    match timer_stretch() {
        1.0 => duration,
        factor => Duration::try_from_secs_f32(duration.as_secs_f32() * factor).unwrap_or(Duration::MAX),
    }
}

/// Real time since a reading of a runtime's clock. Simulated clocks do not stretch.
pub(crate) fn real_elapsed<T: openraft::Instant>(since: T) -> Duration {
    match (&since as &dyn Any).downcast_ref::<Instant>() {
        Some(since) => since.real.elapsed(),
        None => since.elapsed(),
    }
}

/// Reports how long it takes to hear from a quorum. Simulated runtimes have their own clocks.
pub(crate) fn adapt<RT: AsyncRuntime>(round_trip: Duration, election_max: Duration) {
    if std::any::TypeId::of::<RT>() == std::any::TypeId::of::<Tokio>() {
        CLOCK.adapt(HEADROOM * round_trip.div_duration_f32(election_max));
    }
}

/// A reading of the stretched clock, with the real time at which it was taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant {
    stretched: RealInstant,
    real: RealInstant,
}

impl openraft::Instant for Instant {
    fn now() -> Self {
        let (real, behind) = CLOCK.read();
        Instant { stretched: real - behind, real }
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        Some(Instant {
            stretched: self.stretched.checked_add(duration)?,
            real: self.real.checked_add(duration)?,
        })
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        Some(Instant {
            stretched: self.stretched.checked_sub(duration)?,
            real: self.real.checked_sub(duration)?,
        })
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Instant { stretched: self.stretched + duration, real: self.real + duration }
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Instant { stretched: self.stretched - duration, real: self.real - duration }
    }
}

impl SubAssign<Duration> for Instant {
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}

impl Sub for Instant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.stretched - earlier.stretched
    }
}

/// The production runtime.
#[derive(Debug)]
pub struct Tokio(TokioRuntime);

impl AsyncRuntime for Tokio {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: Send + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + Send> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: Send + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(stretched(duration))
    }

    fn sleep_until(deadline: Instant) -> Self::Sleep {
        Self::sleep(deadline - Instant::now())
    }

    fn timeout<R, F: Future<Output = R> + Send>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(stretched(duration), future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(deadline: Instant, future: F) -> Self::Timeout<R, F> {
        Self::timeout(deadline - Instant::now(), future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Tokio(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_ages_in_real_time_while_the_clock_is_stretched() {
        // Taken a second ago, and the stretched clock has hardly moved since.
        let now = Instant::now();
        let taken = Instant { real: now.real - Duration::from_secs(1), ..now };
        assert!(real_elapsed(taken) >= Duration::from_secs(1));
        assert_eq!(now - taken, Duration::ZERO);
    }

    #[test]
    fn the_clock_never_runs_backward_or_faster_than_real_time() {
        let clock = Clock::new();
        let read = || {
            let (real, behind) = clock.read();
            (real, real - behind)
        };
        let (first_real, first) = read();
        let mut last = (first_real, first);
        for wanted in [0.2, 4.0, 100.0, 2.0, 0.0] {
            clock.adapt(wanted);
            std::thread::sleep(Duration::from_millis(2));
            let now = read();
            let rounding = Duration::from_nanos(2);
            assert!(now.1 > last.1 && now.1 - last.1 <= now.0 - last.0 + rounding, "at {wanted}");
            last = now;
        }
        assert!((last.1 - first) + Duration::from_millis(4) < last.0 - first_real, "it was not stretched");
        assert!((1.0..FACTOR_MAX).contains(&clock.factor()));
    }
}
