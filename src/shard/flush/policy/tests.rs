//! Properties of the policy, and the cycles that it produces under steady load.

use proptest::prelude::*;

use super::*;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const SECOND: Duration = Duration::from_secs(1);
const NODE: Node = Node {
    limits: Limits {
        interval: Duration::from_secs(2),
        dirty_bytes: 128 * GIB,
        replay: Duration::from_secs(10),
        long_replay: Duration::from_secs(150),
        apply_threads: 2,
        log_factor: 2,
        long_log_row_bytes: 4 * MIB,
        hold_bytes: 256 * GIB,
    },
    disk: DiskShare { total: 2048 * GIB, spare: 1024 * GIB, free: 1024 * GIB },
    memory_used: 0,
    memory_limit: 256 * GIB,
    stored_bytes: 0,
    time_per_read: None,
    is_stopping: false,
};

fn flushed(voters: usize) -> Backlog {
    Backlog { row_bytes: GIB, is_resident: true, voters, ..Backlog::default() }
}

fn cause(node: &Node, replica: Backlog) -> Option<Cause> {
    next(node, &[replica]).map(|decision| decision.cause)
}

/// Flushes until nothing is due, and returns the replicas in order.
fn settle(node: &Node, replicas: &mut [Backlog]) -> Vec<usize> {
    let mut order = Vec::new();
    while let Some(Decision { replica, cause, .. }) = next(node, replicas) {
        assert!(!order.contains(&replica), "a flush left {cause:?} due");
        let Backlog { row_bytes, is_resident, voters, phase, mut shifted, .. } = replicas[replica];
        shifted[cause as usize] = true;
        replicas[replica] = Backlog { row_bytes, is_resident, voters, phase, shifted, ..Backlog::default() };
        order.push(replica);
    }
    order
}

/// Every order of magnitude below 2^bits is equally likely.
fn amount(bits: u32) -> impl Strategy<Value = u64> {
    (0..=bits, any::<u64>()).prop_map(|(bits, value)| value & ((1 << bits) - 1))
}

prop_compose! {
    fn backlog()(
        times in [amount(17), amount(17), amount(19)],
        bytes in [amount(38), amount(36), amount(36), amount(32)],
        (is_resident, voters, phase) in (any::<bool>(), 1..6_usize, 0.0..1.0),
    ) -> Backlog {
        let [age, idle, apply_time] = times.map(Duration::from_millis);
        let [log_bytes, row_bytes, dirty_bytes, tombstone_bytes] = bytes;
        let (entries, dirty_bytes) = (log_bytes.div_ceil(MIB), dirty_bytes.min(row_bytes));
        Backlog {
            age, idle, apply_time, log_bytes, entries, row_bytes, dirty_bytes, tombstone_bytes, is_resident, voters,
            phase, ..Backlog::default()
        }
    }
}

proptest! {
    #[test]
    fn every_limit_holds_once_nothing_is_due(
        mut replicas in prop::collection::vec(backlog(), 1..12),
        (spare, log_factor) in (amount(42), 0..3_u32),
    ) {
        let node = Node { disk: DiskShare { spare, ..NODE.disk }, limits: Limits { log_factor, ..NODE.limits }, ..NODE };
        settle(&node, &mut replicas);
        let log: u64 = replicas.iter().map(|replica| replica.log_bytes).sum();
        prop_assert!(log <= spare.min(node.disk.total / 4).max(FEW_BYTES * replicas.len() as u64));
        let mut unavailable = Duration::ZERO;
        for replica in replicas {
            prop_assert!(replica.tombstone_bytes < (replica.row_bytes / 4).max(FEW_BYTES));
            prop_assert!(replica.apply_time < node.limits.long_replay);
            prop_assert!(replica.voters == 1 || replica.log_bytes < node.limits.hold_bytes / 2);
            prop_assert!(replica.idle.min(replica.age) < 60 * SECOND);
            if log_factor == 0 || replica.voters < 3 {
                prop_assert!(replica.apply_time < node.limits.replay);
                unavailable += replica.apply_time;
            }
        }
        prop_assert!(unavailable < node.limits.replay * 2);
    }

    #[test]
    fn more_work_never_cancels_a_flush(replica in backlog(), more in backlog(), spare in amount(42)) {
        let node = Node { disk: DiskShare { spare, ..NODE.disk }, ..NODE };
        let replica = Backlog { phase: 0.0, ..replica };
        let later = Backlog {
            age: replica.age + more.age,
            log_bytes: replica.log_bytes + more.log_bytes,
            apply_time: replica.apply_time + more.apply_time,
            tombstone_bytes: replica.tombstone_bytes + more.tombstone_bytes,
            ..replica
        };
        prop_assert!(cause(&node, replica).is_none() || cause(&node, later).is_some());
    }

    #[test]
    fn a_stopping_node_leaves_little_to_replay(mut replicas in prop::collection::vec(backlog(), 1..12)) {
        settle(&Node { is_stopping: true, ..NODE }, &mut replicas);
        prop_assert!(replicas.iter().all(|it| it.log_bytes < MIB && it.apply_time < SECOND / 10));
    }

    #[test]
    fn a_failing_replica_rests_and_makes_no_other_due(failing in backlog()) {
        let failing = Backlog { has_failed: true, age: RETRY / 2, waits_for_memory: true, ..failing };
        let healthy = Backlog { apply_time: 9 * SECOND, ..flushed(1) };
        prop_assert_eq!(next(&NODE, &[failing, failing, healthy]), None);
        prop_assert_eq!(cause(&NODE, Backlog { age: RETRY, ..failing }), Some(Cause::Dirty));
    }

    #[test]
    fn replicas_take_turns_in_full_cycles(shard in 0..4096_u32, voters in 3..6_usize, is_slow: bool) {
        // Either the log or the replay time fills in 100 steps.
        let (bytes, time) = if is_slow { (0, 3 * SECOND / 2) } else { (2 * GIB / 100 + 1, Duration::ZERO) };
        let mut all = Vec::new();
        for position in 0..voters {
            let mut replica = [Backlog { phase: phase(shard, position, voters), ..flushed(voters) }];
            let steps = Vec::from_iter((0..400).filter(|_| {
                replica[0].log_bytes += bytes;
                replica[0].apply_time += time;
                !settle(&NODE, &mut replica).is_empty()
            }));
            prop_assert!(steps.len() >= 3 && steps.array_windows().all(|[first, next]| next - first == 100), "{steps:?}");
            all.extend(steps);
        }
        all.sort_unstable();
        prop_assert!(all.array_windows().all(|[first, next]| next - first >= 100 / voters - 1), "{all:?}");
    }
}

#[test]
fn a_long_log_is_kept_until_something_needs_a_flush() {
    let usual = Backlog { log_bytes: GIB, entries: 1, age: 600 * SECOND, dirty_bytes: GIB, ..flushed(3) };
    assert_eq!(cause(&NODE, usual), None);
    for (expected, replica) in [
        (Cause::Log, Backlog { log_bytes: 2 * GIB, ..usual }),
        (Cause::Removed, Backlog { shrunk_bytes: GIB / 4, ..usual }),
        (Cause::Age, Backlog { idle: 60 * SECOND, ..usual }),
        (Cause::Age, Backlog { voters: 2, ..usual }),
        (Cause::Age, Backlog { row_bytes: MIB, ..usual }),
        (Cause::Age, Backlog { new_bytes: 128 * GIB, ..usual }),
    ] {
        assert_eq!(cause(&NODE, replica), Some(expected), "{replica:?}");
    }
    let with_spare = |spare| Node { disk: DiskShare { spare, ..NODE.disk }, ..NODE };
    assert_eq!(cause(&with_spare(2 * GIB), usual), Some(Cause::Disk), "the flush needs room too");
    assert_eq!(cause(&with_spare(0), Backlog { log_bytes: 1, ..usual }), Some(Cause::Disk));
}

#[test]
fn the_interval_stretches_with_the_cost_of_a_flush() {
    fn seconds(mut replica: Backlog, count: usize) -> Option<u32> {
        for age in 0..200_u32 {
            replica.age = SECOND * age;
            if next(&NODE, &vec![replica; count]).is_some() {
                return Some(age);
            }
        }
        None
    }
    let busy = Backlog { apply_time: SECOND / 100, ..flushed(1) };
    assert_eq!(seconds(busy, 1), Some(2));
    assert_eq!(seconds(flushed(1), 1), Some(10));
    assert_eq!(seconds(Backlog { took: 2 * SECOND, ..busy }, 1), Some(20));
    assert_eq!(seconds(Backlog { dirty_bytes: 12 * MIB, ..busy }, 8), Some(16));
    assert_eq!(seconds(Backlog { dirty_bytes: 12 * MIB, idle: 2 * SECOND, ..busy }, 8), Some(2));
    assert_eq!(seconds(Backlog { dirty_bytes: GIB, ..busy }, 8), Some(60));
    assert_eq!(seconds(busy, 256), Some(64));
}

#[test]
fn waiting_entries_come_first_and_age_comes_last() {
    let slow = |seconds: u32| Backlog { apply_time: SECOND * seconds, ..flushed(1) };
    let (old, waiting) =
        (Backlog { age: 600 * SECOND, ..slow(0) }, Backlog { waits_for_memory: true, ..slow(0) });
    assert_eq!(settle(&NODE, &mut [old, slow(11), waiting, slow(50), slow(1)]), [2, 3, 1, 0]);
    assert_eq!(cause(&NODE, Backlog { is_building: true, ..slow(29) }), None);
}

#[test]
fn a_replicated_cold_shard_spills_until_its_log_is_long() {
    let node = Node { memory_used: GIB, memory_limit: GIB, ..NODE };
    let cold = Backlog {
        is_resident: false,
        age: 600 * SECOND,
        log_bytes: 7 * GIB,
        dirty_bytes: GIB / 2,
        ..flushed(3)
    };
    let decide = |replica| next(&node, &[replica]).map(|decision| (decision.cause, decision.may_spill));
    assert_eq!(decide(Backlog { shrunk_bytes: GIB, ..cold }), None);
    assert_eq!(decide(Backlog { dirty_bytes: GIB, ..cold }), Some((Cause::Dirty, true)));
    assert_eq!(decide(Backlog { log_bytes: 8 * GIB, ..cold }), Some((Cause::Log, false)));
    assert_eq!(decide(Backlog { cold_rows: 2_500_000, ..cold }), Some((Cause::Replay, false)));
}

#[test]
fn a_cold_row_costs_a_replay_what_the_disk_takes() {
    let rows_max = |micros: Option<u64>| {
        let node = Node { time_per_read: micros.map(Duration::from_micros), ..NODE };
        (1..).find(|rows| {
            cause(&node, Backlog { is_resident: false, cold_rows: rows * 10_000, ..flushed(1) }).is_some()
        })
    };
    assert_eq!([None, Some(0), Some(12), Some(300)].map(rows_max), [17, 48, 42, 2].map(Some));
}

#[test]
fn a_disk_that_was_sized_for_earlier_compactions_gets_them() {
    // When 40 % is obsolete the stores take 1.7 times the rows, and a disk has 2.5 times that.
    let node = |spare| Node { stored_bytes: 170 * GIB, disk: DiskShare { spare, ..NODE.disk }, ..NODE };
    assert_eq!([80 * GIB, 140 * GIB].map(|spare| node(spare).has_disk_room()), [false, true]);
}

#[test]
fn cold_rows_are_spilled_only_while_their_replay_stays_short() {
    let node = Node { memory_used: GIB, memory_limit: GIB, ..NODE };
    let may_spill = |rows| {
        let replica = Backlog {
            is_resident: false,
            dirty_bytes: GIB / 16,
            cold_rows: rows,
            new_rows: rows,
            ..flushed(1)
        };
        next(&node, &[replica]).map(|decision| decision.may_spill)
    };
    assert_eq!([may_spill(10_000), may_spill(100_000)], [Some(true), Some(false)]);
}
