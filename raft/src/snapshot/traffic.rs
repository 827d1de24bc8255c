//! What a node sends and receives of snapshots, over all its groups: how fast it may, and how much it has.
//!
//! Invariants:
//! - the rate is the node's, however many receivers there are; chunks take their turns in the order they asked;
//! - while the node's log takes in pushes a lower rate holds, for transfers that are not late: a snapshot may take its time, a
//!   training step may not. One that is late waits for no turn of those that give way;
//! - the room that transfers have yet to take on the disk is known, over all of them;
//! - a few transfers go on at once, and the others wait: memory does not grow with the number of groups. Those to one node do not
//!   take all places: it may hang, and let them wait for minutes.
//!
//! Not here: names of metrics (the server), progress of one transfer (`stream`).

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::Instant as _;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::options::RaftLimits;
use crate::type_config::{Runtime, Tokio};

/// Transfers of a node under way at once; each holds a few chunks in memory. Whoever installs does not count.
const TRANSFERS_MAX: usize = 4;
/// Of these to one node.
const TO_ONE_NODE_MAX: usize = 2;

/// A place among the transfers of a node, and among those to one other.
pub(crate) type Place = [OwnedSemaphorePermit; 2];

/// A number that only grows.
#[derive(Debug, Default)]
pub(crate) struct Total(AtomicU64);

impl Total {
    pub(crate) fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Debug, Default)]
pub(crate) struct SnapshotCounters {
    pub(crate) sent: Total,
    pub(crate) failed: Total,
    pub(crate) resumed: Total,
    pub(crate) received: Total,
    pub(crate) bytes_sent: Total,
    pub(crate) bytes_skipped: Total,
    pub(crate) bytes_received: Total,
    pub(crate) chunks_repeated: Total,
    /// Over all [`Claim`]s.
    claimed: Mutex<u64>,
    /// Folders of files that are being installed, or are yet to be removed after that.
    pub(super) installing: Mutex<HashSet<PathBuf>>,
}

/// Room on the node's disk for what one replica is yet to be sent: who else looks finds it free until it has come.
pub(crate) struct Claim {
    counters: Arc<SnapshotCounters>,
    bytes: Mutex<u64>,
}

impl Claim {
    pub(crate) fn none(counters: Arc<SnapshotCounters>) -> Self {
        Self { counters, bytes: Mutex::new(0) }
    }

    /// Claims so much, in place of what it did, if it is there beside what others claim. `free` is what the disk says.
    ///
    /// # Errors
    /// How much is there: it claims nothing then.
    pub(crate) fn set(&self, bytes: u64, free: u64) -> Result<(), u64> {
        self.give_up();
        let (mut own, mut all) = (self.bytes.lock(), self.counters.claimed.lock());
        let free = free.saturating_sub(*all);
        if bytes > free {
            return Err(free);
        }
        *own += bytes;
        *all += bytes;
        Ok(())
    }

    /// So much of it has come.
    pub(crate) fn take(&self, bytes: u64) {
        let mut own = self.bytes.lock();
        let taken = bytes.min(*own);
        *own -= taken;
        *self.counters.claimed.lock() -= taken;
    }

    /// Nothing more comes.
    pub(crate) fn give_up(&self) {
        self.take(u64::MAX);
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.give_up();
    }
}

/// Figures of a node's snapshots since it started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SnapshotFigures {
    /// Sent whole and installed.
    pub sent: u64,
    /// Attempts to send that broke off.
    pub failed: u64,
    /// Attempts that went on with what an earlier one had sent.
    pub resumed: u64,
    /// Received whole and installed.
    pub received: u64,
    /// Bytes of files sent a second, of late; 0 when nothing is.
    pub bytes_per_second: u64,
    /// Bytes of files sent, those sent again included.
    pub bytes_sent: u64,
    /// Bytes of files not sent, because the receiver had them.
    pub bytes_skipped: u64,
    /// Bytes of files received.
    pub bytes_received: u64,
    /// Chunks sent again because they arrived damaged.
    pub chunks_repeated: u64,
}

/// See the module.
pub struct SnapshotTraffic<RT: Runtime = Tokio> {
    counters: Arc<SnapshotCounters>,
    bytes_per_second: Option<u64>,
    busy_bytes_per_second: Option<u64>,
    log: Mutex<LogLoad<RT>>,
    /// When the next chunk may go.
    next_at: Mutex<Option<RT::Instant>>,
    /// When the next one may that gives way to pushes.
    next_busy_at: Mutex<Option<RT::Instant>>,
    rate: Mutex<RateMeter<RT>>,
    transfers: Arc<Semaphore>,
    /// By receiving node.
    to_nodes: Mutex<HashMap<u64, Arc<Semaphore>>>,
}

/// Bytes a second between the last two samples.
struct RateMeter<RT: Runtime> {
    sampled: Option<(RT::Instant, u64)>,
    bytes_per_second: u64,
}

/// Tells how many bytes a node's log has taken in since it was opened.
pub type LogWritten = Arc<dyn Fn() -> u64 + Send + Sync>;

/// A log that takes in more than this, in bytes a second, is busy: heartbeats and a few small pushes are less.
const BUSY_BYTES_PER_SECOND: f64 = (1 << 20) as f64;
/// Between two looks at the log, at the least.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Whether the node's log was busy, as of the last look.
struct LogLoad<RT: Runtime> {
    written: Option<LogWritten>,
    looked: Option<(RT::Instant, u64)>,
    is_busy: bool,
}

impl<RT: Runtime> LogLoad<RT> {
    fn is_busy(&mut self) -> bool {
        let Some(written) = &self.written else { return false };
        let now = RT::Instant::now();
        match self.looked {
            Some((at, _)) if now - at < LOOK_EVERY => {}
            Some((at, before)) => {
                let bytes = written();
                let rate = bytes.saturating_sub(before) as f64 / (now - at).as_secs_f64();
                self.is_busy = rate > BUSY_BYTES_PER_SECOND;
                self.looked = Some((now, bytes));
            }
            None => self.looked = Some((now, written())),
        }
        self.is_busy
    }
}

/// Between two samples, at the least.
const SAMPLE_EVERY: Duration = Duration::from_secs(1);

impl<RT: Runtime> RateMeter<RT> {
    fn sample(&mut self, bytes: u64) -> u64 {
        let now = RT::Instant::now();
        match self.sampled {
            Some((at, before)) => {
                let passed = now - at;
                if passed >= SAMPLE_EVERY {
                    self.bytes_per_second = ((bytes - before) as f64 / passed.as_secs_f64()) as u64;
                    self.sampled = Some((now, bytes));
                }
            }
            None => self.sampled = Some((now, bytes)),
        }
        self.bytes_per_second
    }
}

impl<RT: Runtime> SnapshotTraffic<RT> {
    /// With the rate of these limits.
    #[must_use]
    pub fn new(limits: &RaftLimits) -> Arc<Self> {
        Arc::new(Self {
            counters: Arc::default(),
            bytes_per_second: limits.snapshot_bytes_per_second,
            busy_bytes_per_second: limits.snapshot_busy_bytes_per_second,
            log: Mutex::new(LogLoad { written: None, looked: None, is_busy: false }),
            next_at: Mutex::new(None),
            next_busy_at: Mutex::new(None),
            rate: Mutex::new(RateMeter { sampled: None, bytes_per_second: 0 }),
            transfers: Arc::new(Semaphore::new(TRANSFERS_MAX)),
            to_nodes: Mutex::default(),
        })
    }

    /// Figures as of now. The rate is over the time since they were asked for last, a second at the least.
    #[must_use]
    pub fn figures(&self) -> SnapshotFigures {
        let counters = &*self.counters;
        let bytes_per_second = self.rate.lock().sample(counters.bytes_sent.get());
        SnapshotFigures {
            bytes_per_second,
            sent: counters.sent.get(),
            failed: counters.failed.get(),
            resumed: counters.resumed.get(),
            received: counters.received.get(),
            bytes_sent: counters.bytes_sent.get(),
            bytes_skipped: counters.bytes_skipped.get(),
            bytes_received: counters.bytes_received.get(),
            chunks_repeated: counters.chunks_repeated.get(),
        }
    }

    /// From now on `written` says how many bytes the node's log has taken in, over all groups, since it was opened.
    pub(crate) fn watch_log(&self, written: LogWritten) {
        self.log.lock().written = Some(written);
    }

    pub(crate) fn counters(&self) -> &Arc<SnapshotCounters> {
        &self.counters
    }

    /// Waits for a place among the transfers, for one to this node. Each of those before has a deadline for every answer.
    pub(crate) async fn admit(&self, node: u64) -> Option<Place> {
        let to_node = {
            let mut to_nodes = self.to_nodes.lock();
            Arc::clone(to_nodes.entry(node).or_insert_with(|| Arc::new(Semaphore::new(TO_ONE_NODE_MAX))))
        };
        // This one first: whoever waits for it keeps no place from others. Neither is ever closed.
        let to_node = to_node.acquire_owned().await.ok()?;
        let of_all = Arc::clone(&self.transfers).acquire_owned().await.ok()?;
        Some([to_node, of_all])
    }

    /// Waits until `bytes` may go. One that is late does not give way to pushes.
    pub(crate) async fn wait_for(&self, bytes: usize, is_late: bool) {
        let gives_way = !is_late && self.busy_bytes_per_second.is_some() && self.log.lock().is_busy();
        if let Some(rate) = self.busy_bytes_per_second.filter(|_| gives_way) {
            // Before it takes a turn among all: else those that are late would wait for it too.
            wait_for_turn::<RT>(&self.next_busy_at, bytes, rate).await;
        }
        if let Some(rate) = self.bytes_per_second {
            wait_for_turn::<RT>(&self.next_at, bytes, rate).await;
        }
    }
}

/// Takes the next turn, which lasts as long as `bytes` do at this rate, and waits until it begins.
async fn wait_for_turn<RT: Runtime>(next_at: &Mutex<Option<RT::Instant>>, bytes: usize, rate: u64) {
    let now = RT::Instant::now();
    let at = {
        let mut next_at = next_at.lock();
        let at = next_at.map_or(now, |next| next.max(now));
        *next_at = Some(at + Duration::from_secs_f64(bytes as f64 / rate as f64));
        at
    };
    if at > now {
        RT::sleep(at.saturating_duration_since(RT::Instant::now())).await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use evershard_test_runtime::SimRuntime;
    use futures_util::FutureExt;
    use openraft::AsyncRuntime;

    use super::*;

    #[test]
    fn a_busy_log_has_the_right_of_way() {
        let limits = RaftLimits {
            snapshot_bytes_per_second: Some(10_000_000),
            snapshot_busy_bytes_per_second: Some(1_000_000),
            ..RaftLimits::default()
        };
        SimRuntime::with_seed(1).block_on(async move {
            let traffic = SnapshotTraffic::<SimRuntime>::new(&limits);
            let written = Arc::new(AtomicU64::new(0));
            let seen = Arc::clone(&written);
            traffic.watch_log(Arc::new(move || seen.load(Ordering::Relaxed)));
            let mut took = Vec::new();
            // A silent log, one that takes in 5 MB a second, the same for a transfer that is late, a silent one.
            for (pushed, is_late) in [(0, false), (500_000, false), (500_000, true), (0, false)] {
                let began = <SimRuntime as AsyncRuntime>::Instant::now();
                for _ in 0..100 {
                    traffic.wait_for(100_000, is_late).await;
                    // As much as comes in a tenth of a second.
                    written.fetch_add(pushed, Ordering::Relaxed);
                }
                took.push(<SimRuntime as AsyncRuntime>::Instant::now() - began);
            }
            let seconds: Vec<f64> = took.iter().map(Duration::as_secs_f64).collect();
            assert!(seconds[0] < 1.1 && seconds[1] > 8.0, "{seconds:?}");
            assert!(seconds[2] < 2.0 && seconds[3] < 2.0, "{seconds:?}");
        });
    }

    #[test]
    fn a_late_transfer_does_not_wait_for_those_that_give_way() {
        let limits = RaftLimits {
            snapshot_bytes_per_second: Some(10_000_000),
            snapshot_busy_bytes_per_second: Some(1_000_000),
            ..RaftLimits::default()
        };
        SimRuntime::with_seed(1).block_on(async move {
            let traffic = SnapshotTraffic::<SimRuntime>::new(&limits);
            // Whenever it is looked at, another gigabyte has come in.
            let written = AtomicU64::new(0);
            traffic.watch_log(Arc::new(move || written.fetch_add(1 << 30, Ordering::Relaxed)));
            traffic.wait_for(1, false).await;
            SimRuntime::sleep(Duration::from_secs(1)).await;
            let send = |chunks: u32, is_late: bool| {
                let traffic = Arc::clone(&traffic);
                async move {
                    let began = <SimRuntime as AsyncRuntime>::Instant::now();
                    for _ in 0..chunks {
                        traffic.wait_for(100_000, is_late).await;
                    }
                    <SimRuntime as AsyncRuntime>::Instant::now() - began
                }
            };
            let took = futures_util::future::join3(send(20, false), send(20, false), send(40, true)).await;
            let (first, second, late) = took;
            assert!(
                first.max(second) > Duration::from_secs(3),
                "they share the lower rate: {first:?}, {second:?}"
            );
            assert!(late < Duration::from_secs(1), "{late:?}");
        });
    }

    #[test]
    fn a_node_that_answers_nothing_keeps_no_place_from_others() {
        let traffic = SnapshotTraffic::<SimRuntime>::new(&RaftLimits::default());
        let mut asked: Vec<_> = (0..=TRANSFERS_MAX).map(|_| Box::pin(traffic.admit(1))).collect();
        let places: Vec<_> = asked.iter_mut().filter_map(|place| place.as_mut().now_or_never()).collect();
        assert_eq!(places.len(), TO_ONE_NODE_MAX);
        assert!(traffic.admit(2).now_or_never().flatten().is_some());
    }

    #[test]
    fn receivers_share_one_rate() {
        let limits = RaftLimits { snapshot_bytes_per_second: Some(1_000_000), ..RaftLimits::default() };
        SimRuntime::with_seed(1).block_on(async move {
            let traffic = SnapshotTraffic::<SimRuntime>::new(&limits);
            let began = <SimRuntime as AsyncRuntime>::Instant::now();
            let send = |chunks: u32| {
                let traffic = Arc::clone(&traffic);
                async move {
                    for _ in 0..chunks {
                        traffic.wait_for(100_000, false).await;
                    }
                }
            };
            futures_util::future::join3(send(10), send(20), send(11)).await;
            // The first goes at once, and each of the other 40 a tenth of a second after the one before.
            let took = <SimRuntime as AsyncRuntime>::Instant::now() - began;
            assert!(took >= Duration::from_secs(4) && took < Duration::from_millis(4_100), "{took:?}");
        });
    }
}
