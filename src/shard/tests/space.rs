//! When a store is rid of its obsolete rows.

use evershard_model::KeyRange;
use evershard_proto::push_body::Operation;

use super::harness::{Replica, apply, command, flush};
use super::script::{one, schema};

const ROWS: u64 = 1000;

#[test]
fn resident_rows_are_rewritten_instead_of_compacted() {
    let replica = Replica::new(1, KeyRange::ALL);
    let machine = replica.machine();
    apply(machine, command(1, schema(2, false)));
    let rows_flushed = |seq: u64, count: u64| {
        let rows = Vec::from_iter((0..count).map(|id| (id, &[1.0f32][..])));
        apply(machine, command(seq + 1, one(1, seq, 2, Operation::Gradient, &rows)));
        flush(machine).expect("dirty rows").rows
    };
    rows_flushed(1, ROWS);
    let flushes = (1..100).find(|flush| rows_flushed(flush + 1, ROWS / 10) == ROWS).expect("a rewrite");
    assert_eq!(machine.store().metrics().rows_estimate, ROWS, "the older files are gone");
    // 40 % is obsolete after seven, and the fixed parts of these small files count as live.
    assert!((7..=20).contains(&flushes), "{flushes}");
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn pushes_are_slowed_while_compaction_is_late() {
    use evershard_raft::state_machine::StateMachine;

    let replica = Replica::new(1, KeyRange::ALL);
    let machine = replica.machine();
    apply(machine, command(1, schema(2, false)));
    let mut seq = 0;
    let mut is_slowed_after_overwriting = || {
        seq += 1;
        let rows = Vec::from_iter((0..ROWS).map(|id| (id, &[1.0f32][..])));
        apply(machine, command(seq + 1, one(1, seq, 2, Operation::Gradient, &rows)));
        flush(machine);
        machine.is_copy_outrun()
    };
    is_slowed_after_overwriting();
    // A table with rows on disk only cannot be rewritten.
    assert_eq!(machine.rows().let_go(1), 1);
    fail::cfg("store::before_reclaim", "pause").expect("a failpoint");
    let mut slowed_when_started = None;
    let is_slowed = (0..100).any(|_| {
        let is_slowed = is_slowed_after_overwriting();
        slowed_when_started = slowed_when_started.or(machine.store().is_reclaiming().then_some(is_slowed));
        is_slowed
    });
    fail::remove("store::before_reclaim");
    assert_eq!((slowed_when_started, is_slowed), (Some(false), true));
    super::harness::wait_until(|| !machine.is_copy_outrun());
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn a_compaction_starts_again_after_a_failure_or_a_restart() {
    for restarts in [false, true] {
        let mut replica = Replica::new(1, KeyRange::ALL);
        apply(replica.machine(), command(1, schema(2, false)));
        let rows = Vec::from_iter((0..15 * ROWS).map(|id| (id, &[1.0f32][..])));
        apply(replica.machine(), command(2, one(1, 1, 2, Operation::Gradient, &rows)));
        flush(replica.machine());
        replica.machine().rows().let_go(u32::MAX);
        let before = replica.machine().store().disk_bytes();
        fail::cfg("store::before_reclaim", "return").expect("a failpoint");
        apply(replica.machine(), command(3, one(1, 2, 2, Operation::Remove, &rows[4000..])));
        flush(replica.machine());
        super::harness::wait_until(|| !replica.machine().store().is_reclaiming());
        fail::remove("store::before_reclaim");
        assert!(replica.machine().store().disk_bytes() > before);
        if restarts {
            replica.crash();
        }
        super::harness::wait_until(|| {
            flush(replica.machine());
            replica.machine().store().disk_bytes() < before / 2
        });
    }
}

#[test]
fn a_dropped_table_frees_its_space_without_a_rewrite_of_its_successor() {
    const FORMER: u32 = 2;
    const SUCCESSOR: u32 = 4;
    let replica = Replica::new(1, KeyRange::ALL);
    let machine = replica.machine();
    let mut index = 0;
    let mut next = |body| {
        index += 1;
        apply(machine, command(index, body));
    };
    let rows = |count: u64, row: &'static [f32]| Vec::from_iter((0..count).map(|id| (id, row)));
    next(schema(FORMER, false));
    next(one(1, 1, FORMER, Operation::Set, &rows(15 * ROWS, &[1.0])));
    flush(machine);
    // A table with rows on disk only cannot be rewritten from memory.
    next(schema(SUCCESSOR, false));
    next(one(1, 2, SUCCESSOR, Operation::Set, &rows(10 * ROWS, &[1.0, 2.0])));
    flush(machine);
    machine.rows().let_go(u32::MAX);
    let both = machine.store().disk_bytes();
    next(schema(FORMER, true));
    super::harness::wait_until(|| {
        flush(machine);
        machine.try_lock_cleanup().is_some_and(|cleanup| cleanup.dropped_at.is_none())
            && !machine.store().is_reclaiming()
    });
    assert!(machine.store().disk_bytes() < both * 2 / 3);
    let compacted = machine.store().metrics().compacted_bytes;
    assert!(compacted < both / 20, "{compacted} of {both} bytes were compacted");
}
