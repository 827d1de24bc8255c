//! One replica of one shard, as the raft crate drives it.
//!
//! Invariants:
//! - entries are applied one after the other, without gaps; shard metadata and rows belong to the same entry whenever
//!   `applier` is not locked;
//! - the snapshot mark is what the store's record says, never ahead of it;
//! - a replica that failed half-way through an install applies nothing any more, and has no rows to answer with.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use evershard_model::{Admission, HoldTable, PushOutcome, StepProgress};
use evershard_proto::push_body::PushBody;
use evershard_raft::state_machine::{
    CommittedEntry, EntryContent, Halt, LogPosition, SnapshotError, SnapshotMark, StateMachine,
};
use evershard_storage::mutants::Mutant;
use evershard_storage::rocks::{ReplicaIdentity, ReplicaStore};
use parking_lot::{Mutex, MutexGuard};

use super::memory_wait::MemoryWait;
use super::options::ShardOptions;
use super::recovery::{self, Backlog, PendingCleanup};
use super::scrubber::ScrubWaker;
use super::warm_up::{self, WarmUp};
use super::warm_up_pacer::{ApplyCounts, WarmUpPacer};
use super::{overlap::Overlap, snapshot, work::Work};
use crate::apply::{Applier, PushRefusal, ShardScope, Target, validate_push};
use crate::read::{Marks, ReadError, Reader};
use crate::state::{
    AppliedState, AwaitedCuts, NonFiniteJournal, Prefetches, Rows, ScanId, ScrubResult, ShardError,
    StepEntries, scan_begin, scan_run,
};

/// A replica's state machine.
#[derive(Debug)]
pub struct ShardMachine {
    identity: ReplicaIdentity,
    pub(super) rows: Arc<Rows>,
    pub(super) store: Arc<ReplicaStore>,
    /// One flush cycle, link or install at a time.
    cleanup: Mutex<PendingCleanup>,
    state: Mutex<AppliedState>,
    applier: Mutex<Applier>,
    pub(super) mark: Mutex<SnapshotMark>,
    pub(super) scrub_waker: Option<ScrubWaker>,
    prefetches: Option<Prefetches>,
    memory_wait: MemoryWait,
    pub(crate) backlog: Mutex<Backlog>,
    pub(crate) work: Work,
    pub overlap: Overlap,
    pub step_entries: StepEntries,
    non_finite_events: NonFiniteJournal,
    pub(super) awaited_cuts: AwaitedCuts,
    pub(super) local_scans: AtomicU64,
    pub(super) warming: WarmUp,
    /// As in the shard metadata, for whoever stamps entries: read without a lock.
    clock_ms: AtomicU64,
    /// As in the shard metadata, for the handlers: read without a lock.
    sealed: AtomicBool,
    paused: AtomicBool,
    /// The first `kept_above` since the replica was opened.
    earliest_cut: OnceLock<u64>,
}

impl ShardMachine {
    /// Builds the machine over its opened store. No row is read: that takes as long for a large table as for a small one.
    ///
    /// # Errors
    /// [`ShardError`] when the store's record does not fit together.
    pub fn open(options: ShardOptions, store: ReplicaStore) -> Result<Self, ShardError> {
        let identity = store.identity();
        let recovered = recovery::recover(&identity, &store.state())?;
        let scope = ShardScope { shard: identity.shard, range: options.range };
        store.set_floors(&recovered.applied.metadata.floors);
        store.set_kept_above(recovered.applied.metadata.kept_above);
        let store = Arc::new(store);
        let rows = Rows::new(
            scope,
            (recovered.tables, recovered.applied.metadata.floors.clone()),
            Arc::clone(&recovered.applied.metadata.schemas),
            (recovered.applied.index(), recovered.complete_at),
            Arc::clone(&store),
            (options.budget, options.on_damage),
        );
        let clock_ms = AtomicU64::new(recovered.applied.metadata.clock_ms);
        let sealed = AtomicBool::new(recovered.applied.metadata.sessions.is_sealed());
        let paused = AtomicBool::new(recovered.applied.metadata.is_paused());
        let earliest_cut = recovered.applied.metadata.kept_above.map(OnceLock::from).unwrap_or_default();
        let mark = SnapshotMark {
            position: recovered.applied.position,
            membership: recovered.applied.membership.clone(),
        };
        Ok(ShardMachine {
            identity,
            rows: Arc::new(rows),
            store,
            cleanup: Mutex::new(recovered.cleanup),
            state: Mutex::new(recovered.applied),
            applier: Mutex::default(),
            mark: Mutex::new(mark),
            scrub_waker: options.scrub_waker,
            prefetches: options.prefetches,
            memory_wait: MemoryWait::default(),
            backlog: Mutex::default(),
            work: Work::default(),
            overlap: Overlap::default(),
            step_entries: StepEntries::default(),
            non_finite_events: NonFiniteJournal::default(),
            awaited_cuts: AwaitedCuts::default(),
            local_scans: AtomicU64::new(0),
            warming: WarmUp::default(),
            clock_ms,
            sealed,
            paused,
            earliest_cut,
        })
    }

    /// Whose replica it is.
    #[must_use]
    pub fn identity(&self) -> &ReplicaIdentity {
        &self.identity
    }

    /// A reader of its rows.
    #[must_use]
    pub fn reader(&self) -> Reader {
        Reader::new(Arc::clone(&self.rows))
    }

    /// Its rows, for scans.
    #[must_use]
    pub fn rows(&self) -> &Arc<Rows> {
        &self.rows
    }

    /// Its store.
    #[must_use]
    pub fn store(&self) -> &ReplicaStore {
        &self.store
    }

    /// What it remembers of values that were not finite.
    #[must_use]
    pub fn non_finite_events(&self) -> &NonFiniteJournal {
        &self.non_finite_events
    }

    /// False while a restarted replica still replays what its rows hold already: it serves nothing then.
    #[must_use]
    pub fn ready(&self) -> bool {
        self.rows.ready()
    }

    /// Whether a restore has put another group in the place of this one: it takes nothing and answers nothing any more.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.sealed.load(Ordering::Acquire)
    }

    /// Whether a split has frozen this group or is still filling it.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.paused.load(Ordering::Acquire)
    }

    /// The lower half of the split that this group is frozen for, or 0.
    #[must_use]
    pub fn frozen_for(&self) -> u64 {
        self.state.lock().metadata.frozen_for
    }

    /// The last applied entry.
    #[must_use]
    pub fn applied(&self) -> Option<LogPosition> {
        self.state.lock().position
    }

    /// The replicated clock, in milliseconds since 1970.
    #[must_use]
    pub fn clock_ms(&self) -> u64 {
        self.clock_ms.load(Ordering::Acquire)
    }

    /// The lowest cut that a delta can build upon; `None` when nothing was cut yet.
    #[must_use]
    pub fn remembered_above(&self) -> Option<u64> {
        self.lock_state().metadata.kept_above
    }

    /// Where the archive has to begin. Later checkpoints do not move it.
    #[must_use]
    pub fn earliest_cut(&self) -> Option<u64> {
        self.earliest_cut.get().copied()
    }

    /// Whether table steps continue across jobs.
    #[must_use]
    pub fn has_relative_clocks(&self) -> bool {
        self.state.lock().metadata.clock_offsets.is_some()
    }

    /// The step of a table whose rows live for so many steps.
    #[must_use]
    pub fn table_step(&self, table: u32) -> u64 {
        self.state.lock().metadata.clocks.get(&table).copied().unwrap_or(0)
    }

    /// The last sequence number of a session that was applied or refused here; 0 when there is none.
    #[must_use]
    pub fn last_seq(&self, session: u64) -> u64 {
        self.state.lock().metadata.sessions.last(session)
    }

    /// The last sequence number of a session, and that push's checksum or 0.
    #[must_use]
    pub fn last_push(&self, session: u64) -> (u64, u32) {
        let sessions = &self.state.lock().metadata.sessions;
        (sessions.last(session), sessions.checksum(session))
    }

    /// What became of a push that was answered before, or whose session has expired; `None` when it is yet to be applied.
    #[must_use]
    pub fn recorded_outcome(&self, session: u64, seq: u64) -> Option<PushOutcome> {
        match self.state.lock().metadata.sessions.admit(session, seq) {
            Admission::Next | Admission::Answer(PushOutcome::OutOfOrder { .. }) => None,
            Admission::Answer(outcome) => Some(outcome),
        }
    }

    /// How far a job's steps are here; `None` when it made none.
    #[must_use]
    pub fn step_progress(&self, job: u64) -> Option<StepProgress> {
        self.state.lock().metadata.steps.progress(job)
    }

    /// The tables that are held.
    #[must_use]
    pub fn holds(&self) -> Arc<HoldTable> {
        Arc::clone(&self.state.lock().metadata.holds)
    }

    /// Bytes of a row of a table in a pull's reply; `None` when there is no such table.
    #[must_use]
    pub fn row_bytes(&self, table: u32) -> Option<usize> {
        self.rows.schemas().get(&table).map(|schema| schema.dim() as usize * 4)
    }

    /// Reads rows: see [`Reader::pull`]. Answers the index that they reflect.
    ///
    /// # Errors
    /// [`ReadError`]; nothing was appended then.
    pub fn pull(
        &self,
        table: u32,
        keys: &[u8],
        exists: Option<&mut BytesMut>,
        rows: &mut BytesMut,
    ) -> Result<u64, ReadError> {
        let mut marks = Marks::exists();
        let info = self.reader().pull(table, keys, exists.is_some().then_some(&mut marks), rows)?;
        if let Some(exists) = exists {
            exists.extend_from_slice(marks.bytes());
        }
        Ok(info.index)
    }

    /// Checks a push at the door, as apply will: so that nothing bad is logged.
    ///
    /// # Errors
    /// [`PushRefusal`], naming the first thing found.
    pub fn check_push(&self, body: &PushBody<'_>) -> Result<(), PushRefusal> {
        validate_push(body, &self.rows.schemas(), &self.rows.scope())
    }

    /// What became of a scrub; `None` when its entry is not applied here yet, or forgotten (the last 16 are kept).
    #[must_use]
    pub fn scrub_result(&self, scrub_id: u64) -> Option<ScrubResult> {
        self.rows.scan_result(ScanId::Scrub(scrub_id))
    }

    /// Runs the scans that are pending to their end, on this thread.
    pub fn run_scans(&self) {
        while self.run_scan(&mut || true) {}
    }

    /// Runs one of the scans that are pending, asking between its slices whether to go on. False when none is.
    pub fn run_scan(&self, go_on: &mut dyn FnMut() -> bool) -> bool {
        let counts = || ApplyCounts::of(&self.rows);
        let mut pacer = WarmUpPacer::new(counts());
        scan_run::run_scan(&self.rows, &mut |id| {
            if matches!(id, ScanId::WarmUp(_)) && self.warming.follows_snapshot() {
                std::thread::sleep(pacer.pause(Instant::now(), counts()));
            }
            warm_up::is_of_use(self, id) && go_on()
        })
    }

    pub(crate) fn lock_cleanup(&self) -> MutexGuard<'_, PendingCleanup> {
        self.cleanup.lock()
    }

    /// `None` while another flush, a link or an install holds them: an install does so as long as it syncs.
    pub(crate) fn try_lock_cleanup(&self) -> Option<MutexGuard<'_, PendingCleanup>> {
        self.cleanup.try_lock()
    }

    /// Between two entries, until the guard goes.
    pub fn lock_applier(&self) -> MutexGuard<'_, Applier> {
        self.applier.lock()
    }

    pub fn lock_state(&self) -> MutexGuard<'_, AppliedState> {
        self.state.lock()
    }

    /// The last index that the store holds entirely; 0 before the first flush.
    #[must_use]
    pub fn flushed_index(&self) -> u64 {
        self.flushed_position().map_or(0, |position| position.index)
    }

    /// Where the store's record ends.
    pub(crate) fn flushed_position(&self) -> Option<LogPosition> {
        self.mark.lock().position
    }

    pub(crate) fn set_mark(&self, mark: SnapshotMark) {
        // A flush has succeeded: waiting for one is worth it again.
        self.memory_wait.set_in_vain(false);
        *self.mark.lock() = mark;
    }

    /// A flush has failed: to wait for the next one would hold up this replica, and all that share its thread, for nothing.
    pub(crate) fn note_failed_flush(&self) {
        self.memory_wait.set_in_vain(true);
    }

    /// Whether entries wait until rows are flushed, which makes room in memory; or pushes do.
    pub(crate) fn waits_for_flush(&self) -> bool {
        self.memory_wait.is_waiting() || self.lacks_room()
    }

    /// Whether memory is full, and waiting for a flush of this replica was in vain. Until one succeeds, a leader must take no pushes and a
    /// follower no entries, or memory would grow without end.
    pub fn lacks_room(&self) -> bool {
        self.memory_wait.has_failed(&self.rows)
    }

    /// The shard metadata has another clock, or is another one.
    pub(super) fn set_clock(&self, state: &AppliedState) {
        self.sealed.store(state.metadata.sessions.is_sealed(), Ordering::Release);
        self.paused.store(state.metadata.is_paused(), Ordering::Release);
        self.clock_ms.store(state.metadata.clock_ms, Ordering::Release);
        if let Some(cut) = state.metadata.kept_above {
            self.earliest_cut.get_or_init(|| cut);
        }
    }

    fn apply_entry(&self, entry: &CommittedEntry) -> Result<Bytes, Halt> {
        let index = entry.position.index;
        let mut applier = self.applier.lock();
        if self.rows.are_given_up() {
            let reason =
                "its store is corrupt, or a snapshot install failed half-way; the replica must be rebuilt"
                    .to_owned();
            return Err(Halt { index, reason });
        }
        if let Some(last) = self.state.lock().position
            && last.index.checked_add(1) != Some(index)
        {
            let reason = format!("the entry arrived out of order, after entry {}", last.index);
            return Err(Halt { index, reason });
        }
        let answer = match &entry.content {
            EntryContent::Blank | EntryContent::Membership(_) => Bytes::new(),
            EntryContent::Command { command, time_ms } => {
                let clock_ms = self.clock_ms().max(*time_ms);
                let arithmetic = self.state.lock().metadata.arithmetic;
                let target = Target {
                    arithmetic,
                    state: &self.state,
                    rows: &self.rows,
                    non_finite_events: &self.non_finite_events,
                    cuts: &self.awaited_cuts,
                    step_entries: &self.step_entries,
                    index,
                    term: entry.position.term,
                    time_ms: *time_ms,
                    clock_ms,
                };
                applier.command(&target, command)?
            }
        };
        let mut state = self.state.lock();
        match &entry.content {
            EntryContent::Blank => {}
            EntryContent::Membership(membership) => state.membership = membership.clone(),
            EntryContent::Command { time_ms, .. } => {
                state.metadata.clock_ms = state.metadata.clock_ms.max(*time_ms);
                self.set_clock(&state);
            }
        }
        state.position = Some(entry.position);
        self.rows.set_applied(index);
        Ok(answer)
    }
}

impl StateMachine for ShardMachine {
    fn recovered(&self) -> SnapshotMark {
        self.snapshot_mark()
    }

    fn apply(&self, entries: &[CommittedEntry]) -> Result<Vec<Bytes>, Halt> {
        let was_ready = self.ready();
        let mut answers = Vec::with_capacity(entries.len());
        for entry in entries {
            self.memory_wait.wait(&self.rows);
            answers.push(self.work.record(&entry.content, || self.apply_entry(entry))?);
        }
        // For a warm-up only when a replay ends: one that finds no place is tried again without this.
        if let Some(waker) = &self.scrub_waker
            && ((!was_ready && warm_up::is_cold(self)) || scan_begin::has_scans(&self.rows))
        {
            waker.wake();
        }
        Ok(answers)
    }

    fn clock_ms(&self) -> u64 {
        self.clock_ms.load(Ordering::Acquire)
    }

    fn announced(&self, command: &Bytes) {
        if let Some(prefetches) = &self.prefetches {
            prefetches.hint(&self.rows, command);
        }
    }

    fn is_awaited_on_followers(&self, command: &Bytes) -> bool {
        self.overlap.ends_step(command, self.rows.applied())
    }

    fn has_room(&self) -> bool {
        self.rows.are_given_up() || !self.lacks_room()
    }

    fn is_copy_outrun(&self) -> bool {
        self.rows().changes.is_outrun() || (self.backlog.lock().is_late && self.store().is_reclaiming())
    }

    fn snapshot_arrives(&self) {
        self.warming.snapshot_arrives(Instant::now());
    }

    fn snapshot_mark(&self) -> SnapshotMark {
        let mark = self.mark.lock().clone();
        if Mutant::PurgePastFlush.is_on() { SnapshotMark { position: self.applied(), ..mark } } else { mark }
    }

    fn link_snapshot(&self, directory: &std::path::Path) -> Result<SnapshotMark, SnapshotError> {
        snapshot::link(self, directory)
    }

    fn verify_snapshot(&self, directory: &std::path::Path) -> Result<(), SnapshotError> {
        snapshot::verify_received(self, directory)
    }

    fn snapshot_refused(&self, directory: &std::path::Path) {
        snapshot::verify_own(self, directory);
    }

    fn abandon_if_corrupt(&self) -> bool {
        self.rows.abandon_if_corrupt()
    }

    fn install_snapshot(
        &self,
        mark: &SnapshotMark,
        directory: &std::path::Path,
    ) -> Result<(), SnapshotError> {
        snapshot::install(self, mark, directory)
    }
}
