//! Keeps one namespace's load from queueing in front of another's requests.
//!
//! While a namespace spends a large share of its time waiting for this node, any that sends several times as much is
//! limited to a small window of requests in flight. The log, the apply threads and the sockets then have short queues, and
//! the surplus waits in its own clients. Each request keeps its place in the window for a while after its answer, which
//! leaves CPU time to the others.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use evershard_proto::namespace::Scope;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The time constant of a namespace's load and waiting time.
const MEMORY: Duration = Duration::from_secs(1);
const HEAVY_RATIO: f32 = 4.0;
/// A request that is answered within this time has not waited.
const PROMPT: Duration = Duration::from_millis(1);
/// The share of its time that a namespace may wait before heavier ones are limited.
const WAITING_SHARE: f32 = 0.25;
/// What a request costs apart from its bytes.
const REQUEST_BYTES: usize = 4 << 10;
const WINDOW_BYTES_PER_THREAD: usize = 32 << 10;
/// Requests to a shard without a quorum must not keep the window closed, or count as a long wait.
const WAIT_MAX: Duration = Duration::from_millis(500);
const REST_MAX: Duration = Duration::from_millis(200);

/// Held until a request is answered.
#[derive(Debug, Default)]
pub(crate) struct Turn {
    /// Absent while there is no other namespace.
    timed: Option<(Arc<Mutex<Waits>>, Instant)>,
    /// A place in the window, and for which multiple of the request's duration it is kept afterwards.
    place: Option<(OwnedSemaphorePermit, u32)>,
}

impl Drop for Turn {
    fn drop(&mut self) {
        let Some((waits, since)) = self.timed.take() else { return };
        waits.lock().record(since, Instant::now());
        if let Some((permit, rest)) = self.place.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let pause = since.elapsed().saturating_mul(rest).min(REST_MAX);
            runtime.spawn(async move {
                tokio::time::sleep(pause).await;
                drop(permit);
            });
        }
    }
}

/// A sum whose terms fade with [`MEMORY`].
#[derive(Debug)]
struct Fading {
    sum: f32,
    at: Instant,
}

impl Fading {
    fn at(&self, now: Instant) -> f32 {
        self.sum * libm::expf(-(now - self.at).div_duration_f32(MEMORY))
    }

    fn add(&mut self, term: f32, now: Instant) {
        *self = Fading { sum: self.at(now) + term, at: now.max(self.at) };
    }
}

#[derive(Debug)]
struct Waits {
    /// Of the time in which at least one request waited.
    share: Fading,
    step_began: Option<Instant>,
}

impl Waits {
    fn record(&mut self, since: Instant, now: Instant) {
        let from = (since + PROMPT).max(self.share.at);
        if now > from {
            self.share.add((now - from).min(WAIT_MAX).div_duration_f32(MEMORY), now);
        }
    }
}

#[derive(Debug)]
struct Load {
    bytes: Fading,
    waits: Arc<Mutex<Waits>>,
    window: Arc<Semaphore>,
}

/// A namespace's record of waits, and its window if that applies.
type Admission = (Arc<Mutex<Waits>>, Option<Arc<Semaphore>>);

pub(crate) struct Fairness {
    window_bytes: usize,
    /// A multiple of a request's duration; 0 turns all limits off.
    rest: u32,
    loads: Mutex<HashMap<Scope, Load>>,
}

impl Fairness {
    pub(crate) fn new(apply_threads: usize, rest: u32) -> Self {
        Fairness { window_bytes: apply_threads * WINDOW_BYTES_PER_THREAD, rest, loads: Mutex::default() }
    }

    pub(super) async fn turn(&self, scope: &Scope, bytes: usize) -> Turn {
        let cost = bytes + REQUEST_BYTES;
        let Some((waits, window)) = self.count(scope, cost, Instant::now()) else { return Turn::default() };
        let mut place = None;
        if let Some(window) = window {
            let entering = window.acquire_many_owned(cost.min(self.window_bytes) as u32);
            let entered = tokio::time::timeout(WAIT_MAX, entering).await;
            place = entered.ok().and_then(Result::ok).map(|permit| (permit, self.rest));
        }
        Turn { timed: Some((waits, Instant::now())), place }
    }

    /// A BSP step waits from when all its workers have arrived until this node has applied it.
    pub(crate) fn note_step(&self, scope: impl FnOnce() -> Option<Scope>, is_applied: bool) {
        let (loads, now) = (self.loads.lock(), Instant::now());
        if loads.len() > 1
            && let Some(load) = scope().and_then(|scope| loads.get(&scope))
        {
            let mut waits = load.waits.lock();
            if !is_applied {
                waits.step_began = Some(now);
            } else if let Some(began) = waits.step_began.take() {
                waits.record(began, now);
            }
        }
    }

    /// Counts a request. `None` if there is nobody to be fair to.
    fn count(&self, scope: &Scope, cost: usize, now: Instant) -> Option<Admission> {
        let mut loads = self.loads.lock();
        loads.retain(|_, load| now - load.bytes.at < 10 * MEMORY);
        if !loads.contains_key(scope) {
            let nothing = || Fading { sum: 0.0, at: now };
            let waits = Arc::new(Mutex::new(Waits { share: nothing(), step_began: None }));
            let window = Arc::new(Semaphore::new(self.window_bytes));
            loads.insert(scope.clone(), Load { bytes: nothing(), waits, window });
        }
        loads.get_mut(scope)?.bytes.add(cost as f32, now);
        let own = loads.get(scope).filter(|_| self.rest > 0 && loads.len() > 1)?;
        let is_held_up = |other: &Load| {
            own.bytes.sum > HEAVY_RATIO * other.bytes.at(now)
                && other.waits.lock().share.at(now) > WAITING_SHARE
        };
        Some((Arc::clone(&own.waits), loads.values().any(is_held_up).then(|| Arc::clone(&own.window))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a namespace with 1 MiB requests is limited, `pause_ms` after three seconds of another one's requests.
    fn is_limited_beside(bytes: usize, every_ms: u32, takes_ms: u32, pause_ms: u32) -> bool {
        let (fairness, start) = (Fairness::new(2, 1), Instant::now());
        let at = |millis: u32| start + Duration::from_millis(millis.into());
        let (heavy, other): (Scope, Scope) = ("heavy".parse().unwrap(), "other".parse().unwrap());
        for sent in (0..3000).step_by(every_ms as usize) {
            fairness.count(&heavy, 1 << 20, at(sent));
            let (waits, window) = fairness.count(&other, bytes, at(sent)).unwrap();
            assert!(window.is_none());
            waits.lock().record(at(sent), at(sent + takes_ms));
        }
        fairness.count(&heavy, 1 << 20, at(3000 + pause_ms)).unwrap().1.is_some()
    }

    #[test]
    fn a_heavy_namespace_is_limited_only_while_a_light_one_waits() {
        assert!(is_limited_beside(REQUEST_BYTES, 100, 90, 0));
        assert!(!is_limited_beside(REQUEST_BYTES, 100, 90, 2000), "it has stopped");
        assert!(!is_limited_beside(REQUEST_BYTES, 1, 1, 0), "it is busy, but answered at once");
        assert!(!is_limited_beside(REQUEST_BYTES, 100, 15, 0), "it is nearly idle");
        assert!(!is_limited_beside(1 << 20, 100, 90, 0), "it is as heavy");
    }
}
