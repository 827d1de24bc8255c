//! Tracks the replicas that a leader rebuilds, from the start of a snapshot until they have caught up on the log.
//!
//! A rebuild needs the log behind its snapshot, of which `hold_bytes` are kept. Three measures make it end at any push
//! rate: the transfer stops yielding to pushes when it falls behind, the log is kept while the replica catches up, and
//! proposals wait when the backlog grows faster than the rebuild advances. A stalled rebuild never slows proposals.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::Instant as _;
use parking_lot::Mutex;

use crate::type_config::Runtime;

/// A transfer at the low rate may leave this much log to catch up on.
const LEISURELY_BACKLOG_MAX: u64 = 1 << 30;
const STALLED_AFTER: Duration = Duration::from_secs(2);
/// An install reports no progress.
const INSTALL_STALLED_AFTER: Duration = Duration::from_mins(1);
/// A replica that takes no log for this long has none kept for it.
const FORGOTTEN_AFTER: Duration = Duration::from_mins(1);

/// The stages of a rebuild, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RebuildPhase {
    /// The snapshot's files are being sent.
    Snapshot,
    /// The receiver verifies and opens them.
    Install,
    /// The entries since the snapshot are being sent.
    Log,
}

/// How far a replica's rebuild is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RebuildStatus {
    /// The replica's node.
    pub node: u64,
    /// The current stage.
    pub phase: RebuildPhase,
    /// Files and log that the replica lacks.
    pub bytes_left: u64,
}

/// The figures of one rebuild.
#[derive(Debug, Clone, Copy)]
struct Figures {
    phase: RebuildPhase,
    /// Bytes of the snapshot. In the log phase, the backlog at its start.
    total: u64,
    done: u64,
    /// Log behind `index`.
    backlog: u64,
}

impl Figures {
    /// The backlog that this much progress allows.
    fn backlog_max(&self, hold: u64) -> u64 {
        match self.phase {
            RebuildPhase::Snapshot => hold / 2 + share(hold / 4, self.done, self.total),
            RebuildPhase::Install => hold / 8 * 7,
            // Writers get a third of the replica's speed.
            RebuildPhase::Log => (self.total + hold / 16).saturating_sub(self.done / 3 * 2),
        }
    }

    /// Whether the backlog will be large at the end of the transfer, if it keeps its pace.
    fn is_late(&self, hold: u64) -> bool {
        self.backlog > share((hold / 2).min(LEISURELY_BACKLOG_MAX), self.done, self.total)
    }
}

fn share(of: u64, done: u64, total: u64) -> u64 {
    (u128::from(of) * u128::from(done.min(total)) / u128::from(total.max(1))) as u64
}

struct Rebuild<RT: Runtime> {
    node: u64,
    /// The replica needs the log behind this entry.
    index: u64,
    figures: Figures,
    advanced_at: RT::Instant,
}

/// The rebuilds of one group, by replica.
pub(crate) struct Rebuilds<RT: Runtime> {
    hold_bytes: u64,
    all: Mutex<BTreeMap<u64, Rebuild<RT>>>,
    /// The last entry of each learner, as of the last [`Rebuilds::adopt`].
    learners: Mutex<BTreeMap<u64, u64>>,
}

impl<RT: Runtime> Rebuilds<RT> {
    pub(crate) fn new(hold_bytes: u64) -> Self {
        Self { hold_bytes, all: Mutex::default(), learners: Mutex::default() }
    }

    /// A snapshot at `index` is being sent, of which the replica lacks `bytes`.
    pub(super) fn begin(&self, replica: u64, node: u64, index: u64, bytes: u64) {
        let figures = Figures { phase: RebuildPhase::Snapshot, total: bytes, done: 0, backlog: 0 };
        self.all.lock().insert(replica, Rebuild { node, index, figures, advanced_at: RT::Instant::now() });
    }

    /// Tracks the learners that are taking the log although no snapshot was sent from here, as after a change of leader.
    /// `learners` has the replica, its node and its last entry.
    pub(crate) fn adopt(&self, learners: &[(u64, u64, u64)], bytes_since: impl Fn(u64) -> u64) {
        let now = learners.iter().map(|(replica, _, index)| (*replica, *index)).collect();
        let before = std::mem::replace(&mut *self.learners.lock(), now);
        for &(replica, node, index) in learners {
            if before.get(&replica).is_some_and(|before| *before < index) {
                let backlog = bytes_since(index);
                let figures = Figures { phase: RebuildPhase::Log, total: backlog, done: 0, backlog };
                let rebuild = Rebuild { node, index, figures, advanced_at: RT::Instant::now() };
                self.all.lock().entry(replica).or_insert(rebuild);
            }
        }
    }

    pub(super) fn advance(&self, replica: u64, phase: RebuildPhase, bytes: u64, backlog: u64) {
        let mut all = self.all.lock();
        let Some(rebuild) = all.get_mut(&replica) else { return };
        rebuild.advanced_at = RT::Instant::now();
        rebuild.figures = match phase {
            RebuildPhase::Log => Figures { phase, total: backlog, done: 0, backlog },
            _ => Figures { phase, done: rebuild.figures.done + bytes, backlog, ..rebuild.figures },
        };
    }

    /// The transfer has ended. Unless the snapshot was installed, so has the rebuild.
    pub(super) fn end_transfer(&self, replica: u64) {
        self.all.lock().retain(|id, rebuild| *id != replica || rebuild.figures.phase == RebuildPhase::Log);
    }

    pub(super) fn is_late(&self, replica: u64) -> bool {
        self.all.lock().get(&replica).is_some_and(|rebuild| rebuild.figures.is_late(self.hold_bytes))
    }

    /// Measures the backlogs, and forgets finished rebuilds. `matched` is the last entry that a replica has, or `None`
    /// once it has caught up or this replica no longer leads it.
    pub(crate) fn refresh(&self, matched: impl Fn(u64) -> Option<u64>, bytes_since: impl Fn(u64) -> u64) {
        let now = RT::Instant::now();
        self.all.lock().retain(|replica, Rebuild { index, figures, advanced_at, .. }| {
            if figures.phase != RebuildPhase::Log {
                figures.backlog = bytes_since(*index);
                return true;
            }
            let Some(matched) = matched(*replica) else { return false };
            figures.backlog = bytes_since(matched.max(*index));
            if matched > *index {
                figures.done += bytes_since(*index).saturating_sub(figures.backlog);
                (*index, *advanced_at) = (matched, now);
            }
            now - *advanced_at < FORGOTTEN_AFTER
        });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.lock().is_empty()
    }

    /// Whether proposals should wait for a rebuild.
    pub(crate) fn is_outrun(&self) -> bool {
        let now = RT::Instant::now();
        self.all.lock().values().any(|Rebuild { figures, advanced_at, .. }| {
            let patience =
                if figures.phase == RebuildPhase::Install { INSTALL_STALLED_AFTER } else { STALLED_AFTER };
            now - *advanced_at < patience && figures.backlog > figures.backlog_max(self.hold_bytes)
        })
    }

    /// The index behind which the log is kept.
    pub(crate) fn held_index(&self) -> Option<u64> {
        let all = self.all.lock();
        all.values().filter(|one| one.figures.backlog <= self.hold_bytes).map(|one| one.index).min()
    }

    pub(crate) fn status(&self) -> Vec<RebuildStatus> {
        let status = |Rebuild { node, figures, .. }: &Rebuild<RT>| {
            let is_sent = figures.phase != RebuildPhase::Snapshot;
            let files = if is_sent { 0 } else { figures.total.saturating_sub(figures.done) };
            RebuildStatus { node: *node, phase: figures.phase, bytes_left: files + figures.backlog }
        };
        self.all.lock().values().map(status).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use evershard_test_runtime::SimRuntime;
    use openraft::AsyncRuntime;

    use super::*;

    const MIB: u64 = 1 << 20;
    const HOLD: u64 = 256 * MIB;

    /// Entries are 1 MiB. Rates are in MiB per tick of 10 ms. Returns the ticks taken, and the entries pushed.
    async fn rebuild(snapshot: u64, copy_rate: u64, push_rate: u64) -> (u64, u64) {
        let rebuilds = Rebuilds::<SimRuntime>::new(HOLD);
        let (last, matched) = (Cell::new(0), Cell::new(0));
        let since = |index: u64| (last.get() - index) * MIB;
        rebuilds.begin(2, 2, 0, snapshot * MIB);
        for tick in 1..100_000 {
            SimRuntime::sleep(Duration::from_millis(10)).await;
            match (tick * copy_rate).saturating_sub(snapshot).div_ceil(copy_rate) {
                0 => rebuilds.advance(2, RebuildPhase::Snapshot, copy_rate * MIB, since(0)),
                1 => rebuilds.advance(2, RebuildPhase::Install, 0, since(0)),
                2..300 => {}
                300 => rebuilds.advance(2, RebuildPhase::Log, 0, since(0)),
                _ => matched.set((matched.get() + copy_rate).min(last.get())),
            }
            for _ in 0..push_rate {
                rebuilds.refresh(|_| Some(matched.get()).filter(|matched| matched + 4 < last.get()), since);
                last.set(last.get() + u64::from(!rebuilds.is_outrun()));
            }
            if rebuilds.is_empty() {
                return (tick, last.get());
            }
            assert_eq!(rebuilds.held_index(), Some(matched.get()), "the log was let go at tick {tick}");
        }
        panic!("the rebuild does not end");
    }

    #[test]
    fn no_push_rate_outruns_a_rebuild() {
        SimRuntime::with_seed(1).block_on(async {
            for push_rate in [1, 2, 10, 50] {
                let (ticks, _) = rebuild(6000, 1, push_rate).await;
                assert!(ticks < 6000 + 300 + 2 * HOLD / MIB, "{ticks}");
            }
        });
    }

    #[test]
    fn pushes_that_fit_are_not_slowed() {
        SimRuntime::with_seed(1).block_on(async {
            let rebuilds = Rebuilds::<SimRuntime>::new(HOLD);
            rebuilds.begin(2, 2, 0, 1000 * MIB);
            rebuilds.advance(2, RebuildPhase::Snapshot, 500 * MIB, 60 * MIB);
            assert!(!rebuilds.is_outrun() && !rebuilds.is_late(2));
            rebuilds.advance(2, RebuildPhase::Snapshot, 0, 70 * MIB);
            assert!(!rebuilds.is_outrun() && rebuilds.is_late(2));
            let status = RebuildStatus { node: 2, phase: RebuildPhase::Snapshot, bytes_left: 570 * MIB };
            assert_eq!(rebuilds.status(), [status]);
        });
    }

    #[test]
    fn a_new_leader_takes_over_the_rebuild_of_a_learner_that_advances() {
        SimRuntime::with_seed(1).block_on(async {
            let rebuilds = Rebuilds::<SimRuntime>::new(HOLD);
            for _ in 0..2 {
                rebuilds.adopt(&[(2, 4, 10)], |_| 100 * MIB);
                assert!(rebuilds.is_empty());
            }
            rebuilds.adopt(&[(2, 4, 11)], |_| 100 * MIB);
            let status = RebuildStatus { node: 4, phase: RebuildPhase::Log, bytes_left: 100 * MIB };
            assert_eq!((rebuilds.status(), rebuilds.held_index()), (vec![status], Some(11)));
            rebuilds.refresh(|_| Some(11), |_| 200 * MIB);
            assert!(rebuilds.is_outrun());
        });
    }

    #[test]
    fn a_stalled_or_failed_rebuild_slows_nobody() {
        SimRuntime::with_seed(1).block_on(async {
            let rebuilds = Rebuilds::<SimRuntime>::new(HOLD);
            rebuilds.begin(2, 2, 0, 1000 * MIB);
            rebuilds.advance(2, RebuildPhase::Snapshot, MIB, 200 * MIB);
            assert!(rebuilds.is_outrun());
            SimRuntime::sleep(STALLED_AFTER).await;
            assert!(!rebuilds.is_outrun());
            rebuilds.end_transfer(2);
            assert!(rebuilds.is_empty());
        });
    }
}
