//! Rows that are on disk only: read on use, brought to memory if they are still what was read, counted without being read.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::BytesMut;
use evershard_formats::frugal;
use evershard_model::KeyRange;
use evershard_proto::key::key_of;
use evershard_proto::push_body::Operation;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1;
use evershard_raft::state_machine::StateMachine;
use evershard_storage::rocks::{FlushedState, ReplicaStore, RocksOptions, RocksShared};
use evershard_storage::table::RowHeader;

use super::harness::{Replica, apply, command, flush, flush_with, pull, spill_with, wait_until};
use super::script::{one, schema};
use crate::memory::MemoryBudget;
use crate::read::ReadError;
use crate::state::{Fetched, ScanId, cold};
use crate::{
    OnDamage, Prefetcher, ScrubResult, Scrubber, ShardMachine, ShardOptions, ShardStatus, SkipReason, cut,
    own_scans, status, warm_up,
};

/// Table 2 (SGD, one column) with ids 1 to `rows`, each its number, flushed.
fn flushed(rows: u64, budget: u64) -> Replica {
    let replica = Replica::with_budget(1, KeyRange::ALL, budget);
    apply(replica.machine(), command(1, schema(2, false)));
    for id in 1..=rows {
        let row = [-(id as f32)];
        apply(replica.machine(), command(id + 1, one(1, id, 2, Operation::Gradient, &[(id, &row)])));
        if id.is_multiple_of(8) {
            flush(replica.machine());
        }
    }
    flush(replica.machine());
    replica
}

/// Without a budget too: then rows leave for others, and the table goes on.
#[test]
fn a_table_has_no_room_for_more_rows_than_there_are_slots() {
    let replica = flushed(8, 0);
    let mut set = replica.machine().rows().write();
    let entry = set.table_mut(2).expect("a table");
    assert!(entry.has_room(1000) && !entry.has_room(u32::MAX as usize));
}

fn resident(replica: &Replica) -> u64 {
    ShardStatus::of(replica.machine()).tables[0].resident
}

#[test]
fn a_spill_frees_cold_rows_and_loses_no_hot_ones() {
    let mut replica = flushed(1, 0);
    // Rows 1 to 3 are pushed four times, and the others once.
    let ids = (1..=12).chain([1, 2, 3].repeat(3));
    let push =
        |(id, seq): (u64, u64)| command(seq + 1, one(1, seq, 2, Operation::Gradient, &[(id, &[-1.0])]));
    let entries: Vec<_> = ids.zip(2..).map(push).collect();
    for entry in &entries {
        apply(replica.machine(), entry.clone());
    }
    assert!(spill_with(replica.machine(), || ()).is_some());
    assert_eq!(status::dirty_rows(replica.machine().rows()), 3);
    assert_eq!(replica.machine().rows().let_go(100), 9);
    assert_eq!(spill_with(replica.machine(), || ()), None, "only hot rows are left");

    replica.crash();
    let recovered = replica.machine().applied().expect("flushed").index;
    for entry in entries.into_iter().filter(|entry| entry.position.index > recovered) {
        apply(replica.machine(), entry);
    }
    assert_eq!([1, 2, 3, 4, 12].map(|id| pull(replica.machine(), 2, id).0[0]), [5.0, 4.0, 4.0, 1.0, 1.0]);
}

#[test]
fn a_restarted_replica_reads_rows_on_use() {
    let mut replica = flushed(20, 0);
    replica.crash();
    assert_eq!((resident(&replica), ShardStatus::of(replica.machine()).tables[0].is_counted), (0, false));
    assert_eq!(pull(replica.machine(), 2, 7), (vec![7.0], true));
    assert_eq!(pull(replica.machine(), 2, 99), (vec![0.0], false));
    assert_eq!(resident(&replica), 1, "what was read stays, what is absent takes nothing");
    // A push to a row on disk adds to it; a push to an absent one begins it.
    let body = one(1, 21, 2, Operation::Gradient, &[(8, &[-1.0]), (100, &[-1.0])]);
    apply(replica.machine(), command(22, body));
    assert_eq!(pull(replica.machine(), 2, 8), (vec![9.0], true));
    assert_eq!(pull(replica.machine(), 2, 100), (vec![1.0], true));
    // The warm-up counts and brings the rest.
    assert!(warm_up::warm_up(replica.machine()) && !warm_up::warm_up(replica.machine()));
    replica.machine().run_scans();
    let table = ShardStatus::of(replica.machine()).tables[0];
    assert_eq!((table.rows, table.is_counted, table.resident), (21, true, 21));
    assert!(replica.machine().rows().read().table(2).expect("it is there").is_whole());
}

#[test]
fn the_row_count_is_exact_without_a_scan_when_rows_leave_memory_and_after_a_restart() {
    let mut replica = flushed(20, 0);
    let size = |replica: &Replica| replica.machine().rows().read().live_rows(2);
    assert_eq!((replica.machine().rows().let_go(100), size(&replica)), (20, Some(20)));
    let log = [
        command(22, one(1, 21, 2, Operation::Gradient, &[(8, &[-1.0]), (100, &[-1.0]), (101, &[-1.0])])),
        command(23, one(1, 22, 2, Operation::Remove, &[(3, &[]), (100, &[]), (999, &[])])),
        command(24, one(1, 23, 2, Operation::Gradient, &[(102, &[-1.0])])),
    ];
    apply(replica.machine(), log[0].clone());
    // The store gets the removal of row 100, and lacks that of row 3.
    let mut removal = Some(log[1].clone());
    let machine = replica.machine();
    flush_with(machine, true, || drop(removal.take().map(|entry| apply(machine, entry)))).expect("flushed");
    assert_eq!(size(&replica), Some(20));
    replica.crash();
    assert_eq!(size(&replica), None);
    apply(replica.machine(), log[1].clone());
    assert_eq!(size(&replica), Some(20));
    apply(replica.machine(), log[2].clone());
    flush(replica.machine());
    replica.crash();
    assert_eq!((resident(&replica), size(&replica)), (0, Some(21)));
}

/// Before, it was never tried again. Here no entry comes that would rouse the scrubber.
#[test]
fn a_warm_up_that_finds_no_place_is_tried_again() {
    let mut replica = flushed(20, 0);
    replica.crash();
    let machine = replica.machine();
    let cuts: Vec<_> = (0..4).map(|number| cut::cut_here(machine, number, None).expect("a place")).collect();
    assert_matches!(cut::cut_here(machine, 4, None), Err(SkipReason::Busy));
    let scrubber = Scrubber::start().expect("a thread");
    scrubber.add(machine);
    let no_place = Some(ScrubResult::Skipped(SkipReason::Busy));
    wait_until(|| machine.rows().scan_result(ScanId::WarmUp(0)) == no_place);
    drop(cuts);
    wait_until(|| ShardStatus::of(machine).tables[0].is_counted);
    assert_eq!(resident(&replica), 20);
}

#[test]
fn a_warm_up_that_a_snapshot_overtakes_brings_none_of_the_old_rows() {
    let (sender, mut receiver) = (flushed(20, 0), flushed(3, 0));
    apply(sender.machine(), command(22, one(1, 21, 2, Operation::Gradient, &[(1, &[-5.0])])));
    flush(sender.machine());
    let links = sender.folder("links");
    let mark = sender.machine().link_snapshot(&links).expect("linked");
    receiver.crash();
    let machine = receiver.machine();
    assert!(warm_up::warm_up(machine));
    let mut is_installed = false;
    // Whoever wants a digest may run it, while the scrubber begins the next one.
    machine.run_scan(&mut || {
        if !std::mem::replace(&mut is_installed, true) {
            machine.install_snapshot(&mark, &links).expect("installed");
            assert!(warm_up::warm_up(machine));
        }
        true
    });
    machine.run_scans();
    assert_eq!(resident(&receiver), 20);
    assert_eq!(pull(machine, 2, 1), (vec![6.0], true));
}

#[test]
fn a_mix_of_rows_in_memory_and_on_disk_keeps_its_order() {
    let replica = flushed(30, 0);
    replica.machine().rows().let_go(15);
    let ids = [30, 77, 1, 2, 2, 15, 16, 78, 29];
    let keys: Vec<u8> = ids.iter().flat_map(|id| key_of(2, *id).to_le_bytes()).collect();
    let (mut rows, mut exists) = (BytesMut::from(&b"four"[..]), BytesMut::from(&b"x"[..]));
    replica.machine().pull(2, &keys, Some(&mut exists), &mut rows).expect("a pull");
    let expected: Vec<u8> = [30.0f32, 0.0, 1.0, 2.0, 2.0, 15.0, 16.0, 0.0, 29.0]
        .iter()
        .flat_map(|row| row.to_le_bytes())
        .collect();
    assert_eq!(&rows[..], &[b"four".to_vec(), expected].concat()[..]);
    assert_eq!(&exists[..], b"x\x01\x00\x01\x01\x01\x01\x01\x00\x01");
}

#[test]
fn what_was_read_too_long_ago_is_not_brought_to_memory() {
    let replica = flushed(1, 0);
    let machine = replica.machine();
    assert_eq!(machine.rows().let_go(1), 1);
    let rows = machine.rows();
    let read = || {
        let (absent, shape) = cold::absent(rows, 2, &[key_of(2, 1)]).expect("absent");
        let mut fetched = Fetched::default();
        cold::fetch(rows, 2, shape, &absent.keys, &mut fetched).expect("read");
        (absent, fetched)
    };
    let (absent, fetched) = read();
    apply(machine, command(3, one(1, 2, 2, Operation::Gradient, &[(1, &[-5.0])])));
    cold::take_in(rows, &absent, &fetched);
    assert_eq!(pull(machine, 2, 1), (vec![6.0], true), "it is in memory, and newer");
    flush(machine);
    assert_eq!(rows.let_go(1) + rows.let_go(1) + rows.let_go(1) + rows.let_go(1), 1);
    cold::take_in(rows, &absent, &fetched);
    assert_eq!(resident(&replica), 0);
    assert_eq!(pull(machine, 2, 1), (vec![6.0], true));
    // What is still so is taken.
    rows.let_go(1);
    let (absent, fetched) = read();
    cold::take_in(rows, &absent, &fetched);
    assert_eq!(resident(&replica), 1);
}

#[test]
fn a_new_id_is_looked_up_on_disk_once_and_again_after_its_row_has_left() {
    let replica = flushed(1, 0);
    let (machine, rows) = (replica.machine(), replica.machine().rows());
    assert_eq!(rows.let_go(1), 1);
    let absent = |id| cold::absent(rows, 2, &[key_of(2, id)]).map(|(absent, _)| absent);
    assert_eq!(pull(machine, 2, 7), (vec![0.0], false));
    assert!(absent(7).is_none());
    // This read of id 8 ends only after its row was created, flushed and evicted.
    let late = absent(8).expect("never read");
    apply(machine, command(3, one(1, 2, 2, Operation::Gradient, &[(7, &[-7.0]), (8, &[-8.0])])));
    flush(machine);
    while resident(&replica) > 0 {
        rows.let_go(2);
    }
    cold::take_in(rows, &late, &Fetched::default());
    apply(machine, command(4, one(1, 3, 2, Operation::Gradient, &[(7, &[-1.0]), (8, &[-1.0])])));
    assert_eq!([7, 8].map(|id| pull(machine, 2, id).0[0]), [8.0, 9.0]);
}

#[test]
fn a_removed_row_does_not_come_back_from_disk() {
    let mut replica = flushed(3, 0);
    replica.machine().rows().let_go(3);
    apply(replica.machine(), command(5, one(1, 4, 2, Operation::Remove, &[(2, &[0.0])])));
    assert_eq!(pull(replica.machine(), 2, 2), (vec![0.0], false));
    flush(replica.machine());
    flush(replica.machine());
    replica.machine().rows().let_go(3);
    assert_eq!(pull(replica.machine(), 2, 2), (vec![0.0], false));
    replica.crash();
    assert_eq!(pull(replica.machine(), 2, 2), (vec![0.0], false));
    apply(replica.machine(), command(6, one(1, 5, 2, Operation::Gradient, &[(2, &[-1.0])])));
    assert_eq!(pull(replica.machine(), 2, 2), (vec![1.0], true));
    warm_up::warm_up(replica.machine());
    replica.machine().run_scans();
    assert_eq!(ShardStatus::of(replica.machine()).tables[0].rows, 3);
}

/// Before, they were read all at once: a message of 256 KiB may name gigabytes of wide rows.
#[test]
fn a_removal_reads_its_cold_rows_some_at_a_time() {
    const TABLE: u32 = 7;
    const DIM: usize = 4096;
    const ROWS: u64 = 100;
    let mut replica = Replica::new(1, KeyRange::ALL);
    let definition = v1::TableDefinition { name: "wide".into(), dim: DIM as u32, ..Default::default() };
    let table = v1::TableDescription { number: TABLE, definition: Some(definition), ..Default::default() };
    apply(replica.machine(), command(1, ShardCommand::Schema { table, dropped: false }.encode()));
    let (row, nothing): (Vec<f32>, &[f32]) = (vec![1.0; DIM], &[]);
    let rows: Vec<(u64, &[f32])> = (0..ROWS).map(|id| (id, row.as_slice())).collect();
    apply(replica.machine(), command(2, one(1, 1, TABLE, Operation::Set, &rows)));
    flush(replica.machine());
    replica.crash();
    let names: Vec<(u64, &[f32])> = (1..ROWS).map(|id| (id, nothing)).collect();
    // A table of this size keeps its rows outside the heap, so that only the buffers for reading are counted.
    for batch in 1..=3 {
        let rows: Vec<(u64, &[f32])> = (0..ROWS).map(|id| (batch * ROWS + id, row.as_slice())).collect();
        apply(replica.machine(), command(2 + batch, one(1, 1 + batch, TABLE, Operation::Set, &rows)));
    }
    let read_before = replica.machine().rows().cold_counts().read_by_apply();
    let removal = command(6, one(1, 5, TABLE, Operation::Remove, &names));
    // Room for a megabyte at once: all of them have more.
    frugal(2000, || apply(replica.machine(), removal));
    assert_eq!(replica.machine().rows().cold_counts().read_by_apply() - read_before, ROWS - 1);
    assert_eq!(pull(replica.machine(), TABLE, 0), (row, true));
    for id in 1..ROWS {
        assert_eq!(pull(replica.machine(), TABLE, id), (vec![0.0; DIM], false), "{id}");
    }
}

#[test]
fn memory_stays_within_the_budget_and_nothing_is_lost() {
    const BUDGET: u64 = 16 << 10;
    let replica = flushed(2_000, BUDGET);
    let table = ShardStatus::of(replica.machine()).tables[0];
    assert!(table.memory_bytes <= BUDGET + BUDGET / 4, "{table:?}");
    assert!(table.resident > 50 && table.resident < 1_000, "{table:?}");
    for id in (1..=2_000).step_by(7) {
        assert_eq!(pull(replica.machine(), 2, id), (vec![id as f32], true));
    }
    assert!(ShardStatus::of(replica.machine()).tables[0].memory_bytes <= BUDGET + BUDGET / 4);
    own_scans::digest(replica.machine()).expect("ready");
}

/// Dirty rows cannot leave: whoever let more in would have the kernel end the process.
#[test]
fn a_replica_whose_flushes_fail_has_no_room_until_one_succeeds() {
    let replica = Replica::with_budget(1, KeyRange::ALL, 16 << 10);
    let machine = replica.machine();
    apply(machine, command(1, schema(2, false)));
    for id in 1..=2_000 {
        apply(machine, command(id + 1, one(1, id, 2, Operation::Gradient, &[(id, &[-1.0])])));
    }
    assert!(machine.rows().budget().is_exhausted());
    assert!(machine.has_room(), "a flush may help");
    flush_with(machine, false, || ()).expect_err("its log is not durable");
    assert!(!machine.has_room() && machine.waits_for_flush());
    flush(machine);
    assert!(machine.has_room() && !machine.waits_for_flush());
}

/// A machine with table 2 and ids 1 to `rows` in the store only, next index `rows + 2`.
fn cold(home: &std::path::Path, prefetcher: &Prefetcher, rows: u64) -> ShardMachine {
    let shared = RocksShared::new(RocksOptions::default()).expect("an environment");
    let identity = flushed(1, 0).machine().identity().clone();
    let store = ReplicaStore::create(home, &identity, &shared).expect("made");
    let options = ShardOptions { prefetches: prefetcher.prefetches(), ..ShardOptions::new(KeyRange::ALL) };
    let machine = ShardMachine::open(options, store).expect("opened");
    apply(&machine, command(1, schema(2, false)));
    for id in 1..=rows {
        apply(&machine, command(id + 1, one(1, id, 2, Operation::Gradient, &[(id, &[-1.0])])));
    }
    flush(&machine);
    while ShardStatus::of(&machine).tables[0].resident > 0 {
        machine.rows().let_go(u32::MAX);
    }
    machine
}

/// How many rows were prefetched, and how many apply read.
fn counted(machine: &ShardMachine) -> (u64, u64) {
    let counts = machine.rows().cold_counts();
    (counts.prefetched(), counts.read_by_apply())
}

/// A push of ids 1 to 3, and of one that no store has.
fn push_of_three(seq: u64) -> bytes::Bytes {
    let row: &[f32] = &[-1.0];
    one(1, seq, 2, Operation::Gradient, &[(1, row), (2, row), (3, row), (100, row)])
}

#[test]
fn a_warm_up_waits_while_the_node_replays() {
    let (home, prefetcher) = (tempfile::tempdir().expect("a folder"), Prefetcher::start().expect("threads"));
    let machine = cold(home.path(), &prefetcher, 3);
    machine.store().shared().pause().set(true);
    assert!(!crate::warm_up::warm_up(&machine));
    machine.store().shared().pause().set(false);
    assert!(crate::warm_up::warm_up(&machine));
}

#[test]
fn hinted_rows_come_to_memory_before_they_are_applied() {
    let prefetcher = Prefetcher::start().expect("threads");
    let home = tempfile::tempdir().expect("a folder");
    let machine = cold(home.path(), &prefetcher, 5);
    machine.announced(&push_of_three(6));
    // Ends, with what was hinted done, though the machine still has its end of the queue.
    drop(prefetcher);
    assert_eq!(ShardStatus::of(&machine).tables[0].resident, 3);
    assert_eq!(counted(&machine), (3, 0));
    assert_eq!(pull(&machine, 2, 1), (vec![1.0], true), "nothing was applied");
    apply(&machine, command(7, push_of_three(6)));
    assert_eq!(pull(&machine, 2, 1), (vec![2.0], true));
    assert_eq!(counted(&machine), (3, 0), "apply found them all, and what is nowhere is not read");
}

#[test]
fn rows_that_nobody_prefetched_are_read_by_apply_and_counted() {
    let prefetcher = Prefetcher::start().expect("threads");
    let home = tempfile::tempdir().expect("a folder");
    let machine = cold(home.path(), &prefetcher, 5);
    // Too late: apply was faster.
    apply(&machine, command(7, push_of_three(6)));
    assert_eq!(counted(&machine), (0, 3));
    machine.announced(&push_of_three(6));
    drop(prefetcher);
    assert_eq!(counted(&machine), (0, 3), "what is in memory is not prefetched");
    // Nobody takes hints any more.
    let row: &[f32] = &[-1.0];
    let rest = one(1, 7, 2, Operation::Gradient, &[(3, row), (4, row), (5, row)]);
    machine.announced(&rest);
    apply(&machine, command(8, rest));
    assert_eq!(counted(&machine), (0, 5));
    for (id, sum) in [(1, 2.0), (3, 3.0), (5, 2.0), (100, 1.0)] {
        assert_eq!(pull(&machine, 2, id), (vec![sum], true), "{id}");
    }
}

#[test]
fn a_row_that_does_not_fit_its_table_is_damage() {
    let replica = flushed(1, 0);
    let home = tempfile::tempdir().expect("a folder");
    let shared = RocksShared::new(RocksOptions::default()).expect("an environment");
    let store = ReplicaStore::create(home.path(), replica.machine().identity(), &shared).expect("made");
    let state = replica.machine().store().state();
    let mut run = store.begin_run().expect("begun");
    run.put(2, key_of(2, 1), RowHeader { version: 2, steps: 1, flags: 0 }, &[1.0, 2.0]).expect("written");
    store.commit(run, 2, FlushedState { ..state }).expect("committed");
    let told = Arc::new(AtomicBool::new(false));
    let hears = Arc::clone(&told);
    let on_damage: OnDamage = Arc::new(move |reason| {
        assert!(reason.contains("table 2"), "{reason}");
        assert!(!hears.swap(true, Ordering::SeqCst), "once is enough");
    });
    let options = ShardOptions {
        on_damage: Some(on_damage),
        budget: MemoryBudget::unlimited(),
        ..ShardOptions::new(KeyRange::ALL)
    };
    let machine = ShardMachine::open(options, store).expect("opened: no row is read");
    let keys = key_of(2, 1).to_le_bytes();
    let mut rows = BytesMut::new();
    let refused = machine.pull(2, &keys, None, &mut rows);
    assert_matches!(refused, Err(ReadError::Disk { table: 2, .. }));
    assert!(rows.is_empty() && told.load(Ordering::SeqCst));
    assert!(own_scans::digest(&machine).is_none(), "a scrub finds it too");
    let index = machine.applied().expect("some").index + 1;
    let push = command(index, one(1, 2, 2, Operation::Gradient, &[(1, &[-1.0])]));
    let halt = machine.apply(&[push]).expect_err("a push to it halts");
    assert_eq!(halt.index, index);
}
