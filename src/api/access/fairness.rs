//! Keeps one namespace's load from queueing in front of another's requests.
//!
//! While a namespace sends several times as much as another that is active, its requests in flight are limited to a small
//! window. The log, the apply threads and the sockets then have short queues, and the surplus waits in its own clients.
//! Each request keeps its place in the window for a while after its answer, which leaves CPU time to the others.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use evershard_proto::namespace::Scope;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A namespace is active for this long after a request, unless its load is only that of a few per second.
const ACTIVE_FOR: Duration = Duration::from_millis(500);
const ACTIVE_BYTES_MIN: f32 = (4 * REQUEST_BYTES) as f32;
/// The time constant of a namespace's load.
const MEMORY: Duration = Duration::from_secs(1);
const HEAVY_RATIO: f32 = 4.0;
/// What a request costs apart from its bytes.
const REQUEST_BYTES: usize = 4 << 10;
const WINDOW_BYTES_PER_THREAD: usize = 32 << 10;
/// Requests to a shard without a quorum must not keep the window closed.
const WAIT_MAX: Duration = Duration::from_millis(500);
const REST_MAX: Duration = Duration::from_millis(200);

/// Held until a request is answered.
#[derive(Debug, Default)]
pub(crate) struct Turn(Option<Limited>);

#[derive(Debug)]
struct Limited {
    permit: OwnedSemaphorePermit,
    since: Instant,
    rest: u32,
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let Some(Limited { permit, since, rest }) = self.0.take()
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

pub(super) struct Fairness {
    window_bytes: usize,
    /// A multiple of a request's duration; 0 turns all limits off.
    rest: u32,
    loads: Mutex<HashMap<Scope, Load>>,
}

struct Load {
    bytes: f32,
    at: Instant,
    window: Arc<Semaphore>,
}

impl Fairness {
    pub(super) fn new(apply_threads: usize, rest: u32) -> Self {
        Fairness { window_bytes: apply_threads * WINDOW_BYTES_PER_THREAD, rest, loads: Mutex::default() }
    }

    pub(super) async fn turn(&self, scope: &Scope, bytes: usize) -> Turn {
        let cost = bytes + REQUEST_BYTES;
        let Some(window) = self.count(scope, cost, Instant::now()) else { return Turn::default() };
        let entered =
            tokio::time::timeout(WAIT_MAX, window.acquire_many_owned(cost.min(self.window_bytes) as u32))
                .await;
        Turn(entered.ok().and_then(Result::ok).map(|permit| Limited {
            permit,
            since: Instant::now(),
            rest: self.rest,
        }))
    }

    /// Returns the namespace's window if that applies now.
    fn count(&self, scope: &Scope, cost: usize, now: Instant) -> Option<Arc<Semaphore>> {
        let mut loads = self.loads.lock();
        if !loads.contains_key(scope) {
            loads.retain(|_, load| now - load.at < 10 * MEMORY);
            loads.insert(
                scope.clone(),
                Load { bytes: 0.0, at: now, window: Arc::new(Semaphore::new(self.window_bytes)) },
            );
        }
        let others = loads.iter().filter(|(other, load)| *other != scope && now - load.at < ACTIVE_FOR);
        let lightest = others
            .map(|(_, load)| load.bytes)
            .filter(|bytes| *bytes >= ACTIVE_BYTES_MIN)
            .fold(f32::INFINITY, f32::min);
        let own = loads.get_mut(scope)?;
        own.bytes = own.bytes * libm::expf(-(now - own.at).div_duration_f32(MEMORY)) + cost as f32;
        own.at = now;
        (self.rest > 0 && own.bytes > HEAVY_RATIO * lightest).then(|| Arc::clone(&own.window))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_heavy_namespace_beside_an_active_light_one_is_limited() {
        let (fairness, now) = (Fairness::new(2, 1), Instant::now());
        let is_limited = |name: &str, cost, at| fairness.count(&name.parse().unwrap(), cost, at).is_some();
        assert!(!is_limited("heavy", 1 << 20, now));
        assert!(!is_limited("equal", 1 << 20, now) && !is_limited("heavy", 1, now));
        assert!(!is_limited("light", REQUEST_BYTES, now) && !is_limited("heavy", 1, now));
        assert!(!is_limited("light", 8 * REQUEST_BYTES, now));
        assert!(is_limited("heavy", 1, now));
        assert!(!is_limited("heavy", 1, now + ACTIVE_FOR));
    }
}
