//! Frees the disk space of overwritten and removed rows.
//!
//! If all rows of a replica are in memory, the flush can write all of them and discard the older files. This *rewrite*
//! is chosen when a third of the rows is dirty, or when the store is due for compaction. No other flush runs beside it,
//! so it needs less disk space than a compaction under load. All other stores rely on RocksDB's compaction, which is
//! started here when 40 % of a store is obsolete: 52 % for a large store with free space, and down to 3 % as the disk fills. If
//! the store is that obsolete again before the compaction ends, pushes are slowed until then. A failed compaction is repeated.
//!
//! A dropped table needs neither: its files are deleted, and RocksDB merges those that it shares with other tables.

use std::time::{Duration, Instant};

use evershard_process::failpoints::scaled;
use evershard_storage::rocks::merges;
use evershard_storage::table::Table;

use super::policy::phase;
use crate::recovery::Backlog;
use crate::state::RowSet;
use crate::{PendingCleanup, ShardMachine, status};

/// The obsolete share at which a store is compacted, and a large one on a disk with room.
const OBSOLETE_PERCENT: u64 = 40;
const LARGE_OBSOLETE_PERCENT: u64 = 52;
/// The same on a full disk.
const OBSOLETE_PERCENT_MIN: u64 = 3;
/// After a failed compaction, the next one waits as long as that took, and at least this long.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 5 });
/// How long a drop waits for RocksDB to start its merge. Other stores may have the threads.
const MERGE_STARTS_WITHIN: Duration = Duration::from_mins(1);
/// Below this size, compacting a store is cheaper than creating a new one.
const STORE_BYTES_MIN: u64 = if cfg!(test) { 1 } else { 2 << 20 };
/// Less is not worth a compaction.
const OBSOLETE_BYTES_MIN: u64 = 256 << 10;
/// Less is not worth slowing pushes for.
const LATE_BYTES_MIN: u64 = if cfg!(test) { 1 } else { 1 << 30 };
/// The key and header of a row on disk.
const STORED_HEAD_BYTES: u64 = 29;
const SLOTS_PER_LOCK: u32 = 1 << 14;

/// If a rewrite is worthwhile, marks every row as dirty and returns true.
pub(super) fn prepare_rewrite(machine: &ShardMachine, cleanup: &PendingCleanup) -> bool {
    let dirty = status::dirty_bytes(machine.rows());
    if dirty == 0 {
        return false;
    }
    let on_disk = machine.store().metrics().disk_bytes;
    let obsolete = cleanup.obsolete_bytes.filter(|_| cleanup.dropped_at.is_none()).unwrap_or(0);
    // After this flush, if its rows are not new.
    let is_due = obsolete >= on_disk / 4 && is_due(obsolete + dirty, on_disk + dirty, OBSOLETE_PERCENT);
    let kept_above = machine.lock_state().metadata.kept_above;
    let slots: Vec<(u32, u32)> = {
        let set = machine.rows().read();
        let resident: u64 = set.tables().values().map(|t| t.resident() * t.row_bytes() as u64).sum();
        // New rows supersede nothing on disk, so a bulk load does not qualify.
        let is_mostly_new = dirty > resident / 3 && on_disk + dirty > resident + resident / 4;
        let is_worthwhile = on_disk >= STORE_BYTES_MIN && (is_mostly_new || is_due);
        let is_possible = machine.ready()
            && set.tables().values().all(Table::is_whole)
            && !set.scans_need_the_store()
            && !needs_tombstones(cleanup, kept_above);
        // Dirty rows cannot be evicted, so new rows need room while the flush runs.
        let added = live_bytes(&set).unwrap_or(0).saturating_sub(cleanup.live_bytes);
        let room = added.saturating_mul(resident.div_ceil(dirty)).min(resident);
        if !is_worthwhile || !is_possible || !machine.rows().budget().has_room_for(room) {
            return false;
        }
        set.tables().iter().map(|(number, table)| (*number, table.slots())).collect()
    };
    for (number, slots) in slots {
        for first in (0..slots).step_by(SLOTS_PER_LOCK as usize) {
            if let Some(entry) = machine.rows().write().table_mut(number) {
                entry.table.mark_dirty(first..first.saturating_add(SLOTS_PER_LOCK));
            }
        }
    }
    true
}

/// Whether the next incremental checkpoint may need tombstones that exist only on disk.
pub(super) fn needs_tombstones(cleanup: &PendingCleanup, kept_above: Option<u64>) -> bool {
    kept_above.is_some_and(|index| cleanup.tombstones_to > index)
}

/// What the live rows take on disk, without the files' overhead. `None` until they are counted.
pub(super) fn live_bytes(set: &RowSet) -> Option<u64> {
    set.tables().iter().map(|(number, table)| Some(set.live_rows(*number)? * row_bytes(table))).sum()
}

/// What a row takes on disk.
pub(super) fn row_bytes(table: &Table) -> u64 {
    STORED_HEAD_BYTES + table.shape().floats() as u64 * 4
}

/// Accounts for a committed run: whatever it added beyond the growth of the live rows made as many bytes obsolete.
pub(super) fn count_run(
    machine: &ShardMachine,
    cleanup: &mut PendingCleanup,
    run_bytes: u64,
    live: Option<u64>,
) {
    cleanup.disk_bytes = machine.store().disk_bytes();
    // After a restart, everything but the live rows counts, so an interrupted compaction is due again.
    let stored =
        cleanup.obsolete_bytes.map_or(cleanup.disk_bytes, |before| before + cleanup.live_bytes + run_bytes);
    cleanup.obsolete_bytes = live.map(|live| stored.saturating_sub(live));
    cleanup.live_bytes = live.unwrap_or(0);
}

/// Accounts for the compactions that have ended since the last run: what the store has lost was obsolete.
pub(super) fn count_merges(machine: &ShardMachine, cleanup: &mut PendingCleanup) {
    // In this order, so that the end of a compaction that `reclaim` has counted is not taken for a merge.
    let (is_reclaiming, now) = (machine.store().is_reclaiming(), machine.store().disk_bytes());
    let freed = std::mem::replace(&mut cleanup.disk_bytes, now).saturating_sub(now);
    // A rewrite of resident rows is cheaper than further merges.
    if cleanup.reclaiming_since.is_none() && machine.rows().may_lack_rows() {
        cleanup.obsolete_bytes = cleanup.obsolete_bytes.map(|obsolete| obsolete.saturating_sub(freed));
    }
    if let Some(since) = cleanup.reclaiming_since.take_if(|_| !is_reclaiming)
        && !machine.store().has_reclaimed()
    {
        tracing::warn!(
            shard = machine.identity().shard,
            "a compaction did not finish; it will be started again"
        );
        cleanup.obsolete_bytes =
            cleanup.obsolete_bytes.map(|obsolete| obsolete + machine.backlog.lock().started);
        // The threshold that it has reached applies again.
        cleanup.has_reclaimed = false;
        cleanup.retry_at = Some(Instant::now() + since.elapsed().max(RETRY_PAUSE_MIN));
    }
    count_drop(machine, cleanup);
    // An idle store has no run to be measured after.
    if cleanup.obsolete_bytes.is_none() {
        let live = live_bytes(&machine.rows().read());
        if machine.ready() && machine.rows().applied() == machine.flushed_index() {
            count_run(machine, cleanup, 0, live);
        }
    }
}

/// Accounts for a dropped table, once RocksDB's merge of its range has ended: no more is obsolete than what is left beside the
/// live rows.
fn count_drop(machine: &ShardMachine, cleanup: &mut PendingCleanup) {
    let is_merged = |at: &mut Instant| {
        let (is_running, is_pending) = merges(machine.store());
        !is_running && (!is_pending || at.elapsed() >= MERGE_STARTS_WITHIN)
    };
    if cleanup.dropped_at.take_if(is_merged).is_some() {
        cleanup.disk_bytes = machine.store().disk_bytes();
        let left = cleanup.disk_bytes.saturating_sub(cleanup.live_bytes);
        cleanup.obsolete_bytes = cleanup.obsolete_bytes.map(|obsolete| obsolete.min(left));
    }
}

/// Accounts for a committed rewrite, which leaves nothing obsolete but its tombstones.
pub(super) fn count_rewrite(cleanup: &mut PendingCleanup, tombstones: usize, live: Option<u64>) {
    (cleanup.obsolete_bytes, cleanup.disk_bytes) = (Some(tombstones as u64 * STORED_HEAD_BYTES), 0);
    (cleanup.live_bytes, cleanup.reclaiming_since) = (live.unwrap_or(0), None);
    cleanup.dropped_at = None;
}

/// Compacts the store if it is due. RocksDB can tell neither new rows from overwritten ones, nor tombstones from small
/// rows.
pub(super) fn reclaim(machine: &ShardMachine, cleanup: &mut PendingCleanup) {
    let (store, obsolete) = (machine.store(), cleanup.obsolete_bytes.unwrap_or(0));
    store.delete_obsolete_files();
    let Backlog { has_disk_room, spare_percent, lacks_disk, .. } = *machine.backlog.lock();
    let shard = (!cleanup.has_reclaimed).then_some(machine.identity().shard);
    let usual = if has_disk_room { large_percent(shard) } else { OBSOLETE_PERCENT };
    let percent =
        spare_percent.map_or(usual, |spare| spare.saturating_mul(2).clamp(OBSOLETE_PERCENT_MIN, usual));
    let is_due = |percent| {
        obsolete >= scaled("space::obsolete_bytes_min", OBSOLETE_BYTES_MIN)
            && is_due(obsolete, store.disk_bytes(), percent)
    };
    let may_start = !lacks_disk
        && cleanup.reclaiming_since.is_none()
        && cleanup.dropped_at.is_none()
        && cleanup.retry_at.is_none_or(|at| at <= Instant::now());
    let has_started = may_start && is_due(percent) && store.reclaim_space();
    let is_late = !has_started && cleanup.dropped_at.is_none() && obsolete >= LATE_BYTES_MIN && is_due(usual);
    let mut backlog = machine.backlog.lock();
    (backlog.is_late, backlog.waiting) = (is_late, obsolete);
    if has_started {
        (backlog.waiting, backlog.started, cleanup.obsolete_bytes) = (0, obsolete, Some(0));
        (cleanup.reclaiming_since, cleanup.has_reclaimed) = (Some(Instant::now()), true);
    }
}

/// The obsolete bytes that compaction has yet to remove.
pub(super) fn backlog(machine: &ShardMachine) -> u64 {
    let is_reclaiming = machine.store().is_reclaiming();
    let backlog = machine.backlog.lock();
    backlog.waiting + if is_reclaiming { backlog.started } else { 0 }
}

/// Whether a store of `stored` bytes should be rid of its `obsolete` ones now. Only the former include the files' padding.
fn is_due(obsolete: u64, stored: u64, percent: u64) -> bool {
    obsolete >= stored / 100 * percent
}

/// The obsolete share at which a large store is compacted. All shards fill at one rate, so their first cycles have different
/// lengths. Otherwise all would be at their largest together.
fn large_percent(first_cycle_of: Option<u32>) -> u64 {
    LARGE_OBSOLETE_PERCENT - first_cycle_of.map_or(0, |shard| (24.0 * phase(shard, 0, 1)) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_compactions_of_a_nodes_shards_are_spread() {
        assert_eq!([0, 1, 2, 3, 4, 5, 6, 7].map(Some).map(large_percent), [52, 38, 47, 32, 41, 50, 36, 45]);
        assert_eq!(large_percent(None), 52);
    }
}
