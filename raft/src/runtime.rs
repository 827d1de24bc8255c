//! The production runtime: tokio, with the Raft ticks of all groups aligned.
//!
//! openraft runs a tick timer per group, five times per heartbeat and at a random phase. Rounding these deadlines up to
//! one grid per process wakes a node twice per heartbeat however many groups it hosts, and lets their heartbeats share
//! a frame. Leases are computed from the clock, not from ticks, so the grid does not affect them.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::{AsyncRuntime, Instant as _, OptionalSend};
use openraft_rt_tokio::{TokioInstant, TokioRuntime};

/// Process-wide, because openraft calls its runtime without an instance.
static GRID_NANOS: AtomicU64 = AtomicU64::new(1);
static ORIGIN: LazyLock<TokioInstant> = LazyLock::new(TokioInstant::now);

/// Sets the grid to just over half a heartbeat interval, so that a heartbeat is due at every second tick.
pub(crate) fn align_ticks(heartbeat: Duration) {
    GRID_NANOS.store(((heartbeat * 9 / 16).as_nanos() as u64).max(1), Ordering::Relaxed);
}

/// Tokio, except that `sleep_until` wakes on the grid. `sleep` and timeouts are exact.
#[derive(Debug)]
pub struct Tokio(TokioRuntime);

impl AsyncRuntime for Tokio {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = TokioInstant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = tokio::time::Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = openraft_rt_tokio::TokioMpsc;
    type Watch = openraft_rt_tokio::TokioWatch;
    type Oneshot = openraft_rt_tokio::TokioOneshot;
    type Mutex<T: OptionalSend + 'static> = openraft_rt_tokio::TokioMutex<T>;

    fn sleep_until(deadline: TokioInstant) -> Self::Sleep {
        let nanos = deadline.saturating_duration_since(*ORIGIN).as_nanos() as u64;
        let aligned = nanos.next_multiple_of(GRID_NANOS.load(Ordering::Relaxed));
        TokioRuntime::sleep_until(*ORIGIN + Duration::from_nanos(aligned))
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(within: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(within, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        at: TokioInstant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(at, future)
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
