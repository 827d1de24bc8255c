//! A replica's rows, table by table, behind one lock: apply writes, pulls and scans read.
//!
//! Invariants:
//! - every schema of the shard metadata has its table here, and no other has one;
//! - `applied` is the index of the last entry whose changes to rows are all in; it is read under the lock to say what a
//!   pull reflects, and advances only after the rows did;
//! - a row that is not in memory is in the store as it is; what the store has below its table's floor is no row;
//! - a table's row count is exact wherever its rows are. It is unknown only after a restart or an install, until the saved counts
//!   or the warm-up give it;
//! - what is in memory is counted against the node's budget.
//!
//! Not here: what changes a row (`apply`), how one is found (`evershard_storage::table`), reading the store (`cold`), beginning a scan
//! (`scan_begin`), letting go of rows ahead of need (`sweep`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use evershard_model::TableSchema;
use evershard_storage::mutants::Mutant;
use evershard_storage::rocks::{ReplicaStore, StoreError};
use evershard_storage::table::{RowShape, Table};
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::changes::ChangeTracker;
use super::cold::ColdCounts;
use super::cut::CutCopies;
use super::damage::{Damage, OnDamage};
use super::digest::Digest;
use super::error::ShardError;
use super::footprint::Footprint;
use super::saved_counts::SavedCounts;
use super::scan_outcome::{ScanId, ScrubResult, SkipReason};
use super::scans::{Scans, ScrubResults};
use super::scope::ShardScope;
use super::table_entry::{TableEntry, new_table};
use super::unflushed_order::UnflushedOrders;
use crate::memory::{Account, MemoryBudget};

/// Schemas by table number.
pub type Schemas = BTreeMap<u32, Arc<TableSchema>>;

/// By table that was cleared, the entry that did it: rows of lower versions are no rows.
pub(crate) type Floors = BTreeMap<u32, u64>;

/// The `complete_at` of rows that are gone for good.
const NEVER: u64 = u64::MAX;
/// A smaller replica that is all in memory is counted quickly after a restart, so it saves no counts.
const SAVES_COUNTS_FROM_BYTES: usize = 64 << 20;

/// A replica's rows. Shared by apply, readers and scans.
pub struct Rows {
    scope: ShardScope,
    set: RwLock<RowSet>,
    /// As in the shard metadata, for the handlers: read without a lock.
    schemas: ArcSwap<Schemas>,
    applied: AtomicU64,
    complete_at: AtomicU64,
    /// As found when the replica was opened.
    saved_counts: SavedCounts,
    scrubs: Mutex<ScrubResults>,
    store: Arc<ReplicaStore>,
    budget: Arc<MemoryBudget>,
    lacking: Arc<AtomicBool>,
    cold_counts: ColdCounts,
    pub damage: Damage,
    pub changes: ChangeTracker,
    pub(crate) unflushed_orders: UnflushedOrders,
}

impl std::fmt::Debug for Rows {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Rows").field("scope", &self.scope).field("store", &self.store).finish_non_exhaustive()
    }
}

/// The tables, and the scans that are running over them.
#[derive(Debug)]
pub struct RowSet {
    tables: BTreeMap<u32, Table>,
    scans: Scans,
    /// As in the shard metadata.
    floors: Floors,
    account: Account,
    footprint: Footprint,
    /// Whether some table is not whole: as of the last [`RowSet::account`].
    lacking: Arc<AtomicBool>,
    /// Grows when other rows take the place of all there were.
    generation: u64,
    /// By table: how many rows it had at some moment, and its `live_changes` then.
    counted: BTreeMap<u32, (u64, i64)>,
    /// Tombstones made since the last cut, and those that the warm-up found.
    pub(crate) removed: u64,
}

impl RowSet {
    fn new(
        (tables, floors): (BTreeMap<u32, Table>, Floors),
        budget: &Arc<MemoryBudget>,
        lacking: &Arc<AtomicBool>,
    ) -> Self {
        let mut set = RowSet {
            footprint: Footprint::of(&tables),
            tables,
            floors,
            scans: Scans::default(),
            account: Account::new(Arc::clone(budget)),
            lacking: Arc::clone(lacking),
            generation: 0,
            counted: BTreeMap::new(),
            removed: 0,
        };
        set.account();
        set
    }

    pub(crate) fn table(&self, number: u32) -> Option<&Table> {
        self.tables.get(&number)
    }

    /// Rows of this table with a lower version are no rows; 0 when it was never cleared.
    pub(crate) fn floor(&self, number: u32) -> u64 {
        self.floors.get(&number).copied().unwrap_or(0)
    }

    pub(crate) fn tables(&self) -> &BTreeMap<u32, Table> {
        &self.tables
    }

    /// Whether what the store holds now must stay in it until a scan has opened it.
    pub(crate) fn scans_need_the_store(&self) -> bool {
        self.scans.any_unviewed()
    }

    pub fn scans(&self) -> &Scans {
        &self.scans
    }

    /// See [`Scans::begin`].
    pub(super) fn begin_scan(&mut self, id: ScanId, index: u64, of: (Digest, Option<CutCopies>)) -> bool {
        self.scans.begin(id, index, of, (&self.tables, &self.floors))
    }

    /// See [`Scans::begin_journal`].
    pub(super) fn begin_journal(&mut self, since: u64) {
        // An eighth of the budget.
        let keys_max = self.account.budget().limit().map_or(u64::MAX, |limit| limit / 64);
        self.scans.begin_journal(since, if cfg!(test) { u64::MAX } else { keys_max });
    }

    pub(super) fn has_journal(&mut self) -> bool {
        self.scans.has_journal()
    }

    /// Whether tombstones outnumber the live rows, so that a full checkpoint would be no larger than the next incremental one.
    pub fn is_mostly_removed(&self) -> bool {
        const REMOVED_MIN: u64 = 1 << 17;
        let live = || self.tables.keys().map(|number| self.live_rows(*number)).sum::<Option<u64>>();
        self.removed > REMOVED_MIN && live().is_some_and(|live| self.removed > live)
    }

    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    pub(crate) fn table_mut(&mut self, number: u32) -> Option<TableEntry<'_>> {
        let table = self.footprint.lend(&mut self.tables, number)?;
        Some(TableEntry {
            table,
            scans: &mut self.scans,
            number,
            budget: self.account.budget(),
            removed: &mut self.removed,
        })
    }

    /// Counts what is in memory now: after rows or tables came or went.
    pub(crate) fn account(&mut self) {
        let total = self.footprint.total(&self.tables);
        self.account.set(total.bytes + self.scans.journal_bytes());
        self.lacking.store(total.partial > 0, Ordering::Relaxed);
    }

    /// A table had so many rows when `live_changes` was as given.
    pub(super) fn set_counted(&mut self, number: u32, rows: u64, live_changes: i64) {
        if self.tables.contains_key(&number) {
            self.counted.insert(number, (rows, live_changes));
        }
    }

    /// Counts the tables that are all in memory, so that their counts are known when rows leave. Not during a replay.
    pub(crate) fn count_whole_tables(&mut self) {
        let whole = self.tables.iter().filter(|(_, table)| table.is_whole());
        self.counted.extend(whole.map(|(number, table)| (*number, (table.len(), table.live_changes()))));
    }

    /// The memory that a table's counting records take.
    pub fn counting_bytes(&self, number: u32) -> u64 {
        self.tables.get(&number).map_or(0, |table| table.counting() * table.counting_bytes() as u64)
    }

    /// Live rows of a table, in memory and on disk; `None` until they were counted.
    pub fn live_rows(&self, number: u32) -> Option<u64> {
        let table = self.tables.get(&number)?;
        if table.is_whole() || Mutant::SizeOfMemory.is_on() {
            return Some(table.len());
        }
        let (rows, live_changes) = self.counted.get(&number)?;
        Some(rows.saturating_add_signed(table.live_changes() - live_changes))
    }
}

impl Rows {
    pub(crate) fn new(
        scope: ShardScope,
        tables: (BTreeMap<u32, Table>, Floors),
        schemas: Arc<Schemas>,
        (applied, complete_at): (u64, u64),
        store: Arc<ReplicaStore>,
        (budget, on_damage): (Arc<MemoryBudget>, Option<OnDamage>),
    ) -> Self {
        let lacking = Arc::default();
        let rows = Rows {
            scope,
            set: RwLock::new(RowSet::new(tables, &budget, &lacking)),
            schemas: ArcSwap::new(schemas),
            applied: AtomicU64::new(applied),
            complete_at: AtomicU64::new(complete_at),
            saved_counts: SavedCounts::read(store.directory()),
            scrubs: Mutex::default(),
            store,
            budget,
            lacking,
            cold_counts: ColdCounts::default(),
            damage: Damage::new(on_damage),
            changes: ChangeTracker::default(),
            unflushed_orders: UnflushedOrders::default(),
        };
        rows.use_saved_counts();
        rows
    }

    /// The shard's number and range.
    #[must_use]
    pub fn scope(&self) -> ShardScope {
        self.scope
    }

    /// The tables as of the last applied entry.
    #[must_use]
    pub fn schemas(&self) -> Arc<BTreeMap<u32, Arc<TableSchema>>> {
        self.schemas.load_full()
    }

    /// The last entry whose changes are in the rows; 0 before the first.
    #[must_use]
    pub fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// False while rows may hold entries that are not applied yet: nothing is served then.
    #[must_use]
    pub fn ready(&self) -> bool {
        self.applied() >= self.complete_at()
    }

    /// The node's budget.
    #[must_use]
    pub fn budget(&self) -> &Arc<MemoryBudget> {
        &self.budget
    }

    /// Whether some table is not whole, so that a row may have to be read from disk. Without a lock: a hint.
    pub fn may_lack_rows(&self) -> bool {
        self.lacking.load(Ordering::Relaxed)
    }

    /// How pushes came by rows that were on disk only.
    #[must_use]
    pub fn cold_counts(&self) -> &ColdCounts {
        &self.cold_counts
    }

    pub(crate) fn complete_at(&self) -> u64 {
        self.complete_at.load(Ordering::Acquire)
    }

    pub(crate) fn set_applied(&self, index: u64) {
        self.applied.store(index, Ordering::Release);
        self.use_saved_counts();
    }

    fn use_saved_counts(&self) {
        if self.saved_counts.index == self.applied() && self.ready() {
            let mut set = self.write();
            for (number, rows) in &self.saved_counts.tables {
                if let Some(live_changes) = set.table(*number).map(Table::live_changes) {
                    set.set_counted(*number, *rows, live_changes);
                }
            }
        }
    }

    /// The counts that a flush should save, if any. Between two entries.
    pub(crate) fn counts_to_save(&self) -> Option<SavedCounts> {
        let set = self.read();
        let is_large = self.may_lack_rows()
            || set.tables.values().map(Table::memory_bytes).sum::<usize>() >= SAVES_COUNTS_FROM_BYTES;
        let tables = set.tables.keys().filter_map(|number| Some((*number, set.live_rows(*number)?)));
        (is_large && self.ready()).then(|| SavedCounts { index: self.applied(), tables: tables.collect() })
    }

    /// Whether the row count of every table is known.
    pub fn are_counted(&self) -> bool {
        let set = self.read();
        set.tables.keys().all(|number| set.live_rows(*number).is_some())
    }

    pub(crate) fn store(&self) -> &ReplicaStore {
        &self.store
    }

    pub(crate) fn store_error(&self, source: StoreError) -> ShardError {
        let identity = self.store().identity();
        ShardError::Store { shard: identity.shard, group: identity.group, source }
    }

    pub(crate) fn misfit(&self, table: u32, key: u64, found: usize, shape: RowShape) -> ShardError {
        let identity = self.store().identity();
        ShardError::RowShape {
            shard: identity.shard,
            group: identity.group,
            table,
            key,
            found,
            expected: shape.floats(),
        }
    }

    /// Tells whoever looks after the replica that its store is damaged, once. Other errors may pass.
    pub(crate) fn report(&self, error: &ShardError) {
        self.damage.report(error);
    }

    /// See `StateMachine::abandon_if_corrupt`. The rows stay in memory, because a flush may be copying them.
    pub(crate) fn abandon_if_corrupt(&self) -> bool {
        self.damage.reason().inspect(|_| self.complete_at.store(NEVER, Ordering::Release)).is_some()
    }

    pub fn read(&self) -> RwLockReadGuard<'_, RowSet> {
        self.set.read()
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, RowSet> {
        self.set.write()
    }

    /// Makes a table, empty and whole. A flush before a crash may have written rows for it that the store's record does not know
    /// of yet: whoever replays the entry that makes the table replays all of its rows too, and serves nobody meanwhile.
    pub(crate) fn create_table(&self, schema: &TableSchema, schemas: &Arc<Schemas>) {
        {
            let mut set = self.set.write();
            set.tables.insert(schema.number(), new_table(schema, true));
            if self.ready() {
                set.set_counted(schema.number(), 0, 0);
            }
            set.footprint = Footprint::of(&set.tables);
            set.account();
        }
        self.schemas.store(Arc::clone(schemas));
    }

    /// Shows readers the bound that the shard metadata has now.
    pub(crate) fn set_expired_below(&self, number: u32, step: u64) {
        if let Some(entry) = self.write().table_mut(number) {
            entry.table.expired_below = step;
        }
    }

    /// Other hyper-parameters for tables that stay as they are, rows and all.
    pub(crate) fn set_schemas(&self, schemas: &Arc<Schemas>) {
        self.schemas.store(Arc::clone(schemas));
    }

    pub(crate) fn drop_table(&self, number: u32, schemas: &Arc<Schemas>) {
        let dropped = {
            let mut set = self.set.write();
            self.schemas.store(Arc::clone(schemas));
            set.counted.remove(&number);
            set.floors.remove(&number);
            let table = set.tables.remove(&number).map(Arc::new);
            if let Some(table) = &table {
                set.scans.keep_dropped(number, table);
            }
            set.footprint = Footprint::of(&set.tables);
            set.account();
            table
        };
        // Gigabytes may be given back to the kernel: not under the lock.
        drop(dropped);
    }

    /// All rows of a table below the entry at `index` are gone. Rows above it can be on disk only while this replica replays:
    /// those in memory came from there and are clean, so the whole table in memory goes, however many rows it has.
    pub(crate) fn clear_table(&self, number: u32, index: u64) {
        let cleared = {
            let mut set = self.set.write();
            let RowSet { tables, scans, floors, counted, .. } = &mut *set;
            let schemas = self.schemas();
            let Some((table, schema)) = tables.get_mut(&number).zip(schemas.get(&number)) else { return };
            floors.insert(number, index);
            let is_replaying = self.complete_at() >= index;
            if is_replaying {
                counted.remove(&number);
            } else {
                counted.insert(number, (0, 0));
            }
            let mut empty = new_table(schema, !is_replaying);
            empty.expired_below = table.expired_below;
            let cleared = Arc::new(std::mem::replace(table, empty));
            for id in scans.keep_cleared(number, &cleared) {
                self.scrubs.lock().put(id, ScrubResult::Skipped(SkipReason::Cleared));
            }
            set.footprint = Footprint::of(&set.tables);
            set.account();
            cleared
        };
        // Gigabytes may be given back to the kernel: not under the lock.
        drop(cleared);
    }

    /// Puts other rows in the place of all there are (a snapshot was installed), in one step with `show`, which does so in the store: else
    /// who reads both would mix them. Running scans are over. Answers the old ones: letting go of them may give gigabytes back to the
    /// kernel, which is not to be done under a lock that others wait for.
    pub(crate) fn replace(
        &self,
        tables: (BTreeMap<u32, Table>, Floors),
        schemas: Arc<Schemas>,
        (applied, complete_at): (u64, u64),
        show: impl FnOnce(),
    ) -> RowSet {
        let mut set = RowSet::new(tables, &self.budget, &self.lacking);
        let mut current = self.set.write();
        show();
        self.scrubs.lock().skip_all(current.scans.running());
        self.schemas.store(schemas);
        // Not ready in between: the higher one first.
        self.complete_at.store(complete_at.max(applied), Ordering::Release);
        self.applied.store(applied, Ordering::Release);
        self.complete_at.store(complete_at, Ordering::Release);
        set.generation = current.generation + 1;
        std::mem::replace(&mut *current, set)
    }

    /// An install failed half-way: neither the old rows nor those that `show` uncovers in the store are a state that may be seen. All rows
    /// go, and nothing is served any more.
    pub(crate) fn give_up(&self, show: impl FnOnce()) {
        let nothing = (BTreeMap::new(), Floors::new());
        drop(self.replace(nothing, self.schemas(), (self.applied(), NEVER), show));
    }

    /// Whether they were given up: the replica must be rebuilt.
    pub fn are_given_up(&self) -> bool {
        self.complete_at() == NEVER
    }

    /// Lets go of up to so many clean rows of each table, whatever the budget and however they are used; answers how many went.
    /// For operators and tests: rows come back on use.
    pub fn let_go(&self, rows_per_table: u32) -> u64 {
        // A row that is used all the time outlasts this many turns less one.
        const TURNS: u32 = 4;
        let numbers: Vec<u32> = self.read().tables.keys().copied().collect();
        let mut gone = 0;
        for number in numbers {
            let mut set = self.write();
            if let Some(mut entry) = set.table_mut(number) {
                let mut left = rows_per_table;
                for _ in 0..TURNS {
                    left -= entry.evict(left, u32::MAX);
                }
                gone += u64::from(rows_per_table - left);
            }
            set.account();
        }
        gone
    }

    pub(super) fn put_scan_result(&self, id: ScanId, result: ScrubResult) {
        self.scrubs.lock().put(id, result);
    }

    /// What became of a scan; `None` when it never began here, or is forgotten (the last 16 are kept).
    pub(crate) fn scan_result(&self, id: ScanId) -> Option<ScrubResult> {
        self.scrubs.lock().get(id)
    }
}
