//! Postpones the flush of a replicated shard that is all in memory, until its log is a multiple of its rows.
//!
//! Rewriting the rows then costs a fraction of a byte per logged byte. A restart replays for longer, but the other replicas
//! serve meanwhile. Whatever needs a flush sooner ends the postponement, and `due` decides as for any other replica.

use std::sync::Arc;
use std::time::Duration;

use evershard_raft::describe::voters;
use evershard_storage::table::Table;

use super::DurableIndex;
use super::space::row_bytes;
use crate::process::failpoints::scaled;
use crate::shard::ShardMachine;

/// With fewer, the shard is unavailable while one replica replays.
const VOTERS_MIN: usize = 3;
/// Flushes of a smaller shard cost little.
const ROW_BYTES_MIN: u64 = 4 << 20;
/// An entry counts as at least this much log, because each one takes memory and replay time.
const ENTRY_BYTES_MIN: u64 = 1024;
/// A shard without writes is flushed after this many intervals.
const IDLE_INTERVALS: u32 = 30;

/// The node's disk at one moment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DiskUse {
    pub(crate) total: u64,
    pub(crate) free: u64,
    /// The log of all groups.
    pub(crate) log: u64,
}

/// A node's settings. The default postpones nothing.
#[derive(Clone, Default)]
pub(crate) struct LongLog {
    pub(crate) factor: u32,
    /// The log that is kept for a rebuilt replica, which needs all of it since the last flush.
    pub(crate) hold_bytes: u64,
    pub(crate) disk: Option<Arc<dyn Fn() -> Option<DiskUse> + Send + Sync>>,
}

/// What the flusher knows of a replica.
#[derive(Debug, Clone, Copy)]
pub(super) struct Activity {
    pub(super) idle: Duration,
    pub(super) interval: Duration,
    /// Rows that were added since the last flush.
    pub(super) new_rows: u64,
    /// On the node.
    pub(super) replicas: usize,
}

#[derive(Debug, Clone, Copy)]
struct Figures {
    row_bytes: u64,
    /// The most `row_bytes` since the last flush.
    peak_bytes: u64,
    log_bytes: u64,
    memory_used: u64,
    memory_limit: u64,
    /// What the node's replicas would add if each grew twice as much again as this one has since its flush.
    memory_expected: u64,
}

impl LongLog {
    /// Whether the replica's flush should wait. `peak_bytes` is kept by the caller, and reset by a flush.
    pub(super) fn postpones(
        &self,
        (machine, log): (&ShardMachine, &dyn DurableIndex),
        activity: Activity,
        peak_bytes: &mut u64,
    ) -> bool {
        if self.factor == 0
            || activity.idle >= activity.interval.saturating_mul(IDLE_INTERVALS)
            || machine.rows().may_lack_rows()
            || machine.waits_for_flush()
        {
            return false;
        }
        let add = |(rows, bytes), table: &Table| (rows + table.len(), bytes + table.len() * row_bytes(table));
        let (rows, row_bytes): (u64, u64) = machine.rows().read().tables().values().fold((0, 0), add);
        *peak_bytes = row_bytes.max(*peak_bytes);
        let (flushed, budget) = (machine.flushed_index(), machine.rows().budget());
        let entries = machine.rows().applied().saturating_sub(flushed);
        let figures = Figures {
            row_bytes,
            peak_bytes: *peak_bytes,
            log_bytes: log.bytes_since(flushed).max(entries * ENTRY_BYTES_MIN),
            memory_used: budget.used(),
            memory_limit: budget.limit().unwrap_or(u64::MAX),
            memory_expected: 2 * activity.new_rows * (row_bytes / rows.max(1)) * activity.replicas as u64,
        };
        if !self.allows(&figures) {
            return false;
        }
        let membership = machine.lock_small().membership.clone();
        voters(membership) >= VOTERS_MIN
            && self
                .disk
                .as_ref()
                .and_then(|disk| disk())
                .is_some_and(|disk| has_space(disk, figures.memory_used))
    }

    fn allows(&self, now: &Figures) -> bool {
        // Only a flush frees the space of removed rows, and only flushed rows can leave memory.
        now.row_bytes >= scaled("flush::long_log_row_bytes", ROW_BYTES_MIN)
            && now.log_bytes < now.row_bytes.saturating_mul(self.factor.into()).min(self.hold_bytes / 8 * 3)
            && now.row_bytes >= now.peak_bytes / 4 * 3
            && now.memory_used.saturating_add(now.memory_expected) <= now.memory_limit / 16 * 15
    }
}

/// The flushes must still fit: they write at most the rows in memory, while the log keeps growing.
fn has_space(disk: DiskUse, memory_used: u64) -> bool {
    disk.log <= disk.total / 4 && disk.free >= disk.log.max(memory_used)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1 << 30;

    #[test]
    fn a_flush_waits_for_twice_the_rows_unless_something_needs_it() {
        let policy = LongLog { factor: 2, hold_bytes: 256 * GB, disk: None };
        let usual = Figures {
            row_bytes: 16 * GB,
            peak_bytes: 16 * GB,
            log_bytes: 31 * GB,
            memory_used: 192 * GB,
            memory_limit: 256 * GB,
            memory_expected: 0,
        };
        assert!(policy.allows(&usual));
        assert!(policy.allows(&Figures { memory_limit: u64::MAX, memory_expected: 1000 * GB, ..usual }));
        for (why, figures) in [
            ("the log is long", Figures { log_bytes: 32 * GB, ..usual }),
            ("the shard is small", Figures { row_bytes: 1 << 20, peak_bytes: 0, log_bytes: 0, ..usual }),
            ("rows were removed", Figures { peak_bytes: 22 * GB, ..usual }),
            ("memory is nearly full", Figures { memory_used: 241 * GB, ..usual }),
            ("memory fills quickly", Figures { memory_expected: 49 * GB, ..usual }),
        ] {
            assert!(!policy.allows(&figures), "{why}");
        }
        assert!(!LongLog { hold_bytes: 80 * GB, ..policy }.allows(&usual), "a rebuild would lose its log");
    }

    #[test]
    fn the_log_takes_at_most_a_quarter_of_the_disk_and_leaves_room_for_the_flush() {
        let disk = |free, log| DiskUse { total: 2000 * GB, free: free * GB, log: log * GB };
        assert!(has_space(disk(1000, 500), 200 * GB));
        assert!(!has_space(disk(1000, 501), 200 * GB));
        assert!(!has_space(disk(399, 400), 200 * GB));
        assert!(!has_space(disk(199, 10), 200 * GB));
    }
}
