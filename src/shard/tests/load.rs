//! What a restore puts into a shard is what was cut, through flushes and crashes; and nothing of it comes late.

use std::ops::ControlFlow;

use bytes::Bytes;
use evershard_model::{CommandOutcome, KeyRange, PushOutcome};
use evershard_proto::load_body::{LoadBodyBuilder, LoadShape};
use evershard_proto::push_body::Operation;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::{JobSteps, LoadedState, TableClock};
use evershard_raft::state_machine::CommittedEntry;
use evershard_storage::table::RowHeader;
use futures_util::FutureExt;
use proptest::prelude::*;

use super::crash::{events, live_through, next};
use super::harness::{Replica, apply, cases, command, fingerprint, flush, pull};
use super::script::{log, one, schema};
use crate::{CutSink, CutTable, ShardMachine, SkipReason, cut, own_scans};

#[derive(Default)]
struct CutOut(Vec<(u32, u64, RowHeader, Vec<f32>)>);

impl CutSink for CutOut {
    fn row(&mut self, table: u32, key: u64, header: RowHeader, floats: &[f32]) -> ControlFlow<()> {
        self.0.push((table, key, header, floats.to_vec()));
        ControlFlow::Continue(())
    }
}

/// All rows, in order, and the tables' digests.
fn cut_out(machine: &ShardMachine) -> (CutOut, Vec<CutTable>) {
    let index = machine.applied().map_or(1, |position| position.index + 1);
    let mut ticket = cut::await_cut(machine, 9);
    apply(
        machine,
        command(index, ShardCommand::Cut { checkpoint: 9, above: 0, is_recorded: false }.encode()),
    );
    ticket.begun().now_or_never().expect("told by the entry").expect("begun");
    let mut rows = CutOut::default();
    let tables = ticket.rows(&mut rows, &mut || true).expect("all rows").tables;
    rows.0.sort_unstable_by_key(|(table, key, ..)| (*table, *key));
    (rows, tables)
}

/// Loads of so many rows at the most, of one table each.
fn loads(machine: &ShardMachine, rows: &CutOut, at_once: usize) -> Vec<Bytes> {
    let schemas = machine.rows().schemas();
    let mut commands = Vec::new();
    for same in rows.0.chunk_by(|a, b| a.0 == b.0) {
        let shape = schemas[&same[0].0].shape();
        let shape = LoadShape { dim: shape.dim, state: shape.state, notes: shape.notes };
        for some in same.chunks(at_once) {
            let mut body = LoadBodyBuilder::new(some[0].0, shape);
            for (_, key, header, floats) in some {
                body.push((*key, header.steps, header.flags), &[floats]);
            }
            commands.push(ShardCommand::Load(body.finish()).encode());
        }
    }
    commands
}

fn in_a_row(from: u64, commands: impl IntoIterator<Item = Bytes>) -> Vec<CommittedEntry> {
    (from..).zip(commands).map(|(index, bytes)| command(index, bytes)).collect()
}

fn outcome(machine: &ShardMachine, bytes: Bytes) -> CommandOutcome {
    let index = machine.applied().map_or(1, |position| position.index + 1);
    CommandOutcome::decode(&apply(machine, command(index, bytes))).expect("an outcome")
}

const SESSIONS: ShardCommand = ShardCommand::Sessions { floor: 1, live: Vec::new() };

proptest! {
    #![proptest_config(cases())]

    #[test]
    fn what_is_loaded_is_what_was_cut(
        before in log(80),
        behind in log(60),
        events in events(),
        at_once in 1usize..5,
        again in any::<prop::sample::Index>(),
        budget in prop::sample::select(&[0u64, 400, 1500][..]),
    ) {
        let source = Replica::new(1, KeyRange::ALL);
        for entry in &before {
            apply(source.machine(), entry.clone());
        }
        let (rows, tables) = cut_out(source.machine());
        let loads = loads(source.machine(), &rows, at_once);
        // A leader was lost on its way, and the next one began anew.
        let begun = loads[..loads.len().min(again.index(loads.len() + 1))].to_vec();
        let made = tables.iter().map(|table| schema(table.table, false));
        let mut entries = in_a_row(1, made.chain(begun).chain(loads.clone()));

        let undisturbed = Replica::new(2, KeyRange::ALL);
        for entry in &entries {
            let outcome = CommandOutcome::decode(&apply(undisturbed.machine(), entry.clone()));
            prop_assert_eq!(outcome, Ok(CommandOutcome::Done));
        }
        let found = own_scans::table_digests(undisturbed.machine(), 0, &mut || true).expect("counted");
        prop_assert_eq!(&found, &tables);

        let first = entries.len() as u64 + 1;
        // The shard serves; a leader that was cut off still loads.
        entries.extend(in_a_row(first, std::iter::once(SESSIONS.encode()).chain(loads.iter().take(2).cloned())));
        let shift = entries.len() as u64;
        entries.extend(behind.into_iter().map(|mut entry| {
            entry.position.index += shift;
            entry
        }));
        entries.extend(in_a_row(entries.len() as u64 + 1, loads));
        for entry in &entries[first as usize - 1..] {
            apply(undisturbed.machine(), entry.clone());
        }
        let mut replica = Replica::with_budget(3, KeyRange::ALL, budget);
        live_through(&mut replica, &entries, events);
        replica.crash();
        while next(replica.machine(), &entries) {}
        prop_assert_eq!(fingerprint(replica.machine()), fingerprint(undisturbed.machine()));
        flush(replica.machine());
        replica.crash();
        prop_assert_eq!(fingerprint(replica.machine()), fingerprint(undisturbed.machine()));
    }
}

fn load(table: u32, shape: LoadShape, key: u64, values: &[f32]) -> Bytes {
    let mut body = LoadBodyBuilder::new(table, shape);
    body.push((key, 0, 0), &[values]);
    ShardCommand::Load(body.finish()).encode()
}

const PLAIN: LoadShape = LoadShape { dim: 1, state: 0, notes: 0 };

#[test]
fn nothing_comes_late_and_nothing_that_does_not_fit() {
    let range = KeyRange { start: 0, end: u64::MAX / 2 };
    let replica = Replica::new(1, range);
    let machine = replica.machine();
    assert_eq!(outcome(machine, schema(2, false)), CommandOutcome::Done);
    let invalid = CommandOutcome::Invalid { table: 2 };
    assert_eq!(outcome(machine, load(2, LoadShape { dim: 2, ..PLAIN }, 5, &[1.0, 2.0])), invalid);
    assert_eq!(outcome(machine, load(2, PLAIN, u64::MAX, &[1.0])), invalid, "another shard's");
    assert_eq!(outcome(machine, load(3, PLAIN, 5, &[1.0])), CommandOutcome::Invalid { table: 3 });
    let state = LoadedState {
        clock_ms: 1_000_000_000,
        clocks: vec![TableClock { table: 2, clock: 5 }, TableClock { table: 6, clock: 7 }],
        steps: vec![JobSteps { job: 3, steps: 9 }, JobSteps { job: 4, steps: 0 }],
    };
    assert_eq!(outcome(machine, schema(6, false)), CommandOutcome::Done);
    assert_eq!(outcome(machine, ShardCommand::LoadState(state.clone()).encode()), CommandOutcome::Done);
    assert_eq!(machine.clock_ms(), 1_000_000_000);
    assert_eq!((machine.table_step(2), machine.table_step(6)), (0, 7), "of tables that ask for it");
    assert!(machine.step_progress(3).is_some_and(|known| known.has(8) && !known.has(9)));
    assert_eq!(machine.step_progress(4), None);
    assert_eq!(outcome(machine, load(2, PLAIN, 5, &[1.0])), CommandOutcome::Done);
    assert_eq!(outcome(machine, SESSIONS.encode()), CommandOutcome::Done);
    assert_eq!(outcome(machine, load(2, PLAIN, 6, &[1.0])), CommandOutcome::Closed);
    assert_eq!(outcome(machine, ShardCommand::LoadState(state).encode()), CommandOutcome::Closed);
    let found = own_scans::table_digests(machine, 0, &mut || true).expect("counted");
    assert_eq!(found.iter().map(|table| (table.table, table.rows)).collect::<Vec<_>>(), [(2, 1), (6, 0)]);
    assert_eq!(own_scans::table_digests(machine, 0, &mut || false), Err(SkipReason::Stopped));
}

#[test]
fn a_count_does_not_read_the_tables_before_its_first() {
    let replica = Replica::new(1, KeyRange::ALL);
    let machine = replica.machine();
    let fill = |table: u32, keys: std::ops::Range<u64>| {
        let shape = machine.rows().schemas()[&table].shape();
        let values = vec![1.0; shape.floats()];
        let shape = LoadShape { dim: shape.dim, state: shape.state, notes: shape.notes };
        for key in keys {
            assert_eq!(outcome(machine, load(table, shape, key, &values)), CommandOutcome::Done);
        }
    };
    for (table, rows) in [(2, 100), (3, 2), (6, 1)] {
        outcome(machine, schema(table, false));
        fill(table, 0..rows);
    }
    flush(machine);
    fill(2, 100..200);
    fill(3, 2..3);
    let all = own_scans::table_digests(machine, 0, &mut || true).expect("counted");
    assert_eq!(Vec::from_iter(all.iter().map(|table| table.rows)), [200, 3, 1]);
    // A slice has three rows in tests.
    let mut slices = 0..5;
    assert_eq!(
        own_scans::table_digests(machine, 3, &mut || slices.next().is_some()).as_deref(),
        Ok(&all[1..])
    );
}

#[test]
fn a_sealed_shard_takes_nothing_for_ever() {
    let mut replica = Replica::new(1, KeyRange::ALL);
    let machine = replica.machine();
    outcome(machine, schema(2, false));
    let push =
        |index: u64, session, seq| command(index, one(session, seq, 2, Operation::Add, &[(7, &[1.0])]));
    let applied = PushOutcome::decode(&apply(machine, push(2, 5, 1)));
    assert_eq!(applied, Ok(PushOutcome::Applied { index: 2 }));
    assert!(!machine.is_sealed());
    assert_eq!(outcome(machine, ShardCommand::Seal.encode()), CommandOutcome::Done);
    flush(machine);
    replica.crash();
    let machine = replica.machine();
    assert!(machine.is_sealed(), "it is in the record");
    assert_eq!(outcome(machine, ShardCommand::Seal.encode()), CommandOutcome::Done);
    for (index, session) in [(5, 5), (6, 6), (7, u64::MAX - 1)] {
        let refused = PushOutcome::decode(&apply(machine, push(index, session, 1)));
        assert_eq!(refused, Ok(PushOutcome::SessionExpired), "session {session}");
    }
    assert_eq!(outcome(machine, schema(3, false)), CommandOutcome::Closed);
    assert_eq!(
        outcome(machine, ShardCommand::Cut { checkpoint: 1, above: 0, is_recorded: false }.encode()),
        CommandOutcome::Closed
    );
    let step = ShardCommand::Step { job: 1, step: 0, part: 0, of: 1, body: Bytes::new() };
    assert_eq!(outcome(machine, step.encode()), CommandOutcome::Closed);
    // Sessions that end elsewhere are told to all.
    let sessions = ShardCommand::Sessions { floor: 9, live: vec![5] };
    assert_eq!(outcome(machine, sessions.encode()), CommandOutcome::Done);
    let refused = PushOutcome::decode(&apply(machine, push(12, 5, 2)));
    assert_eq!(refused, Ok(PushOutcome::SessionExpired));
    assert_eq!(pull(machine, 2, 7), (vec![1.0], true), "its rows are as they were");
}
