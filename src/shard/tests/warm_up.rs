//! What a snapshot is about to replace, or has replaced, is not warmed up, nor is a replica that was closed.

use std::sync::Arc;
use std::time::Instant;

use evershard_model::KeyRange;
use evershard_proto::push_body::Operation;
use evershard_raft::state_machine::StateMachine;

use super::harness::{Replica, apply, command, fingerprint, flush, flush_with, pull, wait_until};
use super::script::{one, schema};
use crate::memory::MemoryBudget;
use crate::scrubber::tend;
use crate::state::{ROWS_MAX, hot_rows};
use crate::warm_up::{self, SILENCE_MAX, WarmUp};
use crate::{Scrubber, ShardStatus};

/// Table 2 (SGD, one column) with ids 1 to `rows`, each its number, on disk only; some are remembered as hot.
fn cold(number: u64, rows: u64) -> Replica {
    let mut replica = Replica::new(number, KeyRange::ALL);
    apply(replica.machine(), command(1, schema(2, false)));
    for id in 1..=rows {
        let push = one(1, id, 2, Operation::Gradient, &[(id, &[-(id as f32)])]);
        apply(replica.machine(), command(id + 1, push));
    }
    flush(replica.machine());
    (1..=rows).for_each(|id| drop(pull(replica.machine(), 2, id)));
    hot_rows::remember_hottest(replica.machine().rows()).expect("written");
    replica.crash();
    replica
}

fn resident(replica: &Replica) -> u64 {
    ShardStatus::of(replica.machine()).tables[0].resident
}

#[test]
fn nothing_is_warmed_up_while_a_snapshot_arrives_and_everything_after_its_install() {
    let (sender, receiver) = (cold(1, 40), cold(2, 20));
    let machine = receiver.machine();
    machine.snapshot_arrives();
    warm_up::warm_hottest(machine, &mut || true);
    assert!(!warm_up::warm_up(machine));
    assert_eq!(resident(&receiver), 0);
    let links = sender.folder("links");
    let mark = sender.machine().link_snapshot(&links).expect("linked");
    machine.install_snapshot(&mark, &links).expect("installed");
    assert!(warm_up::warm_up(machine), "it begins anew");
    machine.run_scans();
    assert_eq!(resident(&receiver), 40);
}

#[test]
fn a_snapshot_taken_under_load_is_loaded_before_its_replay() {
    let (sender, receiver) = (cold(1, 40), cold(2, 20));
    let push = |seq: u64| command(seq + 1, one(1, seq, 2, Operation::Gradient, &[(7, &[-1.0])]));
    apply(sender.machine(), push(41));
    let mut during = Some(push(42));
    let between = || drop(during.take().map(|entry| apply(sender.machine(), entry)));
    flush_with(sender.machine(), true, between).expect("flushed");
    let (links, machine) = (sender.folder("links"), receiver.machine());
    let mark = sender.machine().link_snapshot(&links).expect("linked");
    machine.install_snapshot(&mark, &links).expect("installed");
    assert!(!machine.ready());
    assert_eq!(resident(&receiver), 40);
    apply(machine, push(42));
    assert_eq!(machine.rows().cold_counts().read_by_apply(), 0);
    assert_eq!(fingerprint(machine), fingerprint(sender.machine()));
}

#[test]
fn a_warm_up_under_way_ends_when_a_snapshot_arrives() {
    let replica = cold(1, 40);
    let machine = replica.machine();
    assert!(warm_up::warm_up(machine));
    let mut looks = 0;
    assert!(machine.run_scan(&mut || {
        looks += 1;
        if looks == 4 {
            machine.snapshot_arrives();
        }
        true
    }));
    assert_eq!(looks, 4, "it is not asked again");
    assert!(resident(&replica) < 40);
    // So do the hottest: one batch was under way.
    let replica = cold(1, 40);
    let machine = replica.machine();
    warm_up::warm_hottest(machine, &mut || {
        machine.snapshot_arrives();
        true
    });
    assert!((1..=4).contains(&resident(&replica)));
}

/// Else the old files stay on the disk beside the new ones until all of them are read.
#[test]
fn a_warm_up_that_an_install_overtakes_lets_the_old_files_go() {
    let (sender, receiver) = (cold(1, 60), cold(2, 40));
    let links = sender.folder("links");
    let mark = sender.machine().link_snapshot(&links).expect("linked");
    let machine = receiver.machine();
    assert!(warm_up::warm_up(machine));
    let mut looks = 0;
    machine.run_scan(&mut || {
        looks += 1;
        if looks == 4 {
            machine.install_snapshot(&mark, &links).expect("installed");
        }
        true
    });
    assert_eq!(looks, 4, "it is not asked again");
    let entries = std::fs::read_dir(receiver.folder("store")).expect("a folder");
    let stores = entries.filter(|entry| {
        let entry = entry.as_ref().expect("an entry");
        entry.file_name().to_string_lossy().starts_with("rocks-")
    });
    assert_eq!(stores.count(), 1);
    assert!(warm_up::warm_up(machine));
    machine.run_scans();
    assert_eq!(resident(&receiver), 60);
}

/// Its folder is to be opened again, or removed: nobody can while the scrubber has it open.
#[test]
fn a_replica_that_is_closed_is_not_read_to_its_end() {
    let mut replica = Some(cold(1, 40));
    let machine = replica.as_ref().map(|replica| Arc::downgrade(replica.machine())).expect("one");
    let mut looks = 0;
    tend(&machine, &mut || {
        looks += 1;
        if looks == 5 {
            drop(replica.take());
        }
        true
    });
    assert_eq!((looks, machine.strong_count()), (5, 0));
}

#[test]
fn a_snapshot_that_stays_away_does_not_keep_a_replica_cold() {
    let (warm_up, now) = (WarmUp::default(), Instant::now());
    assert!(warm_up.begin(now) && !warm_up.begin(now));
    warm_up.snapshot_arrives(now);
    assert!(!warm_up.begin(now + SILENCE_MAX / 2) && !warm_up.begin_hottest(now + SILENCE_MAX / 2));
    assert!(warm_up.begin(now + SILENCE_MAX) && warm_up.begin_hottest(now + SILENCE_MAX));
}

/// Before, those that a node opened later found no room: the store of the first was read to its end, and had filled the budget.
#[test]
fn the_hottest_rows_of_a_replica_opened_later_come_before_the_whole_store_of_another() {
    let budget = MemoryBudget::new(16 << 10);
    let (mut first, mut second) = (cold(1, 600), cold(2, 20));
    first.crash_within(&budget);
    second.crash_within(&budget);
    assert!(first.machine().warming.begin_hottest(Instant::now()), "it has none to come first");
    let scrubber = Scrubber::start().expect("a thread");
    let held = first.machine().rows().write();
    scrubber.add(first.machine());
    wait_until(|| !warm_up::is_cold(first.machine()));
    // Its warm-up has begun, and waits for the lock.
    scrubber.add(second.machine());
    drop(held);
    wait_until(|| ShardStatus::of(second.machine()).tables[0].is_counted);
    assert!(resident(&first) > 50 && resident(&first) < 600, "there is no room for all");
    assert!(resident(&second) >= ROWS_MAX as u64);
}

/// Before, the first had all of its rows, the next what was left, and the last next to nothing.
#[test]
fn replicas_of_one_budget_warm_up_to_about_the_same_size() {
    let budget = MemoryBudget::new(40 << 10);
    let mut replicas = [1, 2, 3].map(|number| cold(number, 600));
    replicas.iter_mut().for_each(|replica| replica.crash_within(&budget));
    let scrubber = Scrubber::start().expect("a thread");
    // The first one's turn begins when all are known.
    let held = replicas[0].machine().rows().write();
    replicas.iter().for_each(|replica| scrubber.add(replica.machine()));
    drop(held);
    for replica in &replicas {
        wait_until(|| ShardStatus::of(replica.machine()).tables[0].is_counted);
    }
    let sizes = replicas.each_ref().map(resident);
    assert!(sizes.iter().all(|rows| (200..600).contains(rows)), "{sizes:?}");
}

/// Before, a node that was stopped while it replayed its log remembered the few rows that the replay had used.
#[test]
fn hot_rows_stay_remembered_until_they_come_to_memory() {
    let mut replica = cold(1, 40);
    pull(replica.machine(), 2, 1);
    warm_up::remember_hottest(replica.machine()).expect("nothing to write");
    replica.crash();
    warm_up::warm_hottest(replica.machine(), &mut || true);
    assert_eq!(resident(&replica), ROWS_MAX as u64);
    warm_up::remember_hottest(replica.machine()).expect("written");
}

#[test]
fn a_warm_up_ends_when_memory_is_full_unless_it_must_count() {
    for has_counts in [false, true] {
        let mut replica = cold(1, 300);
        if has_counts {
            assert!(crate::own_scans::digest(replica.machine()).is_some());
            apply(replica.machine(), command(302, one(1, 301, 2, Operation::Gradient, &[(1, &[1.0])])));
            flush(replica.machine());
        }
        replica.crash_within(&MemoryBudget::new(1));
        assert!(warm_up::warm_up(replica.machine()));
        let mut slices = 0;
        replica.machine().run_scan(&mut || {
            slices += 1;
            true
        });
        assert_eq!(slices < 10, has_counts, "{slices}");
        assert_eq!(ShardStatus::of(replica.machine()).tables[0].rows, 300);
    }
}
