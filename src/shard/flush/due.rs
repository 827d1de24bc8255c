//! Which replica of a node is to be flushed now, if any: a decision over plain numbers.
//!
//! Not here: where the numbers come from, and what follows (`flusher`).

use std::time::Duration;

/// The [`replay_cost`] that one apply thread works off in a second.
const REPLAY_COST_PER_S: u64 = 320 << 20;
/// Flushes that are due only by age write at most this many bytes per second per node. Rows that change again
/// meanwhile are then written once.
const ROUTINE_BYTES_PER_S: f64 = (6 << 20) as f64;
/// That rate postpones a flush by at most this many intervals.
const ROUTINE_INTERVALS_MAX: u32 = 30;
/// Flushes that are due only by age start at most this often per interval and node. Each costs several syncs, however
/// few rows it writes.
const ROUTINE_FLUSHES_PER_INTERVAL: u32 = 8;
/// Under load they are this many times rarer, because that cost then competes with pushes.
const ROUNDS_UNDER_LOAD: u32 = 4;
/// Less log than this behind the last flush is replayed in a moment.
const REPLAY_COST_FEW: u64 = 1 << 20;
/// How many intervals a flush may wait then.
const INTERVALS_MAX: u32 = 5;
/// After a cycle that was put off.
const RETRY: Duration = Duration::from_secs(1);
/// A cycle of length t puts the next one off by at least this many t.
const REST: u32 = 10;

/// The rows that a replay of the log since the last flush would look up.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Touched {
    /// Dirty rows of tables that are fully in memory.
    pub(super) resident: u64,
    /// Dirty rows of other tables, and rows that were spilled.
    pub(super) cold: u64,
    /// How many of all these are in no file yet.
    pub(super) new: u64,
}

/// Estimates the work of a restart, in units of replaying one byte of log. Each entry has a fixed overhead, and each
/// row has to be looked up in the store once. A cold row is a random read, priced at 16,000 per second and apply thread.
pub(super) fn replay_cost(log_bytes: u64, entries: u64, rows: Touched) -> u64 {
    let all = rows.resident + rows.cold;
    let read = rows.cold.min(all.saturating_sub(rows.new));
    log_bytes + entries * 4096 + (all - read) * 2048 + read * 20_480
}

/// The part of a [`replay_cost`] that counts. While the group builds a replica, flushes would compete with the copy for
/// CPU and disk, so a restart may take longer then.
pub(super) fn discounted(cost: u64, is_building: impl FnOnce() -> bool) -> u64 {
    const FULLY_COUNTED: u64 = 64 << 20;
    const LONGER: u64 = 3;
    if cost > FULLY_COUNTED && is_building() { (cost / LONGER).max(FULLY_COUNTED) } else { cost }
}

/// The [`replay_cost`] at which flushes are due at once.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReplayBounds {
    /// One thread replays a replica.
    replica: u64,
    node: u64,
}

impl ReplayBounds {
    /// For a restart that replays for `seconds`, with a log of at most `log_bytes_max`.
    pub(crate) fn new(seconds: u32, apply_threads: usize, log_bytes_max: u64) -> Self {
        let replica = u64::from(seconds) * REPLAY_COST_PER_S;
        Self { replica, node: (replica * apply_threads as u64).min(log_bytes_max) }
    }
}

impl Default for ReplayBounds {
    fn default() -> Self {
        Self::new(3, 2, u64::MAX)
    }
}

/// What a replica has to write, and how its last cycle went.
#[derive(Debug, Clone, Copy)]
pub(super) struct Unflushed {
    /// Since the last cycle ended.
    pub(super) age: Duration,
    /// Since the replica last applied an entry.
    pub(super) idle: Duration,
    /// How long that one took, without its pauses.
    pub(super) took: Duration,
    /// It came to nothing, and is to be tried again.
    pub(super) put_off: bool,
    /// It was flushed in this round, or `long_log` postpones its flush.
    pub(super) had_turn: bool,
    /// The [`replay_cost`] of the applied log behind the last flush: what a restart would replay, and not after another flush.
    pub(super) replay_cost: u64,
    pub(super) dirty_bytes: u64,
    /// So many make it due at once.
    pub(super) dirty_bytes_max: u64,
    /// Entries wait until a flush makes room in memory.
    pub(super) waits_for_room: bool,
}

impl Unflushed {
    /// `interval` is how old a flush may grow. The node's limits stretch it to `round`, and to `under_load` while entries
    /// keep arriving.
    fn is_due(
        &self,
        interval: Duration,
        (round, under_load): (Duration, Duration),
        replay_cost_max: u64,
    ) -> bool {
        if self.had_turn || (self.put_off && self.age < RETRY) {
            return false;
        }
        let intervals = if self.replay_cost < REPLAY_COST_FEW { INTERVALS_MAX } else { 1 };
        let postponed = if self.idle < interval { under_load } else { Duration::ZERO };
        self.age >= (interval * intervals).max(self.took * REST).max(postponed).max(round)
            || self.dirty_bytes >= self.dirty_bytes_max
            || self.waits_for_room
            || self.replay_cost >= replay_cost_max
    }
}

/// Which of the node's replicas is flushed next: of those that are due the one for which entries wait, then the one with most
/// to replay. To be asked again after each flush, because that may have been enough for the node.
pub(super) fn next(replicas: &[Unflushed], interval: Duration, bounds: ReplayBounds) -> Option<usize> {
    let replay_cost_max = replay_cost_max(replicas, bounds.node).min(bounds.replica);
    let dirty: u64 =
        replicas.iter().filter(|replica| !replica.put_off).map(|replica| replica.dirty_bytes).sum();
    let round = interval * (replicas.len() as u32 / ROUTINE_FLUSHES_PER_INTERVAL);
    let under_load = Duration::from_secs_f64(dirty as f64 / ROUTINE_BYTES_PER_S)
        .max(round * ROUNDS_UNDER_LOAD)
        .min(interval * ROUTINE_INTERVALS_MAX);
    let due = replicas
        .iter()
        .enumerate()
        .filter(|(_, replica)| replica.is_due(interval, (round, under_load), replay_cost_max));
    due.max_by_key(|(_, replica)| (replica.waits_for_room, replica.replay_cost)).map(|(place, _)| place)
}

/// How much log makes a replica due at once: any amount is fine while the node is within its budget. Beyond it, an even share:
/// one of them always has that, and flushes of less would be many and spare the restart little.
fn replay_cost_max(replicas: &[Unflushed], of_node: u64) -> u64 {
    // Flushing the others does not shorten the log of a replica whose flushes fail.
    let all: u64 =
        replicas.iter().filter(|replica| !replica.put_off).map(|replica| replica.replay_cost).sum();
    if all < of_node {
        return u64::MAX;
    }
    (of_node / replicas.len() as u64).max(REPLAY_COST_FEW)
}

/// Whether a flush has no time to lose, with so much log behind its replica's last one, and behind those of all.
pub(super) fn log_presses(replay_cost: u64, replay_cost_of_all: u64, bounds: ReplayBounds) -> bool {
    replay_cost >= bounds.replica.min(bounds.node) / 2 || replay_cost_of_all >= bounds.node
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPLAY_COST_MAX: u64 = 1920 << 20;
    const BOUNDS: ReplayBounds = ReplayBounds { replica: REPLAY_COST_MAX, node: REPLAY_COST_MAX };

    fn next(replicas: &[Unflushed], interval: Duration) -> Option<usize> {
        super::next(replicas, interval, BOUNDS)
    }

    fn log_presses(replay_cost: u64, of_all: u64) -> bool {
        super::log_presses(replay_cost, of_all, BOUNDS)
    }

    #[test]
    fn the_replay_bound_grows_with_threads_and_time_but_one_replica_has_one_thread() {
        let is_due = |replicas: usize, seconds_each: u64, bounds| {
            super::next(&vec![behind(seconds_each * REPLAY_COST_PER_S); replicas], INTERVAL, bounds).is_some()
        };
        assert!(is_due(8, 3, ReplayBounds::new(10, 2, u64::MAX)));
        assert!(!is_due(8, 3, ReplayBounds::new(10, 8, u64::MAX)));
        assert!(!is_due(8, 3, ReplayBounds::new(30, 2, u64::MAX)));
        assert!(is_due(8, 3, ReplayBounds::new(30, 2, 1 << 30)), "the disk is small");
        assert!(is_due(1, 10, ReplayBounds::new(10, 8, u64::MAX)));
    }

    #[test]
    fn only_cold_rows_that_are_in_a_file_cost_a_random_read() {
        let cost = |resident, cold, new| replay_cost(0, 0, Touched { resident, cold, new });
        assert_eq!(cost(0, 100, 0), 10 * cost(100, 0, 0));
        assert_eq!(cost(0, 100, 100), cost(100, 0, 0));
        assert_eq!(cost(100, 100, 100), cost(100, 100, 0), "the new rows may all be resident ones");
    }

    const INTERVAL: Duration = Duration::from_secs(2);
    const MOMENT: Duration = Duration::from_millis(1);
    const DIRTY_MAX: u64 = 64 << 20;
    /// Flushed just now, and pushed to since.
    const FRESH: Unflushed = Unflushed {
        age: MOMENT,
        idle: Duration::ZERO,
        took: MOMENT,
        put_off: false,
        had_turn: false,
        replay_cost: REPLAY_COST_FEW,
        dirty_bytes: 1,
        dirty_bytes_max: DIRTY_MAX,
        waits_for_room: false,
    };

    /// Of the only replica of its node.
    fn is_due(unflushed: Unflushed) -> bool {
        next(&[unflushed], INTERVAL).is_some()
    }

    fn behind(replay_cost: u64) -> Unflushed {
        Unflushed { replay_cost, ..FRESH }
    }

    #[test]
    fn a_replica_that_cannot_flush_makes_no_other_due() {
        let sick = Unflushed { put_off: true, ..behind(10 * REPLAY_COST_MAX) };
        assert_eq!(next(&[sick, behind(REPLAY_COST_MAX / 2)], INTERVAL), None);
    }

    #[test]
    fn a_flush_is_due_after_the_interval() {
        assert!(!is_due(FRESH));
        assert!(!is_due(Unflushed { age: INTERVAL - MOMENT, ..FRESH }));
        assert!(is_due(Unflushed { age: INTERVAL, ..FRESH }));
    }

    #[test]
    fn with_hardly_any_log_behind_it_the_last_one_lasts_longer() {
        let idle = Unflushed { replay_cost: REPLAY_COST_FEW - 1, ..FRESH };
        assert!(!is_due(Unflushed { age: INTERVAL * INTERVALS_MAX - MOMENT, ..idle }));
        assert!(is_due(Unflushed { age: INTERVAL * INTERVALS_MAX, ..idle }));
    }

    #[test]
    fn a_long_one_is_followed_by_a_long_rest_unless_something_presses() {
        let long = Unflushed { took: INTERVAL, age: INTERVAL * REST - MOMENT, ..FRESH };
        assert!(!is_due(long));
        assert!(is_due(Unflushed { age: INTERVAL * REST, ..long }));
        assert!(is_due(Unflushed { dirty_bytes: DIRTY_MAX, ..long }));
    }

    #[test]
    fn many_dirty_rows_postpone_a_flush_only_while_pushes_arrive() {
        let busy = Unflushed { dirty_bytes: 12 << 20, age: Duration::from_secs(15), ..FRESH };
        assert_eq!(next(&[busy; 8], INTERVAL), None);
        assert!(next(&[Unflushed { age: Duration::from_secs(16), ..busy }; 8], INTERVAL).is_some());
        assert!(next(&[Unflushed { age: INTERVAL, idle: INTERVAL, ..busy }; 8], INTERVAL).is_some());
        assert!(next(&[Unflushed { age: INTERVAL * ROUTINE_INTERVALS_MAX, ..busy }; 80], INTERVAL).is_some());
    }

    #[test]
    fn many_replicas_take_turns_unless_something_presses() {
        let aged = |intervals: u32| Unflushed { age: INTERVAL * intervals, ..FRESH };
        assert_eq!(next(&[aged(31); 256], INTERVAL), None);
        assert!(next(&[aged(32); 256], INTERVAL).is_some());
        assert_eq!(next(&[aged(15); 32], INTERVAL), None);
        assert!(next(&[aged(16); 32], INTERVAL).is_some());
        assert!(next(&[Unflushed { idle: INTERVAL, ..aged(4) }; 32], INTERVAL).is_some());
        assert!(next(&[Unflushed { dirty_bytes: DIRTY_MAX, ..FRESH }; 256], INTERVAL).is_some());
    }

    #[test]
    fn dirty_bytes_make_it_due_at_once() {
        assert!(!is_due(Unflushed { dirty_bytes: DIRTY_MAX - 1, ..FRESH }));
        assert!(is_due(Unflushed { dirty_bytes: DIRTY_MAX, ..FRESH }));
    }

    #[test]
    fn a_long_log_makes_it_due_at_once() {
        assert!(!is_due(Unflushed { replay_cost: REPLAY_COST_MAX - 1, ..FRESH }));
        assert!(is_due(Unflushed { replay_cost: REPLAY_COST_MAX, ..FRESH }));
    }

    #[test]
    fn the_log_may_be_three_times_as_long_while_a_replica_is_built() {
        let is_due = |cost, is_building| is_due(behind(discounted(cost, || is_building)));
        assert!(is_due(REPLAY_COST_MAX, false));
        assert!(!is_due(3 * REPLAY_COST_MAX - 3, true));
        assert!(is_due(3 * REPLAY_COST_MAX, true));
    }

    #[test]
    fn entries_that_wait_for_room_make_it_due_at_once() {
        assert!(is_due(Unflushed { waits_for_room: true, replay_cost: 0, ..FRESH }));
    }

    #[test]
    fn one_that_was_put_off_is_not_tried_again_soon_whatever_presses() {
        let pressed = Unflushed {
            put_off: true,
            replay_cost: REPLAY_COST_MAX,
            dirty_bytes: DIRTY_MAX,
            waits_for_room: true,
            ..FRESH
        };
        assert!(!is_due(Unflushed { age: RETRY - MOMENT, ..pressed }));
        assert!(is_due(Unflushed { age: RETRY, ..pressed }));
    }

    #[test]
    fn shards_under_even_load_stay_within_the_budget_by_large_flushes() {
        const SHARDS: u64 = 8;
        let mut replicas = [behind(0); SHARDS as usize];
        let mut flushes = 0;
        for _ in 0..1000 {
            for replica in &mut replicas {
                replica.replay_cost += 8 << 20;
            }
            while let Some(place) = next(&replicas, INTERVAL) {
                assert!(replicas[place].replay_cost >= REPLAY_COST_MAX / SHARDS);
                replicas[place].replay_cost = 0;
                flushes += 1;
            }
            let all: u64 = replicas.iter().map(|replica| replica.replay_cost).sum();
            assert!(all < REPLAY_COST_MAX, "{all} bytes are to be replayed");
        }
        assert!(flushes > SHARDS);
    }

    #[test]
    fn shards_with_little_log_are_not_flushed_for_the_one_with_much() {
        let mut replicas = [behind(REPLAY_COST_FEW); 8];
        replicas[3] = behind(REPLAY_COST_MAX);
        assert_eq!(next(&replicas, INTERVAL), Some(3));
        replicas[3] = behind(0);
        assert_eq!(next(&replicas, INTERVAL), None);
        replicas[3] = Unflushed { put_off: true, ..behind(REPLAY_COST_MAX) };
        assert_eq!(next(&replicas, INTERVAL), None, "nor when that one cannot be flushed");
    }

    #[test]
    fn many_shards_are_not_flushed_for_next_to_nothing() {
        let shards = 2 * (REPLAY_COST_MAX / REPLAY_COST_FEW) as usize;
        assert_eq!(next(&vec![behind(REPLAY_COST_FEW - 1); shards], INTERVAL), None);
        assert!(next(&vec![behind(REPLAY_COST_FEW); shards], INTERVAL).is_some());
    }

    #[test]
    fn who_waits_for_room_comes_first_then_who_has_most_to_replay_and_each_once_a_round() {
        let old = |replay_cost| Unflushed { age: INTERVAL, ..behind(replay_cost) };
        let waiting = Unflushed { waits_for_room: true, ..FRESH };
        let mut replicas = [old(2 << 20), old(4 << 20), waiting, old(3 << 20), FRESH];
        let mut order = Vec::new();
        while let Some(place) = next(&replicas, INTERVAL) {
            order.push(place);
            replicas[place].had_turn = true;
        }
        assert_eq!(order, [2, 1, 3, 0]);
    }

    #[test]
    fn a_flush_has_no_time_to_lose_with_half_the_budget_behind_it_or_all_of_it_behind_the_node() {
        assert!(!log_presses(REPLAY_COST_MAX / 2 - 1, REPLAY_COST_MAX - 1));
        assert!(log_presses(REPLAY_COST_MAX / 2, REPLAY_COST_MAX / 2));
        assert!(log_presses(0, REPLAY_COST_MAX));
    }
}
