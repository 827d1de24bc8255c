//! Decides which replica of a node is flushed next, as a pure function of plain numbers.
//!
//! Each [`Cause`] gives a replica a ratio of what it uses to what it is allowed. The largest ratio is its *pressure*.
//! The replica with the highest pressure is flushed once that reaches 1.

use std::time::Duration;

#[cfg(test)]
mod tests;

/// A flush costs several syncs, so it is not started to free less than this.
const FEW_BYTES: u64 = 1 << 20;
/// Or to save a restart less than this.
const FEW_SECONDS: f64 = 0.005;
/// The pause after a failed flush, and between flushes on a disk that is low.
const RETRY: Duration = Duration::from_secs(1);

/// What a replay spends besides the measured apply time: reading a byte of log, handling an entry, finding a row in the
/// store, and reading a row of a table that does not fit in memory, until that has been measured.
const BYTE_SECONDS: f64 = 1e-9;
const ENTRY_SECONDS: f64 = 12e-6;
const ROW_SECONDS: f64 = 6e-6;
const COLD_ROW_SECONDS: f64 = 60e-6;
/// The CPU time of a read.
const READ_SECONDS: f64 = 15e-6;
/// Flushes compete with the copy of a replica, so a replay may take this many times longer while one is built.
const LONGER_WHILE_BUILDING: f64 = 3.0;

/// With fewer voters, a shard is unavailable while one of them replays.
const LONG_LOG_VOTERS: usize = 3;
/// A flush of a shard that does not fit in memory writes most of what does, so its log grows this many times longer.
const COLD_LOG_FACTOR: f64 = 4.0;
/// An entry counts as at least this much log, because each one takes memory.
const ENTRY_BYTES_MIN: u64 = 1024;

/// Under load, flushes by age write at most this many bytes per second and node.
const ROUTINE_BYTES_PER_S: f64 = (6 << 20) as f64;
/// A node starts at most this many flushes by age per interval, and a quarter as many under load.
const ROUTINE_FLUSHES_PER_INTERVAL: usize = 8;
/// Load postpones a flush by at most this many intervals. A long log ends after as many without a write.
const INTERVALS_MAX: u32 = 30;
/// The intervals between flushes of a replica that has hardly changed.
const QUIET_INTERVALS: u32 = 5;
/// A flush that took t postpones the next one by age for this many t.
const REST: u32 = 10;

/// A node's settings.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    pub interval: Duration,
    pub dirty_bytes: u64,
    /// How long a restart may replay short logs, and long ones.
    pub replay: Duration,
    pub long_replay: Duration,
    pub apply_threads: usize,
    /// A long log grows to this multiple of its shard's rows. With 0, all logs are short.
    pub log_factor: u32,
    /// A smaller shard is cheap to flush, and keeps a short log.
    pub long_log_row_bytes: u64,
    /// The log that is retained for a rebuilt replica, which needs all of it since the last flush.
    pub hold_bytes: u64,
}

/// A node's share of its disk.
#[derive(Debug, Clone, Copy)]
pub struct DiskShare {
    pub total: u64,
    /// Free bytes above the low-water mark; 0 while the disk is low.
    pub spare: u64,
    /// All free bytes, which a compaction may use.
    pub free: u64,
}

/// What a node's stores take on disk.
#[derive(Debug, Clone, Copy, Default)]
pub struct StoreSizes {
    /// Their files, without the output of running compactions.
    pub stored: u64,
    /// Their live rows, and those of the largest one.
    pub live: u64,
    pub largest: u64,
}

/// A node at one moment.
#[derive(Debug, Clone, Copy)]
pub(super) struct Node {
    pub(super) limits: Limits,
    pub(super) disk: DiskShare,
    pub(super) memory_used: u64,
    pub(super) memory_limit: u64,
    /// The size of all stores.
    pub(super) stored_bytes: u64,
    /// How long the disk takes for a cold row while it reads many, if that is known.
    pub(super) time_per_read: Option<Duration>,
    /// It is about to exit, and applies nothing more.
    pub(super) is_stopping: bool,
}

impl Node {
    /// Whether compactions may start late and run slowly: the stores can grow by a fifth, and then be copied once.
    pub(super) fn has_disk_room(&self) -> bool {
        self.disk.spare >= self.stored_bytes / 5 * 4
    }

    /// The time that a flush would save a restart. Before the long log of a resident shard is replayed, all rows are loaded in one
    /// scan.
    fn replay_seconds(&self, replica: &Backlog, is_long: bool) -> f64 {
        let rows = if is_long && replica.is_resident { 0 } else { replica.resident_rows + replica.cold_rows };
        let reads = replica.cold_rows.min(rows.saturating_sub(replica.new_rows)) as f64;
        let work = replica.apply_time.as_secs_f64()
            + replica.log_bytes as f64 * BYTE_SECONDS
            + replica.entries as f64 * ENTRY_SECONDS
            + rows as f64 * ROW_SECONDS
            + reads * self.time_per_read.map_or(COLD_ROW_SECONDS - ROW_SECONDS, |_| READ_SECONDS);
        // Rows are read ahead of that work. The threads that replay share the disk.
        let disk = reads * self.time_per_read.unwrap_or_default().as_secs_f64();
        let seconds = work.max(disk * self.limits.apply_threads as f64);
        if replica.is_building && !is_long { seconds / LONGER_WHILE_BUILDING } else { seconds }
    }
}

/// A replica at one moment. Amounts are since its last flush.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Backlog {
    /// Since its last flush ended, since its last write, and how long that flush took.
    pub(super) age: Duration,
    pub(super) idle: Duration,
    pub(super) took: Duration,
    pub(super) has_failed: bool,
    /// It was already chosen in this round.
    pub(super) had_turn: bool,
    /// Applied log. No flush helps against entries that are not applied yet.
    pub(super) log_bytes: u64,
    pub(super) entries: u64,
    pub(super) apply_time: Duration,
    pub(super) dirty_bytes: u64,
    /// Changed rows of tables that are fully in memory, and of others. `new_rows` of all these are in no file yet.
    pub(super) resident_rows: u64,
    pub(super) cold_rows: u64,
    pub(super) new_rows: u64,
    pub(super) new_bytes: u64,
    /// All live rows in memory.
    pub(super) row_bytes: u64,
    /// The memory of removed rows, which only a flush frees.
    pub(super) tombstone_bytes: u64,
    /// How far `row_bytes` is below its peak. Dropped and cleared tables leave the disk in a flush.
    pub(super) shrunk_bytes: u64,
    pub(super) is_resident: bool,
    /// Entries wait until a flush frees memory.
    pub(super) waits_for_memory: bool,
    pub(super) voters: usize,
    pub(super) is_building: bool,
    /// See [`phase`].
    pub(super) phase: f64,
    /// By cause, whether it has already shifted the replica's cycle by `phase`.
    pub(super) shifted: [bool; 6],
}

/// Why a replica is flushed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// A short log is old.
    Age,
    /// A long log has reached its multiple of the rows.
    Log,
    /// A restart would take too long.
    Replay,
    /// The log takes too much of the disk, or of what a rebuild can retain.
    Disk,
    /// Removed rows take too much space.
    Removed,
    /// Dirty rows take too much memory.
    Dirty,
}

impl Cause {
    const ALL: [Cause; 6] =
        [Cause::Age, Cause::Log, Cause::Replay, Cause::Disk, Cause::Removed, Cause::Dirty];
}

/// The next flush.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Decision {
    pub(super) replica: usize,
    pub(super) cause: Cause,
    /// It must not be paced.
    pub(super) is_urgent: bool,
    /// Only memory is short, so writing the rarely used rows is enough.
    pub(super) may_spill: bool,
}

/// The fraction of a cycle by which a replica's flushes are shifted. Under load, all replicas reach a limit in the same
/// step. This spreads those of a shard evenly, and the golden ratio spreads any set of shards.
pub(super) fn phase(shard: u32, position: usize, voters: usize) -> f64 {
    (position as f64 / voters.max(1) as f64 + f64::from(shard) * 0.618_033_988_75).fract()
}

/// Chooses the next flush. Call it again after each one, which may have been enough for the whole node.
pub(super) fn next(node: &Node, replicas: &[Backlog]) -> Option<Decision> {
    let load = Load::of(node, replicas);
    let (_, cause, place) = (replicas.iter().enumerate())
        .filter(|(_, replica)| !replica.had_turn && (!replica.has_failed || replica.age >= RETRY))
        .flat_map(|(place, replica)| Cause::ALL.map(|cause| (load.ratio(replica, cause), cause, place)))
        .filter(|(pressure, ..)| *pressure >= 1.0)
        // Being overdue is harmless, so every other cause goes first.
        .max_by(|a, b| (a.1 != Cause::Age).cmp(&(b.1 != Cause::Age)).then(a.0.total_cmp(&b.0)))?;
    let replica = &replicas[place];
    let is_near = |replica, causes: &[Cause]| causes.iter().any(|cause| load.ratio(replica, *cause) >= 0.5);
    // Once new rows are in a file, a replay has to read them too.
    let spilled = Backlog { new_rows: 0, ..*replica };
    Some(Decision {
        replica: place,
        cause,
        is_urgent: is_near(replica, &[Cause::Replay, Cause::Disk, Cause::Dirty]),
        may_spill: !replica.is_resident
            && !replica.has_failed
            && (load.dirty_share()..node.limits.dirty_bytes).contains(&replica.dirty_bytes)
            && if load.has_long_log(replica) {
                cause == Cause::Dirty
            } else {
                !is_near(&spilled, &[Cause::Replay, Cause::Disk, Cause::Removed])
            },
    })
}

/// A node with the sums over its replicas.
struct Load<'a> {
    node: &'a Node,
    replicas: usize,
    /// Seconds to replay the short logs, and the long ones.
    replay: [f64; 2],
    log_bytes: f64,
    /// The most that one flush may write.
    flush_bytes: f64,
    /// Of replicas with short logs.
    dirty_bytes: f64,
}

impl<'a> Load<'a> {
    fn of(node: &'a Node, all: &[Backlog]) -> Self {
        let replicas = all.len().max(1);
        let mut load =
            Load { node, replicas, replay: [0.0; 2], log_bytes: 0.0, flush_bytes: 0.0, dirty_bytes: 0.0 };
        // Flushing the others does not help a replica whose flushes fail.
        for replica in all.iter().filter(|replica| !replica.has_failed) {
            let is_long = load.has_long_log(replica);
            load.replay[usize::from(is_long)] += node.replay_seconds(replica, is_long);
            load.log_bytes += replica.log_bytes as f64;
            // All rows are rewritten once a third of them is dirty.
            load.flush_bytes = load.flush_bytes.max((3 * replica.dirty_bytes).min(replica.row_bytes) as f64);
            load.dirty_bytes += if is_long { 0.0 } else { replica.dirty_bytes as f64 };
        }
        load
    }

    /// Whether the replica trades a slow restart, during which the others serve, for few writes.
    fn has_long_log(&self, replica: &Backlog) -> bool {
        let Node { limits, memory_used, memory_limit, .. } = self.node;
        // Only flushed rows can leave memory, so there must be room for every replica to keep growing. One that has rows on disk
        // makes room by spilling.
        let expected = memory_used.saturating_add(2 * replica.new_bytes * self.replicas as u64);
        limits.log_factor > 0
            && replica.voters >= LONG_LOG_VOTERS
            && replica.row_bytes >= limits.long_log_row_bytes
            && replica.idle < limits.interval.saturating_mul(INTERVALS_MAX)
            && (!replica.is_resident || expected <= memory_limit / 16 * 15)
    }

    /// Only the cause that sets the replica's cycle shifts it.
    fn ratio(&self, replica: &Backlog, cause: Cause) -> f64 {
        let plain = self.ratio_at(replica, cause, 0.0);
        let shifts = replica.voters > 1
            && !replica.shifted[cause as usize]
            && Cause::ALL.iter().all(|other| self.ratio_at(replica, *other, 0.0) <= plain);
        if shifts { self.ratio_at(replica, cause, replica.phase) } else { plain }
    }

    fn ratio_at(&self, replica: &Backlog, cause: Cause, phase: f64) -> f64 {
        let (limits, is_long) = (&self.node.limits, self.has_long_log(replica));
        if self.node.is_stopping {
            let is_worthwhile =
                replica.log_bytes >= FEW_BYTES || self.node.replay_seconds(replica, false) >= 0.1;
            return if cause == Cause::Replay && is_worthwhile {
                1.0 + self.node.replay_seconds(replica, false)
            } else {
                0.0
            };
        }
        // One cycle of another length shifts all later ones. A limit can only shorten it.
        let shortened = 1.0 - phase;
        let nearest = if phase > 0.5 { shortened + 1.0 } else { shortened };
        match cause {
            Cause::Age if is_long => 0.0,
            Cause::Age => replica.age.as_secs_f64() / self.allowed_age(replica, nearest),
            Cause::Log if is_long => {
                let used = replica.log_bytes.max(replica.entries * ENTRY_BYTES_MIN);
                let factor =
                    f64::from(limits.log_factor) * if replica.is_resident { 1.0 } else { COLD_LOG_FACTOR };
                used as f64 / (replica.row_bytes as f64 * factor * nearest)
            }
            Cause::Log => 0.0,
            Cause::Replay => {
                let used = self.node.replay_seconds(replica, is_long);
                let allowed = if is_long { limits.long_replay } else { limits.replay }.as_secs_f64();
                let of_node = (self.replay[usize::from(is_long)], allowed * limits.apply_threads as f64);
                // One thread replays a replica.
                ((used / allowed).max(self.shared(used, of_node)) / shortened).min(used / FEW_SECONDS)
            }
            Cause::Disk => self.disk_ratio(replica, shortened),
            Cause::Removed => {
                let used = replica.tombstone_bytes.max(if is_long && replica.is_resident {
                    replica.shrunk_bytes
                } else {
                    0
                });
                used as f64 / (replica.row_bytes / 4).max(FEW_BYTES) as f64
            }
            Cause::Dirty if replica.waits_for_memory => f64::INFINITY,
            Cause::Dirty => {
                let allowed = match (is_long, replica.is_resident) {
                    (true, true) => u64::MAX,
                    // The rest makes room for other rows while a spill runs.
                    (true, false) => self.dirty_share().max(replica.row_bytes / 4 * 3),
                    (false, _) => self.dirty_share(),
                };
                replica.dirty_bytes as f64 / allowed.min(limits.dirty_bytes).max(1) as f64
            }
        }
    }

    /// The ratio for a budget of the whole node. It reaches 1 when the node has used that up and the replica has at
    /// least an even share, as one always does then.
    fn shared(&self, own: f64, (all, allowed): (f64, f64)) -> f64 {
        all.min(own * self.replicas as f64) / allowed
    }

    fn disk_ratio(&self, replica: &Backlog, shortened: f64) -> f64 {
        let (disk, used) = (self.node.disk, replica.log_bytes as f64);
        if disk.spare == 0 && replica.entries > 0 && replica.age >= RETRY {
            return 1.0 + used;
        }
        // Half of the room, because logs grow during a flush, and their segments are freed later.
        let room = (self.log_bytes + disk.spare as f64 - self.flush_bytes) / 2.0;
        let of_node = self.shared(used, (self.log_bytes, room.min(disk.total as f64 / 4.0).max(1.0)));
        let held =
            if replica.voters > 1 { used / (self.node.limits.hold_bytes / 8 * 3).max(1) as f64 } else { 0.0 };
        (of_node.max(held) / shortened).min(used / FEW_BYTES as f64)
    }

    /// In seconds. Under load it is multiplied by `shift`.
    fn allowed_age(&self, replica: &Backlog, shift: f64) -> f64 {
        let interval = self.node.limits.interval.as_secs_f64();
        let round = interval * (self.replicas / ROUTINE_FLUSHES_PER_INTERVAL) as f64;
        let intervals =
            if self.node.replay_seconds(replica, false) < FEW_SECONDS { QUIET_INTERVALS } else { 1 };
        let at_rest = (interval * f64::from(intervals)).max((replica.took * REST).as_secs_f64()).max(round);
        if replica.idle >= self.node.limits.interval {
            return at_rest;
        }
        let paced = (self.dirty_bytes / ROUTINE_BYTES_PER_S).max(4.0 * round);
        at_rest.max(paced.min(interval * f64::from(INTERVALS_MAX))) * shift
    }

    /// The part of the memory budget that one replica's dirty rows may take. It is larger while memory is free.
    fn dirty_share(&self) -> u64 {
        let (limit, parts) = (self.node.memory_limit, 2 * self.replicas as u64);
        let free = limit.saturating_sub(self.node.memory_used);
        (limit / parts.max(16)).max(limit.min(free.saturating_mul(2)) / parts.max(2))
    }
}
