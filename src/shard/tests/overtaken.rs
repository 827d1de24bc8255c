//! Reads and scans that an install, or a dropped table, overtakes between two of their steps: what they answer was true at some moment,
//! or they say that they cannot tell.

use std::assert_matches;
use std::cell::RefCell;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::BytesMut;
use evershard_model::KeyRange;
use evershard_proto::key::key_of;
use evershard_proto::push_body::Operation;
use evershard_proto::shard_command::ShardCommand;
use evershard_raft::state_machine::{SnapshotMark, StateMachine};
use evershard_storage::rocks::{ReplicaStore, RocksOptions, RocksShared};

use super::harness::{Replica, apply, command, flush, flush_with, pull, wait_until};
use super::script::{clear, one, schema};
use crate::read::ReadError;
use crate::{ScrubResult, Scrubber, ShardMachine, ShardOptions, ShardStatus, own_scans};

/// SGD, one column, zeros.
const TABLE: u32 = 2;
const ID: u64 = 5;
const SCRUB: u64 = 7;

/// Entries 1 to 4: a table, a row that is 1 and then 2, a scrub. Flushed once, after the entry at `flushed`.
fn filled(flushed: u64) -> Replica {
    let replica = Replica::new(1, KeyRange::ALL);
    let push = |seq| one(1, seq, TABLE, Operation::Gradient, &[(ID, &[-1.0])]);
    let scrub = ShardCommand::Scrub { scrub_id: SCRUB }.encode();
    for (index, body) in (1..).zip([schema(TABLE, false), push(1), push(2), scrub]) {
        apply(replica.machine(), command(index, body));
        if index == flushed {
            flush(replica.machine());
        }
    }
    replica
}

/// One whose row is on disk only, as it is.
fn cold() -> Replica {
    let replica = filled(3);
    assert_eq!(replica.machine().rows().let_go(1), 1);
    replica
}

/// A snapshot as of entry 4, of a sender that was filled and flushed after entry 2. Its table is cleared while it is flushed again: the
/// store has no row as of entry 4, and nothing of it may be seen before entry 5 is applied.
fn snapshot(sender: &Replica) -> (SnapshotMark, PathBuf) {
    let machine = sender.machine();
    let mut clears = Some(command(5, clear(1, 3, TABLE)));
    let between = || {
        if let Some(entry) = clears.take() {
            apply(machine, entry);
        }
    };
    flush_with(machine, true, between).expect("flushed");
    let links = sender.folder("links");
    (machine.link_snapshot(&links).expect("linked"), links)
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn what_reads_while_a_snapshot_is_installed_finds_rows_of_one_state() {
    thread_local! {
        static INSTALLING: RefCell<Option<Arc<ShardMachine>>> = const { RefCell::new(None) };
        static PULLED: RefCell<Option<(Vec<f32>, bool)>> = const { RefCell::new(None) };
    }
    let read = || {
        if let Some(machine) = INSTALLING.take() {
            machine.run_scans();
            PULLED.set(Some(pull(&machine, TABLE, ID)));
        }
    };
    fail::cfg_callback("install::before_rows", read).expect("a crash point");
    let (sender, receiver) = (filled(2), cold());
    sender.machine().run_scans();
    let expected = sender.machine().scrub_result(SCRUB);
    assert_matches!(expected, Some(ScrubResult::Done { index: 4, .. }));
    let (mark, links) = snapshot(&sender);
    INSTALLING.set(Some(Arc::clone(receiver.machine())));
    receiver.machine().install_snapshot(&mark, &links).expect("installed");
    assert_eq!(PULLED.take(), Some((vec![2.0], true)));
    assert_eq!(receiver.machine().scrub_result(SCRUB), expected);
    assert!(!receiver.machine().ready(), "the clear is to be replayed");
}

#[test]
fn a_pull_that_looks_at_the_disk_after_an_install_does_not_go_back() {
    let (sender, receiver) = (filled(2), cold());
    let (mark, links) = snapshot(&sender);
    let (keys, mut rows) = (key_of(TABLE, ID).to_le_bytes(), BytesMut::new());
    let reader = receiver.machine().reader();
    let (info, cold) = reader.pull_resident(TABLE, &keys, None, &mut rows).expect("a pull");
    assert_eq!(info.index, 4);
    receiver.machine().install_snapshot(&mark, &links).expect("installed");
    // There is no row now, and there was one at entry 4.
    let read = cold.expect("a row on disk").read(None, &mut rows);
    assert_matches!(read, Err(ReadError::Disk { table: TABLE, .. }));
}

/// Its disk holds the new state, its memory the old one: a mix of both would be neither.
#[test]
fn a_replica_whose_install_failed_half_way_answers_nothing() {
    let (sender, receiver) = (filled(2), cold());
    let (mark, links) = snapshot(&sender);
    let machine = receiver.machine();
    let (keys, mut rows) = (key_of(TABLE, ID).to_le_bytes(), BytesMut::new());
    let (_, cold) = machine.reader().pull_resident(TABLE, &keys, None, &mut rows).expect("a pull");
    // Found out when the snapshot is durable.
    let other = SnapshotMark { position: None, ..mark };
    machine.install_snapshot(&other, &links).expect_err("it ends elsewhere");
    let read = cold.expect("a row on disk").read(None, &mut rows);
    assert_matches!(read, Err(ReadError::Disk { table: TABLE, .. }));
    let refused = machine.reader().pull(TABLE, &keys, None, &mut rows);
    assert_matches!(refused, Err(ReadError::GivenUp { .. }));
    assert!(!machine.ready() && own_scans::digest(machine).is_none());
    assert_eq!(flush(machine), None, "the old shard metadata would become that of the new rows");
    machine.apply(&[command(5, clear(1, 3, TABLE))]).expect_err("it must be rebuilt");
}

#[test]
fn a_pull_that_looks_at_the_disk_after_its_table_is_dropped_makes_up_no_rows() {
    let replica = cold();
    let machine = replica.machine();
    // The scrub would keep the rows on disk.
    machine.run_scans();
    let (keys, mut rows) = (key_of(TABLE, ID).to_le_bytes(), BytesMut::new());
    let (_, cold) = machine.reader().pull_resident(TABLE, &keys, None, &mut rows).expect("a pull");
    apply(machine, command(5, schema(TABLE, true)));
    flush(machine);
    assert!(!machine.store().has_rows(TABLE).expect("read"));
    let read = cold.expect("a row on disk").read(None, &mut rows);
    assert_matches!(read, Err(ReadError::UnknownTable { table: TABLE, .. }));
}

/// Before, only the next entry roused the scrubber. On an idle cluster there is none, and sizes were not known.
#[test]
fn rows_are_counted_after_an_install_though_no_entry_follows() {
    let sender = filled(4);
    let links = sender.folder("links");
    let mark = sender.machine().link_snapshot(&links).expect("linked");
    let scrubber = Scrubber::start().expect("a thread");
    let shared = RocksShared::new(RocksOptions::default()).expect("an environment");
    let store = ReplicaStore::create(&sender.folder("other"), sender.machine().identity(), &shared);
    let options = ShardOptions { scrub_waker: Some(scrubber.waker()), ..ShardOptions::new(KeyRange::ALL) };
    let machine = Arc::new(ShardMachine::open(options, store.expect("made")).expect("opened"));
    scrubber.add(&machine);
    // From here on the scrubber has done what there was to do for an empty replica, and sleeps.
    apply(&machine, command(1, ShardCommand::Scrub { scrub_id: SCRUB }.encode()));
    wait_until(|| machine.scrub_result(SCRUB) != Some(ScrubResult::Pending));
    machine.install_snapshot(&mark, &links).expect("installed");
    wait_until(|| ShardStatus::of(&machine).tables[0].is_counted);
    assert_eq!(ShardStatus::of(&machine).tables[0].rows, 1);
}
