//! When a replica warms up: once after every opening and install, and not while a snapshot arrives, which will take the place of all that
//! it would read.
//!
//! Invariant: a snapshot arrives until it is installed, or none of it has come for a while. Its sender may be gone without a word:
//! nobody has to say that it does not come after all.
//!
//! Not here: bringing rows to memory (`hot_rows`, `scan_run`), and on which thread (`scrubber`).

use std::time::{Duration, Instant};

use evershard_storage::durable_file::DurableFileError;
use evershard_storage::table::Table;
use parking_lot::Mutex;

use super::machine::ShardMachine;
use crate::read::Digest;
use crate::state::{ScanId, hot_rows, scan_begin};

/// A snapshot of which nothing has come for so long does not arrive any more.
pub(super) const SILENCE_MAX: Duration = Duration::from_mins(1);

/// How far a replica is with its warm-up.
#[derive(Debug, Default)]
pub(super) struct WarmUp {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// It has begun, or is not wanted.
    begun: bool,
    /// As `begun`, of the rows that were used most.
    hottest_begun: bool,
    /// When a part of a snapshot came last.
    arrived: Option<Instant>,
    /// The rows on disk came by a snapshot.
    is_installed: bool,
}

impl State {
    fn is_worth_it(&self, now: Instant) -> bool {
        self.arrived.is_none_or(|then| now.saturating_duration_since(then) >= SILENCE_MAX)
    }
}

impl WarmUp {
    /// Whether what is on disk is worth reading at `now`: no snapshot arrives.
    pub(super) fn is_worth_it(&self, now: Instant) -> bool {
        self.state.lock().is_worth_it(now)
    }

    /// True for the one who is to begin it.
    pub(super) fn begin(&self, now: Instant) -> bool {
        let mut state = self.state.lock();
        state.is_worth_it(now) && !std::mem::replace(&mut state.begun, true)
    }

    /// As [`WarmUp::begin`], of the rows that were used most.
    pub(super) fn begin_hottest(&self, now: Instant) -> bool {
        let mut state = self.state.lock();
        state.is_worth_it(now) && !std::mem::replace(&mut state.hottest_begun, true)
    }

    /// A part of a snapshot came at `now`. What has begun ends; should the rest never come, it begins anew.
    pub(super) fn snapshot_arrives(&self, now: Instant) {
        *self.state.lock() = State { arrived: Some(now), ..State::default() };
    }

    /// There are other rows on disk.
    fn begin_anew(&self) {
        *self.state.lock() = State { is_installed: true, ..State::default() };
    }

    pub(super) fn follows_snapshot(&self) -> bool {
        self.state.lock().is_installed
    }

    /// As [`is_cold`], also while it is not ready.
    pub(super) fn awaits_warm_up(&self) -> bool {
        !self.state.lock().begun
    }

    fn put_off(&self) {
        self.state.lock().begun = false;
    }
}

/// Whether a snapshot is arriving that will replace this replica's state.
pub fn receives_snapshot(machine: &ShardMachine) -> bool {
    !machine.warming.is_worth_it(Instant::now())
}

/// Brings the rows that were used most before the last stop to memory, on this thread: once after every opening and install,
/// as soon as the replica is ready. `go_on` is asked between batches.
pub(crate) fn warm_hottest(machine: &ShardMachine, go_on: &mut dyn FnMut() -> bool) {
    if machine.ready() && !is_paused(machine) && machine.warming.begin_hottest(Instant::now()) {
        hot_rows::warm_hottest(&machine.rows, &mut || machine.warming.is_worth_it(Instant::now()) && go_on());
    }
}

/// Remembers the rows that are used most, once those that were remembered before have begun to come: a replica that is stopped before
/// that has used hardly any. Blocks on the disk.
///
/// # Errors
/// [`DurableFileError`]: what was remembered before is still there.
pub(crate) fn remember_hottest(machine: &ShardMachine) -> Result<(), DurableFileError> {
    let has_begun = machine.warming.state.lock().hottest_begun;
    if has_begun { hot_rows::remember_hottest(&machine.rows) } else { Ok(()) }
}

/// Brings rows to memory, as many as fit, and counts them: once after every opening and install, as soon as the replica is
/// ready. Begins a scan, which is then among those that are pending; false when it is not the time, which may come when other scans
/// have ended.
pub fn warm_up(machine: &ShardMachine) -> bool {
    if !is_cold(machine) || is_paused(machine) || !machine.warming.is_worth_it(Instant::now()) {
        return false;
    }
    let _between_entries = machine.lock_applier();
    if !machine.ready() || !machine.warming.begin(Instant::now()) {
        return false;
    }
    {
        let mut set = machine.rows.write();
        set.count_whole_tables();
        if set.tables().values().all(Table::is_whole) {
            return false;
        }
    }
    let id = ScanId::WarmUp(machine.rows.read().generation());
    let begun = scan_begin::begin_scan_now(
        &machine.rows,
        id,
        machine.rows.applied(),
        Digest::default(),
        machine.remembered_above(),
    );
    if !begun {
        machine.warming.put_off();
    }
    begun
}

/// Other replicas of the node are still replaying their logs.
fn is_paused(machine: &ShardMachine) -> bool {
    machine.store().shared().pause().is_on()
}

/// Whether a warm-up is still to begin: now, or when there is a place for it, or when a snapshot does not come after all.
pub(super) fn is_cold(machine: &ShardMachine) -> bool {
    machine.warming.awaits_warm_up() && machine.ready()
}

/// Whether a scan that runs is worth its while. A warm-up is not when a snapshot takes the place of the rows that it reads: it would
/// only keep their files on the disk.
pub(super) fn is_of_use(machine: &ShardMachine, id: ScanId) -> bool {
    match id {
        ScanId::WarmUp(generation) => {
            machine.warming.is_worth_it(Instant::now()) && machine.rows.read().generation() == generation
        }
        ScanId::Scrub(_) | ScanId::Local(_) | ScanId::Cut(_) => true,
    }
}

/// A snapshot was installed: rows are on disk, and come to memory by another warm-up. Rouses the scrubber by itself: no entry may follow
/// for long.
pub(super) fn warm_up_again(machine: &ShardMachine) {
    machine.warming.begin_anew();
    if let Some(waker) = &machine.scrub_waker {
        waker.wake();
    }
}
