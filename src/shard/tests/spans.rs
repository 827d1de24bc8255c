//! A span's records replace rows only under their job's hold, and no other write comes in between.

use bytes::{Bytes, BytesMut};
use evershard_model::{CommandOutcome, Hold, KeyRange, PushOutcome};
use evershard_proto::key::key_of;
use evershard_proto::push_body::{Encoding, Operation, PushBody, PushBodyBuilder};
use evershard_proto::record;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::prepared_entry::Action;
use evershard_proto::v1::{EndSpan, HoldEntry, PreparedEntry, PreparedPart, Span};
use evershard_raft::state_machine::StateMachine;

use super::harness::{Replica, apply, command, fingerprint, flush, flush_with, pull};
use super::script::schema;
use crate::ShardMachine;

/// SGD, one column, zeros.
const TABLE: u32 = 2;
const JOB: u64 = 1;

fn hold(tables: &[u32]) -> Bytes {
    let hold = Hold { job: JOB, rank: 0, epoch: 1, number: 1 };
    ShardCommand::Hold(HoldEntry { hold: Some(hold.into()), tables: tables.to_vec(), ..HoldEntry::default() })
        .encode()
}

fn of_span(action: Action) -> Bytes {
    ShardCommand::Prepared(PreparedEntry { job: JOB, step: 0, ballot: 1, action: Some(action) }).encode()
}

fn records(id: u64, flags: u32, floats: &[f32]) -> Bytes {
    let words = (record::HEAD_WORDS + floats.len()) as u32;
    let mut body = PushBodyBuilder::new(0);
    let place = body.section(TABLE, Operation::Record, Encoding::F32, words, None, &[key_of(TABLE, id)]);
    record::write((9, flags), floats, place);
    body.finish(0, 1, 0)
}

/// Part `part` of two, which sets the row of that id to 5.
fn prepare(part: u32) -> Bytes {
    of_span(Action::Prepare(PreparedPart { part, of: 2, body: records(part.into(), 0, &[5.0]) }))
}

fn end() -> Bytes {
    of_span(Action::EndSpan(EndSpan { part: 1, span: Some(Span { steps: 7, tables: Vec::new() }) }))
}

/// Adds 100 to row 0.
fn gradient(session: u64) -> Bytes {
    let mut body = PushBodyBuilder::new(0);
    body.section(TABLE, Operation::Gradient, Encoding::F32, 1, None, &[key_of(TABLE, 0)])
        .copy_from_slice(&(-100f32).to_le_bytes());
    body.finish(session, 1, 0)
}

fn other_step() -> Bytes {
    ShardCommand::Step { job: JOB + 1, step: 0, part: 0, of: 1, body: gradient(0) }.encode()
}

fn rows(machine: &ShardMachine) -> [f32; 2] {
    [0, 1].map(|id| pull(machine, TABLE, id).0[0])
}

/// Each entry with its answer, and the rows after it.
fn history() -> Vec<(Bytes, Bytes, [f32; 2])> {
    let (done, later) = (CommandOutcome::Done.encode(), CommandOutcome::OutOfOrder.encode());
    let again = PushOutcome::OutOfOrder { expected: 1 }.encode();
    vec![
        (schema(TABLE, false), done.clone(), [0.0, 0.0]),
        (hold(&[TABLE]), later.clone(), [0.0, 0.0]),
        (ShardCommand::Saturating.encode(), done.clone(), [0.0, 0.0]),
        (prepare(0), later.clone(), [0.0, 0.0]),
        (hold(&[TABLE]), done.clone(), [0.0, 0.0]),
        (gradient(3), again.clone(), [0.0, 0.0]),
        (other_step(), later.clone(), [0.0, 0.0]),
        (prepare(0), done.clone(), [0.0, 0.0]),
        (prepare(1), done.clone(), [0.0, 0.0]),
        (hold(&[]), later.clone(), [0.0, 0.0]),
        (of_span(Action::Commit(0)), done.clone(), [5.0, 0.0]),
        (hold(&[]), later, [5.0, 0.0]),
        (gradient(3), again, [5.0, 0.0]),
        (end(), done.clone(), [5.0, 5.0]),
        (hold(&[]), done.clone(), [5.0, 5.0]),
        (gradient(3), PushOutcome::Applied { index: 16 }.encode(), [105.0, 5.0]),
        (other_step(), done.clone(), [205.0, 5.0]),
        (of_span(Action::Commit(0)), done.clone(), [205.0, 5.0]),
        (end(), done, [205.0, 5.0]),
    ]
}

#[test]
fn other_writes_wait_from_the_hold_until_the_span_is_applied() {
    let replica = Replica::new(1, KeyRange::ALL);
    for (index, (entry, answer, expected)) in (1..).zip(history()) {
        let found = apply(replica.machine(), command(index, entry));
        assert_eq!((found, rows(replica.machine())), (answer, expected), "entry {index}");
    }
    assert_eq!(replica.machine().step_progress(JOB).unwrap().steps, 7);
}

#[test]
fn a_span_is_applied_once_wherever_a_flush_falls() {
    let log = Vec::from_iter((1..).zip(history()).map(|(index, (entry, ..))| command(index, entry)));
    let whole = Replica::new(2, KeyRange::ALL);
    whole.machine().apply(&log).unwrap();
    for (flushed, is_fuzzy) in (1..=log.len()).flat_map(|flushed| [(flushed, false), (flushed, true)]) {
        let mut replica = Replica::new(1, KeyRange::ALL);
        let (machine, mut rest) = (replica.machine(), log[flushed..].iter());
        machine.apply(&log[..flushed]).unwrap();
        if is_fuzzy {
            flush_with(machine, true, || rest.by_ref().for_each(|entry| drop(apply(machine, entry.clone()))))
                .unwrap();
        } else {
            flush(machine);
        }
        replica.crash();
        replica.machine().apply(&log[flushed..]).unwrap();
        assert_eq!(fingerprint(replica.machine()), fingerprint(whole.machine()), "flushed after {flushed}");
    }
}

#[test]
fn records_are_pulled_in_the_order_of_their_keys_from_memory_and_disk() {
    let mut replica = Replica::new(1, KeyRange::ALL);
    let log = Vec::from_iter((1..).zip(history()).map(|(index, (entry, ..))| command(index, entry)));
    replica.machine().apply(&log).unwrap();
    flush(replica.machine());
    replica.crash();
    // Only row 0 returns to memory.
    pull(replica.machine(), TABLE, 0);
    let keys = [1, 7, 0].map(|id| key_of(TABLE, id).to_le_bytes()).concat();
    let pulled = |may_read_disk| {
        let (mut records, mut marks) = (BytesMut::new(), BytesMut::new());
        let reader = replica.machine().reader();
        reader
            .pull_records(TABLE, &keys, may_read_disk, (&mut records, &mut marks))
            .unwrap()
            .then_some((records, marks))
    };
    assert_eq!(pulled(false), None);
    let (records, marks) = pulled(true).unwrap();
    let expected = [9, 0, 5f32.to_bits(), 11, 0, 205f32.to_bits()].map(u32::to_le_bytes).concat();
    assert_eq!((&records[..], &marks[..]), (&expected[..], &[1, 0, 1][..]));
}

#[test]
fn records_that_do_not_fit_their_table_are_refused() {
    let replica = Replica::new(1, KeyRange::ALL);
    apply(replica.machine(), command(1, schema(TABLE, false)));
    let fits = |flags, floats: &[f32]| {
        replica.machine().check_push(&PushBody::parse(&records(0, flags, floats)).unwrap()).is_ok()
    };
    assert!(fits(0, &[f32::NAN]) && fits(2, &[]));
    assert!(
        !fits(0, &[]) && !fits(0, &[1.0, 1.0]) && !fits(2, &[1.0]) && !fits(1, &[]) && !fits(0x80, &[1.0])
    );
}
