//! Digests taken while everything else goes on: of the state as of one index, although rows change, come to memory and leave it
//! meanwhile.
//!
//! As of its index, a row is in the store as it is, or it is unflushed and in memory. So a scan has two parts:
//! 1. the rows that were unflushed at its index, from memory, a slice at a time: a set of slots, noted when it began;
//! 2. all others, from the store, in one pass over what it held soon after.
//!
//! What keeps it exact:
//! - whoever is about to change an unflushed row, or to let go of one that was flushed since, adds its old value first;
//! - until the pass over the store has opened, so does whoever is about to change any other row: the store may have its new
//!   value by then;
//! - what was added from memory is remembered by its key, and left out of the pass;
//! - a row whose version is above the scan's index was not there, or was added when it changed;
//! - the digest is a sum, so the order does not matter.
//!
//! A checkpoint's scan hands its rows over, too: what is added from memory is copied, since it is about to change or to leave. It may need
//! tombstones that only the store has, also of a table that is whole in memory: until the pass has opened, apply reads them before it
//! makes their rows anew.
//!
//! With a `journal`, a checkpoint's scan leaves out the rows that did not change, and its pass looks up the others.
//!
//! Invariant: every live row and counting record as of the index is added exactly once; and every tombstone that a checkpoint
//! needs is handed over exactly once.
//!
//! Not here: the digest of one row (`state::digest`), who drives the scan (`scrubber`, `cut`), the pass (`scan_run`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use evershard_storage::table::{AllDepartures, RowRef, RowShape, Slot, SlotSet, Table};
use parking_lot::Mutex;

use super::cold::rows_a_lock;
use super::cut::CutCopies;
use super::digest::Digest;
use super::journal::{Journal, Tally};
use super::journals::Journals;
use super::rows::Floors;
use super::scan_outcome::{ScanId, ScrubResult, SkipReason};

/// Results that are kept for whoever asks.
const RESULTS_MAX: usize = 16;
/// Scans at a time; one more is skipped. A checkpoint's or split's scan does not count scrubs and warm-ups against it.
const RUNNING_MAX: usize = 4;

/// A table as a scan sees it.
#[derive(Debug)]
pub(crate) struct ScannedTable {
    pub(crate) shape: RowShape,
    /// Slots of rows that were unflushed at the scan's index and are still to be added.
    unflushed: SlotSet,
    /// Before this one there are none left.
    next: u32,
    /// The table as it was, when it was dropped or cleared since.
    dropped: Option<Arc<Table>>,
    /// Rows of lower versions were none, as of the index.
    pub(crate) floor: u64,
    /// Of the rows added.
    pub(crate) tally: Tally,
    /// The table's `live_changes` at the index.
    pub(super) live_changes: i64,
    /// Keys that had left memory at the index.
    pub(super) departures: AllDepartures,
}

/// What a scan has gathered.
#[derive(Debug)]
pub(crate) struct Gathered {
    pub(crate) index: u64,
    /// Of what is beside the rows.
    beside: Digest,
    /// Of a checkpoint's scan: what is handed over.
    pub(super) copies: Option<CutCopies>,
    pub(crate) tables: BTreeMap<u32, ScannedTable>,
    /// Keys that were added from memory, or are no rows there: not to be added again, from memory or from the store. A row may
    /// be flushed, leave, and come back with its old version before the pass over the store has opened.
    pub(super) taken: BTreeSet<(u32, u64)>,
    /// Rows up to this version are in the tallies from the start.
    counted_to: Option<u64>,
    /// Of a scan that begins a journal: the rows that belong in it already.
    pub(super) changed: Option<Journal>,
}

impl Gathered {
    pub(crate) fn add(&mut self, number: u32, key: u64, row: RowRef<'_>) {
        if !self.taken.insert((number, key)) {
            return;
        }
        if !self.count(number, key, &row) {
            return;
        }
        if let Some(copies) = &mut self.copies {
            copies.push(number, key, row);
        }
    }

    /// Adds a record to its table's tally. False if it is too new for this scan, or was counted from the start.
    pub(super) fn count(&mut self, number: u32, key: u64, row: &RowRef<'_>) -> bool {
        let version = row.header().version;
        if version > self.index || Some(version) <= self.counted_to {
            return false;
        }
        if let Some(table) = self.tables.get_mut(&number) {
            table.tally.add(Tally::of(number, key, row));
        }
        if let Some(changed) = self.changed.as_mut().filter(|changed| version > changed.since) {
            changed.list(number, key, Some(row));
        }
        true
    }

    /// Of the whole state.
    pub(crate) fn digest(&self) -> Digest {
        self.tables.values().fold(self.beside, |sum, table| sum.merge(table.tally.digest))
    }
}

/// One scan.
#[derive(Debug)]
struct Scan {
    id: ScanId,
    gathered: Gathered,
    /// Somebody runs it.
    claimed: bool,
    /// The pass over the store has opened.
    viewed: bool,
    /// One of its tables was cleared since its index.
    has_cleared: bool,
    /// By table, the only keys that the pass has to read.
    keys: Option<BTreeMap<u32, Vec<u64>>>,
    /// Otherwise it reads only the tables of `gathered`, instead of the whole store.
    is_narrow: bool,
}

/// The scans that run over a replica's rows.
#[derive(Debug, Default)]
pub struct Scans {
    /// Locked only by scans, which hold the rows' lock for reading; apply holds that for writing and needs no lock here.
    running: Mutex<Vec<Scan>>,
    /// Locked like `running`.
    journals: Mutex<Journals>,
}

impl Scans {
    /// Begins a scan of the state as of `index`, on top of a digest; false when there are too many. With `copies` it is its
    /// beginner's to run.
    pub(super) fn begin(
        &mut self,
        id: ScanId,
        index: u64,
        (beside, copies): (Digest, Option<CutCopies>),
        (tables, floors): (&BTreeMap<u32, Table>, &Floors),
    ) -> bool {
        let running = self.running.get_mut();
        let rivals = running.iter().filter(|scan| copies.is_none() || scan.gathered.copies.is_some());
        if rivals.count() >= RUNNING_MAX {
            return false;
        }
        let scanned = |number: u32, table: &Table| ScannedTable {
            floor: floors.get(&number).copied().unwrap_or(0),
            shape: table.shape(),
            unflushed: table.unflushed(),
            next: 0,
            dropped: None,
            tally: Tally::default(),
            live_changes: table.live_changes(),
            departures: table.all_departures(),
        };
        let tables = tables.iter().map(|(number, table)| (*number, scanned(*number, table))).collect();
        let claimed = copies.is_some();
        let gathered = Gathered {
            index,
            beside,
            copies,
            tables,
            taken: BTreeSet::new(),
            counted_to: None,
            changed: None,
        };
        running.push(Scan {
            id,
            gathered,
            claimed,
            viewed: false,
            has_cleared: false,
            keys: None,
            is_narrow: false,
        });
        true
    }

    /// Makes the scan that has just begun start a journal of the changes after `since`. It uses up the previous one of its tables.
    pub(super) fn begin_journal(&mut self, since: u64, keys_max: u64) {
        let Some(scan) = self.running.get_mut().last_mut() else { return };
        scan.gathered.changed = Some(Journal::new(since, keys_max));
        let above = scan.gathered.copies.as_ref().map_or(0, CutCopies::threshold);
        let tables = scan.is_narrow.then(|| scan.gathered.tables.keys().copied().collect());
        let previous = self.journals.get_mut().begin(tables, Journal::new(since, keys_max), scan.id);
        let Some(previous) = previous.filter(|previous| previous.since <= above) else { return };
        scan.gathered.counted_to = Some(previous.since);
        let keys = scan.keys.insert(BTreeMap::new());
        for (number, changed) in previous.tables {
            if let Some(table) = scan.gathered.tables.get_mut(&number) {
                table.tally = changed.unchanged;
                keys.insert(number, changed.keys);
            }
        }
    }

    /// Completes the journal that a scan began, unless another has replaced it.
    pub(super) fn complete_journal(&self, id: ScanId, gathered: &mut Gathered) {
        if let Some(earlier) = gathered.changed.take()
            && let Some(journal) = self.journals.lock().counted(id)
        {
            journal.complete(gathered.tables.iter().map(|(number, table)| (*number, table.tally)), earlier);
        }
    }

    /// Ends a scan, and drops its journal unless that is complete.
    pub(super) fn abandon(&self, id: ScanId) {
        self.finish(id);
        self.journals.lock().abandon(id);
    }

    /// Whether there is one of all tables.
    pub(super) fn has_journal(&mut self) -> bool {
        self.journals.get_mut().has_whole()
    }

    /// To be told before rows change without getting a new version.
    pub(crate) fn forget_journal(&mut self) {
        *self.journals.get_mut() = Journals::default();
    }

    /// The memory that the journals take. Full ones are dropped first.
    pub(super) fn journal_bytes(&mut self) -> u64 {
        self.journals.get_mut().bytes()
    }

    /// The only keys that a scan has to read from the store, and its index; `None` if it has to read all.
    pub(super) fn take_keys(&self, id: ScanId) -> Option<(BTreeMap<u32, Vec<u64>>, u64)> {
        let mut running = self.running.lock();
        let scan = running.iter_mut().find(|scan| scan.id == id)?;
        Some((scan.keys.take()?, scan.gathered.index))
    }

    /// Narrows a scan that has just begun.
    pub(crate) fn narrow(&self, id: ScanId, is_wanted: impl Fn(u32) -> bool) {
        if let Some(scan) = self.running.lock().iter_mut().find(|scan| scan.id == id) {
            scan.gathered.tables.retain(|number, _| is_wanted(*number));
            scan.is_narrow = true;
        }
    }

    /// The tables of a scan that was narrowed.
    pub(super) fn only(&self, id: ScanId) -> Option<BTreeSet<u32>> {
        let running = self.running.lock();
        let scan = running.iter().find(|scan| scan.id == id && scan.is_narrow)?;
        Some(scan.gathered.tables.keys().copied().collect())
    }

    /// To be told before a row is made for an absent key.
    #[inline]
    pub(crate) fn before_insert(&mut self, number: u32, key: u64) {
        self.journals.get_mut().of_table(number, |journal| journal.before_change(number, key, None));
    }

    fn clear_journal(&mut self, number: u32) {
        self.journals.get_mut().of_table(number, |journal| journal.clear_table(number));
    }

    /// To be told before a row changes.
    #[inline]
    pub(crate) fn before_change(&mut self, number: u32, slot: Slot, key: u64, row: RowRef<'_>) {
        self.journals.get_mut().of_table(number, |journal| journal.before_change(number, key, Some(&row)));
        for scan in self.running.get_mut() {
            let Some(table) = scan.gathered.tables.get_mut(&number) else { continue };
            if table.dropped.is_some() {
                // Cleared since: these are other rows.
                continue;
            }
            let was_unflushed = table.unflushed.take(slot.number());
            if was_unflushed || (!scan.viewed && row.header().version <= scan.gathered.index) {
                scan.gathered.add(number, key, row);
            }
        }
    }

    /// Whether what removed a row may still have to be read from the store, which a flush could take it out of: it must be in memory before
    /// the row is made anew, so that [`Scans::before_change`] is told of it.
    pub(crate) fn need_tombstones(&mut self) -> bool {
        lowest_threshold(self.running.get_mut()) < u64::MAX
    }

    /// To be told before a row leaves memory: it was unflushed when the scan began, and is in the store since.
    #[inline]
    pub(crate) fn before_leave(&mut self, number: u32, slot: Slot, key: u64, row: RowRef<'_>) {
        for scan in self.running.get_mut() {
            let table = scan.gathered.tables.get_mut(&number);
            if table.is_some_and(|table| table.dropped.is_none() && table.unflushed.take(slot.number())) {
                scan.gathered.add(number, key, row);
            }
        }
    }

    /// To be told when a table's rows go away: scans that need them keep them.
    pub(crate) fn keep_dropped(&mut self, number: u32, table: &Arc<Table>) {
        self.clear_journal(number);
        for scan in self.running.get_mut() {
            if let Some(scanned) = scan.gathered.tables.get_mut(&number) {
                // Cleared before: these are other rows.
                scanned.dropped.get_or_insert_with(|| Arc::clone(table));
            }
        }
    }

    /// To be told when a table is cleared. Scans keep it as it was. A checkpoint that has not opened the store holds flushes
    /// back until it has. Such a scrub may be waiting for its turn, so it ends instead, and is returned. A warm-up has
    /// nothing to bring to memory any more.
    pub(crate) fn keep_cleared(&mut self, number: u32, table: &Arc<Table>) -> Vec<ScanId> {
        self.clear_journal(number);
        let mut lost = Vec::new();
        self.running.get_mut().retain_mut(|scan| {
            if matches!(scan.id, ScanId::WarmUp(_)) {
                scan.gathered.tables.remove(&number);
                return true;
            }
            let Some(scanned) = scan.gathered.tables.get_mut(&number) else { return true };
            if !scan.viewed && !scan.claimed {
                lost.push(scan.id);
                return false;
            }
            scan.has_cleared = true;
            scanned.dropped.get_or_insert_with(|| Arc::clone(table));
            true
        });
        lost
    }

    /// The first scan that nobody runs yet; it is the caller's to run.
    pub(super) fn claim(&self) -> Option<ScanId> {
        let mut running = self.running.lock();
        let scan = running.iter_mut().find(|scan| !scan.claimed)?;
        scan.claimed = true;
        Some(scan.id)
    }

    /// The pass over the store has opened.
    pub(super) fn set_viewed(&self, id: ScanId) {
        if let Some(scan) = self.running.lock().iter_mut().find(|scan| scan.id == id) {
            scan.viewed = true;
        }
    }

    /// Adds some rows that were unflushed at the scan's index. `None` when there is no such scan any more, else whether there
    /// are more.
    pub(super) fn add_unflushed(
        &self,
        id: ScanId,
        tables: &BTreeMap<u32, Table>,
        rows_max: usize,
    ) -> Option<bool> {
        let mut running = self.running.lock();
        let gathered = &mut running.iter_mut().find(|scan| scan.id == id)?.gathered;
        let numbers: Vec<u32> = gathered.tables.keys().copied().collect();
        let mut left = rows_max;
        for number in numbers {
            let Some(scanned) = gathered.tables.get_mut(&number) else { continue };
            let dropped = scanned.dropped.clone();
            let table = dropped.as_deref().or_else(|| tables.get(&number));
            let at_once = table.map_or(left, |table| rows_a_lock(left, table.shape()));
            let (slots, next) = scanned.unflushed.take_some(scanned.next, at_once);
            scanned.next = next.unwrap_or(u32::MAX);
            for slot in &slots {
                if let Some((key, row)) = table.and_then(|table| table.row_at(*slot)) {
                    gathered.add(number, key, row);
                }
            }
            left = left.saturating_sub(slots.len());
            if left == 0 || slots.len() >= at_once {
                return Some(true);
            }
        }
        Some(false)
    }

    /// The tables of a scan.
    pub(super) fn shapes(&self, id: ScanId) -> BTreeMap<u32, RowShape> {
        let running = self.running.lock();
        let tables = running.iter().find(|scan| scan.id == id).map(|scan| &scan.gathered.tables);
        tables.into_iter().flatten().map(|(number, table)| (*number, table.shape)).collect()
    }

    /// What was copied for a checkpoint's scan since it was last asked for.
    pub(super) fn take_copies(&self, id: ScanId) -> Option<CutCopies> {
        let mut running = self.running.lock();
        running.iter_mut().find(|scan| scan.id == id)?.gathered.copies.as_mut().map(CutCopies::take)
    }

    /// Takes out a scan that has nothing more to hear of.
    pub(crate) fn finish(&self, id: ScanId) -> Option<Gathered> {
        let mut running = self.running.lock();
        let at = running.iter().position(|scan| scan.id == id)?;
        Some(running.remove(at).gathered)
    }

    /// Whether some scan waits for somebody to run it.
    pub(crate) fn any_unclaimed(&self) -> bool {
        self.running.lock().iter().any(|scan| !scan.claimed)
    }

    /// Whether the pass of some scan is still to open: what it must find in the store has to stay there.
    pub(crate) fn any_unviewed(&self) -> bool {
        self.running.lock().iter().any(|scan| !scan.viewed)
    }

    /// Whether a scan has yet to open the store for a cleared table, whose old rows a flush would delete or overwrite.
    pub(crate) fn need_cleared_rows(&self) -> bool {
        self.running.lock().iter().any(|scan| !scan.viewed && scan.has_cleared)
    }

    /// Above which version tombstones have to stay in the store, when checkpoints to come need those above `index`: the pass of an earlier
    /// cut may be still to open.
    pub(crate) fn tombstones_needed_above(&self, index: u64) -> u64 {
        lowest_threshold(&self.running.lock()).min(index)
    }

    /// The scans that run.
    pub fn running(&self) -> Vec<ScanId> {
        self.running.lock().iter().map(|scan| scan.id).collect()
    }
}

/// Above which version some pass that is still to open looks for tombstones; `u64::MAX` when none does.
fn lowest_threshold(running: &[Scan]) -> u64 {
    let unviewed =
        running.iter().filter(|scan| !scan.viewed).filter_map(|scan| scan.gathered.copies.as_ref());
    // 0: a base, which needs none.
    unviewed.map(CutCopies::threshold).filter(|above| *above > 0).min().unwrap_or(u64::MAX)
}

/// The last results.
#[derive(Debug, Default)]
pub(crate) struct ScrubResults {
    results: VecDeque<(ScanId, ScrubResult)>,
}

impl ScrubResults {
    pub(crate) fn put(&mut self, id: ScanId, result: ScrubResult) {
        if let Some(known) = self.results.iter_mut().find(|(known, _)| *known == id) {
            known.1 = result;
            return;
        }
        if self.results.len() == RESULTS_MAX {
            self.results.pop_front();
        }
        self.results.push_back((id, result));
    }

    pub(crate) fn get(&self, id: ScanId) -> Option<ScrubResult> {
        self.results.iter().find(|(known, _)| *known == id).map(|(_, result)| *result)
    }

    pub(crate) fn skip_all(&mut self, ids: Vec<ScanId>) {
        for id in ids {
            self.put(id, ScrubResult::Skipped(SkipReason::Replaced));
        }
    }
}
