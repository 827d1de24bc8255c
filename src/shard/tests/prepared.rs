//! A prepared sum changes no row until it is committed, and survives flushes, crashes and snapshots.

use std::cell::Cell;
use std::time::Duration;

use evershard_model::{CommandOutcome, KeyRange};
use evershard_proto::key::key_of;
use evershard_proto::push_body::{Encoding, Operation, PushBodyBuilder};
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::prepared_entry::Action;
use evershard_proto::v1::{PreparedEntry, PreparedPart};
use evershard_raft::state_machine::{CommittedEntry, StateMachine};

use super::harness::{Replica, apply, command, flush, flush_with, pull};
use super::script::schema;
use crate::ShardMachine;
use crate::flush::commit_wait::CommitWait;

/// SGD, one column, zeros.
const TABLE: u32 = 2;

fn entry(index: u64, ballot: u64, action: Action) -> CommittedEntry {
    let entry = PreparedEntry { job: 1, step: 0, ballot, action: Some(action) };
    command(index, ShardCommand::Prepared(entry).encode())
}

/// Part `part` of two, which adds the ballot to the row of that id.
fn prepare(index: u64, ballot: u8, part: u32) -> CommittedEntry {
    let mut body = PushBodyBuilder::new(0);
    body.section(TABLE, Operation::Gradient, Encoding::F32, 1, None, &[key_of(TABLE, part.into())])
        .copy_from_slice(&(-f32::from(ballot)).to_le_bytes());
    entry(index, ballot.into(), Action::Prepare(PreparedPart { part, of: 2, body: body.finish(0, 1, 0) }))
}

fn rows(machine: &ShardMachine) -> [f32; 2] {
    [0, 1].map(|id| pull(machine, TABLE, id).0[0])
}

#[test]
fn only_the_complete_sum_of_the_latest_attempt_is_committed() {
    use CommandOutcome::{Done, OutOfOrder};
    let replica = Replica::new(1, KeyRange::ALL);
    apply(replica.machine(), command(1, schema(TABLE, false)));
    for (entry, outcome, expected) in [
        (prepare(2, 4, 0), Done, [0.0, 0.0]),
        (prepare(3, 4, 1), Done, [0.0, 0.0]),
        (entry(4, 4, Action::Discard(true)), Done, [0.0, 0.0]),
        (entry(5, 4, Action::Commit(0)), OutOfOrder, [0.0, 0.0]),
        (prepare(6, 5, 0), Done, [0.0, 0.0]),
        (prepare(7, 6, 1), OutOfOrder, [0.0, 0.0]),
        (prepare(8, 6, 0), Done, [0.0, 0.0]),
        (entry(9, 6, Action::Commit(0)), OutOfOrder, [0.0, 0.0]),
        (prepare(10, 6, 1), Done, [0.0, 0.0]),
        (prepare(11, 5, 0), OutOfOrder, [0.0, 0.0]),
        (entry(12, 5, Action::Discard(true)), Done, [0.0, 0.0]),
        (entry(13, 6, Action::Commit(1)), OutOfOrder, [0.0, 0.0]),
        (entry(14, 6, Action::Commit(0)), Done, [6.0, 0.0]),
        (entry(15, 6, Action::Commit(0)), Done, [6.0, 0.0]),
        (entry(16, 6, Action::Commit(1)), Done, [6.0, 6.0]),
        (entry(17, 6, Action::Commit(1)), Done, [6.0, 6.0]),
        (prepare(18, 7, 0), Done, [6.0, 6.0]),
    ] {
        let index = entry.position.index;
        let answer = CommandOutcome::decode(&apply(replica.machine(), entry));
        assert_eq!((answer, rows(replica.machine())), (Ok(outcome), expected), "entry {index}");
    }
    assert!(replica.machine().lock_state().metadata.steps.prepared().is_empty());
}

#[test]
fn a_step_is_applied_once_wherever_a_flush_or_snapshot_falls() {
    let log = [
        command(1, schema(TABLE, false)),
        prepare(2, 3, 0),
        prepare(3, 3, 1),
        entry(4, 3, Action::Commit(0)),
        entry(5, 3, Action::Commit(1)),
    ];
    for (flushed, is_fuzzy) in (1..=log.len()).flat_map(|flushed| [(flushed, false), (flushed, true)]) {
        let mut replica = Replica::new(1, KeyRange::ALL);
        replica.machine().apply(&log[..flushed]).unwrap();
        if is_fuzzy {
            let (machine, mut rest) = (replica.machine(), log[flushed..].iter());
            flush_with(machine, true, || rest.by_ref().for_each(|entry| drop(apply(machine, entry.clone()))))
                .unwrap();
        } else {
            flush(replica.machine());
        }
        let (links, other) = (replica.folder("links"), Replica::new(2, KeyRange::ALL));
        let mark = replica.machine().link_snapshot(&links).unwrap();
        other.machine().install_snapshot(&mark, &links).unwrap();
        replica.crash();
        for machine in [replica.machine(), other.machine()] {
            assert_eq!(machine.applied().unwrap().index, flushed as u64);
            machine.apply(&log[flushed..]).unwrap();
            assert_eq!(rows(machine), [3.0, 3.0], "flushed after {flushed} entries");
        }
    }
}

#[test]
fn a_bit_that_flips_between_prepare_and_commit_halts_the_replica_and_changes_no_row() {
    let replica = Replica::new(1, KeyRange::ALL);
    let machine = replica.machine();
    machine.apply(&[command(1, schema(TABLE, false)), prepare(2, 3, 0), prepare(3, 3, 1)]).unwrap();
    {
        let steps = &mut machine.lock_state().metadata.steps;
        let mut prepared = steps.prepared().clone();
        let part = &mut prepared.get_mut(&1).unwrap().parts[0];
        let mut flipped = part.to_vec();
        *flipped.last_mut().unwrap() ^= 1;
        *part = flipped.into();
        *steps = steps.clone().with_prepared(prepared);
    }
    let halt = machine.apply(&[entry(4, 3, Action::Commit(0))]).unwrap_err();
    assert!(halt.reason.contains("corrupted in memory"), "{halt}");
    assert_eq!(rows(machine), [0.0, 0.0]);
}

#[test]
fn a_flush_waits_for_a_commit_but_not_when_it_must_begin_nor_twice_for_a_stalled_step() {
    const LONG: Duration = Duration::from_mins(1);
    let replica = Replica::new(1, KeyRange::ALL);
    let machine = replica.machine();
    machine.apply(&[command(1, schema(TABLE, false)), prepare(2, 3, 0), prepare(3, 3, 1)]).unwrap();
    let mut wait = CommitWait::default();
    let polls = Cell::new(0);
    let poll = || {
        polls.set(polls.get() + 1);
        polls.get()
    };

    wait.wait(machine, LONG, || poll() == 3);
    assert_eq!(polls.take(), 3, "it waits until the flush must begin");

    wait.wait(machine, Duration::from_millis(20), || false);
    wait.wait(machine, LONG, || poll() == 3);
    assert_eq!(polls.take(), 0, "the step has outlasted a wait");

    machine.apply(&[prepare(4, 4, 0), prepare(5, 4, 1)]).unwrap();
    wait.wait(machine, LONG, || {
        if poll() == 2 {
            machine.apply(&[entry(6, 4, Action::Commit(0)), entry(7, 4, Action::Commit(1))]).unwrap();
        }
        polls.get() == 5
    });
    assert_eq!(polls.take(), 2, "it waits for a new attempt, and ends with its commit");
}
