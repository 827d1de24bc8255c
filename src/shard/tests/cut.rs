//! What a cut hands over, while everything goes on, is the state of the stopped world; and with what cuts after it hand over, that of
//! theirs.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use evershard_model::{CommandOutcome, KeyRange};
use evershard_proto::namespace::Scope;
use evershard_proto::push_body::Operation;
use evershard_proto::shard_command::ShardCommand;
use evershard_raft::state_machine::CommittedEntry;
use evershard_storage::table::{RowHeader, RowRef, RowShape};
use futures_util::FutureExt;
use proptest::prelude::*;

use super::harness::{Replica, apply, cases, command, flush};
use super::script::{clear, log, one, schema};
use crate::read::Digest;
use crate::state::{AddRow, scan_begin};
use crate::{
    CutBegun, CutRows, CutSink, CutTicket, ShardMachine, ShardMetadata, ShardStatus, SkipReason, cut,
    own_scans, warm_up,
};

/// What links of a chain add up to.
#[derive(Debug, Default, Clone, PartialEq)]
struct Chain {
    rows: BTreeMap<(u32, u64), (RowHeader, Vec<f32>)>,
    handed_over: usize,
}

#[derive(Default)]
struct Link(BTreeMap<(u32, u64), (RowHeader, Vec<f32>)>);

impl CutSink for Link {
    fn row(&mut self, table: u32, key: u64, header: RowHeader, floats: &[f32]) -> ControlFlow<()> {
        let twice = self.0.insert((table, key), (header, floats.to_vec()));
        assert!(twice.is_none(), "row {key:x} of table {table} came twice");
        ControlFlow::Continue(())
    }
}

impl Chain {
    fn add(&mut self, begun: &CutBegun, link: Link) {
        if begun.above.is_none() {
            self.rows.clear();
            assert!(begun.cleared.is_empty());
        }
        self.handed_over = link.0.len();
        self.rows.extend(link.0);
        let floor = |table: &u32| begun.cleared.get(table).copied().unwrap_or(0);
        self.rows.retain(|(table, _), (header, _)| !header.is_tombstone() && header.version >= floor(table));
        let metadata = ShardMetadata::decode(&begun.small_state).expect("shard metadata");
        self.rows.retain(|(table, _), _| metadata.schemas.contains_key(table));
    }

    fn digest(&self, shapes: &BTreeMap<u32, RowShape>) -> Digest {
        let mut digest = Digest::default();
        for ((table, key), (header, floats)) in &self.rows {
            digest.add_row(*table, *key, &RowRef::from_parts(*header, floats, shapes[table]));
        }
        digest
    }
}

fn cut(index: u64, checkpoint: u64, above: u64) -> CommittedEntry {
    command(index, ShardCommand::Cut { checkpoint, above, is_recorded: false }.encode())
}

fn begun(ticket: &mut CutTicket) -> Result<CutBegun, SkipReason> {
    ticket.begun().now_or_never().expect("told by the entry")
}

fn shapes(machine: &ShardMachine) -> BTreeMap<u32, RowShape> {
    machine.rows().schemas().iter().map(|(number, schema)| (*number, schema.shape())).collect()
}

/// A cut with nothing beside it.
fn cut_now(machine: &ShardMachine, index: u64, above: u64, chain: &mut Chain) -> CutRows {
    let mut ticket = cut::await_cut(machine, index);
    assert_eq!(CommandOutcome::decode(&apply(machine, cut(index, index, above))), Ok(CommandOutcome::Done));
    let begun = begun(&mut ticket).expect("begun");
    assert_eq!((begun.index, begun.above), (index, (above > 0).then_some(above)));
    let mut link = Link::default();
    let rows = ticket.rows(&mut link, &mut || true).expect("all rows");
    chain.add(&begun, link);
    rows
}

proptest! {
    #![proptest_config(cases())]

    /// Each cut builds upon the one before; entries, flushes and rows that leave memory come in between its slices.
    #[test]
    fn cuts_between_entries_add_up_to_the_stopped_world(
        entries in log(160),
        first in any::<prop::sample::Index>(),
        slices in prop::collection::vec((0usize..5, 0u32..6, any::<bool>()), 3..60),
        cuts in 1usize..6,
        before in 0usize..3,
        flushed_before: bool,
        budget in prop::sample::select(&[0u64, 600][..]),
    ) {
        let replica = Replica::with_budget(1, KeyRange::ALL, budget);
        let machine = replica.machine();
        let mut rest = entries[..].iter();
        let mut shift = 0;
        let mut next = |count: usize, shift: u64| {
            for entry in rest.by_ref().take(count) {
                let mut entry = entry.clone();
                entry.position.index += shift;
                apply(machine, entry);
            }
        };
        next(first.index(entries.len()), 0);
        if flushed_before {
            flush(machine);
            machine.rows().let_go(10);
        }
        let mut chain = Chain::default();
        let (mut above, mut slices) = (0, slices.into_iter());
        for number in 0..cuts as u64 {
            machine.run_scans();
            let expected = own_scans::digest(machine).expect("ready").1;
            let shapes = shapes(machine);
            let index = machine.applied().map_or(1, |position| position.index + 1);
            let mut ticket = cut::await_cut(machine, number);
            apply(machine, cut(index, number, above));
            shift += 1;
            let mut step = || {
                let Some((applied, let_go, flushed)) = slices.next() else { return };
                next(applied, shift);
                if flushed {
                    flush(machine);
                }
                machine.rows().let_go(let_go);
            };
            for _ in 0..before {
                step();
            }
            let begun = begun(&mut ticket).expect("begun");
            prop_assert_eq!(begun.index, index);
            let mut link = Link::default();
            let rows = ticket.rows(&mut link, &mut || { step(); true });
            let rows = rows.expect("all rows");
            chain.add(&begun, link);
            prop_assert_eq!(chain.digest(&shapes), expected);
            let sum = rows.tables.iter().fold(Digest::default(), |sum, table| sum.merge(table.digest));
            prop_assert_eq!(sum, expected, "tables add up");
            let live = chain.rows.values().filter(|(header, _)| header.is_live()).count() as u64;
            prop_assert_eq!(rows.tables.iter().map(|table| table.rows).sum::<u64>(), live);
            above = index;
        }
    }
}

/// SGD, one column.
const TABLE: u32 = 2;

fn filled() -> Replica {
    let replica = Replica::new(1, KeyRange::ALL);
    apply(replica.machine(), command(1, schema(TABLE, false)));
    for index in 2..=5 {
        let row = [(index, &[-(index as f32)][..])];
        apply(replica.machine(), command(index, one(1, index - 1, TABLE, Operation::Gradient, &row)));
    }
    replica
}

#[test]
fn a_cut_outlasts_a_clear_that_comes_before_it_has_opened_the_store() {
    let replica = filled();
    let machine = replica.machine();
    flush(machine);
    machine.rows().let_go(2);
    let expected = own_scans::digest(machine).expect("ready").1;
    let mut ticket = cut::await_cut(machine, 1);
    apply(machine, cut(6, 1, 0));
    apply(machine, command(7, clear(1, 5, TABLE)));
    let rows: Vec<(u64, &[f32])> = (2..=5).map(|id| (id, &[-9.0][..])).collect();
    apply(machine, command(8, one(1, 6, TABLE, Operation::Gradient, &rows)));
    assert_eq!(flush(machine), None);
    begun(&mut ticket).expect("begun");
    let rows = ticket.rows(&mut Link::default(), &mut || true).expect("all rows");
    assert_eq!((rows.tables[0].rows, rows.tables[0].digest), (4, expected));
    assert!(flush(machine).is_some());
}

#[test]
fn a_delta_has_what_changed_and_what_was_removed_and_nothing_else() {
    let mut replica = filled();
    let mut chain = Chain::default();
    let rows = cut_now(replica.machine(), 6, 0, &mut chain);
    assert_eq!((chain.handed_over, rows.tables[0].rows), (4, 4));
    apply(replica.machine(), command(7, one(1, 5, TABLE, Operation::Remove, &[(2, &[]), (3, &[])])));
    apply(replica.machine(), command(8, one(1, 6, TABLE, Operation::Gradient, &[(4, &[-1.0])])));
    // What was removed is on disk, and its record is past replay: it is remembered all the same.
    flush(replica.machine());
    flush(replica.machine());
    replica.crash();
    let rows = cut_now(replica.machine(), 9, 6, &mut chain);
    assert_eq!((chain.handed_over, rows.tables[0].rows), (3, 2), "two tombstones and a row");
    assert_eq!(
        chain.digest(&shapes(replica.machine())),
        own_scans::digest(replica.machine()).expect("ready").1
    );
    // A cleared table needs no tombstones.
    apply(replica.machine(), command(10, clear(1, 7, TABLE)));
    apply(replica.machine(), command(11, one(1, 8, TABLE, Operation::Gradient, &[(5, &[-7.0])])));
    let rows = cut_now(replica.machine(), 12, 9, &mut chain);
    assert_eq!((chain.handed_over, rows.tables[0].rows), (1, 1));
    assert_eq!(
        chain.digest(&shapes(replica.machine())),
        own_scans::digest(replica.machine()).expect("ready").1
    );
    // Nothing happened.
    cut_now(replica.machine(), 13, 12, &mut chain);
    assert_eq!(chain.handed_over, 0);
}

/// A base as of entry 6, row 2 removed by entry 7, and a delta cut by entry 8 whose scan is still to look; with the digest as of then.
/// What removed the row is in the store only, although the table is whole in memory.
fn removed_before_a_delta() -> (Replica, Chain, CutTicket, Digest) {
    let replica = filled();
    let machine = replica.machine();
    let mut chain = Chain::default();
    cut_now(machine, 6, 0, &mut chain);
    apply(machine, command(7, one(1, 5, TABLE, Operation::Remove, &[(2, &[])])));
    flush(machine);
    assert_eq!(ShardStatus::of(machine).tables[0].tombstones, 0);
    let expected = own_scans::digest(machine).expect("ready").1;
    let ticket = cut::await_cut(machine, 8);
    apply(machine, cut(8, 8, 6));
    assert!(!scan_begin::has_scans(machine.rows()), "it is the ticket's to run: nobody is roused for it");
    (replica, chain, ticket, expected)
}

/// A flush puts the new row in the place of what removed the old one.
#[test]
fn a_row_that_is_made_anew_before_the_scan_looks_was_removed_as_of_the_cut() {
    let (replica, mut chain, mut ticket, expected) = removed_before_a_delta();
    let machine = replica.machine();
    apply(machine, command(9, one(1, 6, TABLE, Operation::Gradient, &[(2, &[-1.0])])));
    flush(machine);
    let begun = begun(&mut ticket).expect("begun");
    let mut link = Link::default();
    ticket.rows(&mut link, &mut || true).expect("all rows");
    chain.add(&begun, link);
    assert_eq!(chain.handed_over, 1, "the tombstone");
    assert_eq!(chain.digest(&shapes(machine)), expected);
}

/// Two checkpoints at a time. The base needs to know of nothing that was removed; the delta does until its scan has looked.
#[test]
fn a_base_takes_no_tombstones_away_from_a_delta_that_was_cut_before() {
    let (replica, mut chain, mut ticket, expected) = removed_before_a_delta();
    let machine = replica.machine();
    apply(machine, cut(9, 9, 0));
    let needed_above = || machine.rows().read().scans().tombstones_needed_above(9);
    assert_eq!((machine.remembered_above(), needed_above()), (Some(9), 6));
    // Compaction forgets what it may.
    for index in 10..210 {
        let push = one(1, index - 4, TABLE, Operation::Gradient, &[(3, &[-1.0]), (4, &[-1.0]), (5, &[-1.0])]);
        apply(machine, command(index, push));
        flush(machine);
        if machine.store().metrics().compacted_bytes > 0 {
            break;
        }
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    let begun = begun(&mut ticket).expect("begun");
    let mut link = Link::default();
    ticket.rows(&mut link, &mut || true).expect("all rows");
    chain.add(&begun, link);
    assert_eq!((chain.handed_over, needed_above()), (1, 9), "the tombstone");
    assert_eq!(chain.digest(&shapes(machine)), expected);
}

#[test]
fn pending_scrubs_do_not_refuse_a_cut() {
    let replica = filled();
    for index in 6..12 {
        apply(replica.machine(), command(index, ShardCommand::Scrub { scrub_id: index }.encode()));
    }
    let mut ticket = cut::await_cut(replica.machine(), 12);
    apply(replica.machine(), cut(12, 12, 0));
    assert_eq!(begun(&mut ticket).map(|begun| begun.index), Ok(12));
}

#[test]
fn a_cut_builds_only_upon_what_is_remembered() {
    let replica = filled();
    let machine = replica.machine();
    assert_eq!(machine.remembered_above(), None);
    let refused = |index, above| {
        let mut ticket = cut::await_cut(machine, index);
        let answer = CommandOutcome::decode(&apply(machine, cut(index, index, above)));
        assert_eq!(answer, Ok(CommandOutcome::CutTooOld));
        assert_eq!(begun(&mut ticket), Err(SkipReason::CutTooOld));
    };
    refused(6, 5);
    assert_eq!(machine.remembered_above(), None, "nothing changed");
    let mut chain = Chain::default();
    cut_now(machine, 7, 0, &mut chain);
    assert_eq!(machine.remembered_above(), Some(7));
    refused(8, 6);
    refused(9, 9);
    // Whose checkpoint came to nothing is not built upon: the one before is, again.
    cut_now(machine, 10, 7, &mut chain);
    assert_eq!(machine.remembered_above(), Some(7));
    cut_now(machine, 11, 7, &mut chain);
    cut_now(machine, 12, 11, &mut chain);
    assert_eq!(machine.remembered_above(), Some(11));
    refused(13, 7);
    // A base begins anew.
    cut_now(machine, 14, 0, &mut chain);
    assert_eq!(machine.remembered_above(), Some(14));
    refused(15, 12);
}

#[test]
fn a_ticket_that_goes_takes_its_scan_with_it_and_nobody_else_runs_it() {
    let replica = filled();
    let machine = replica.machine();
    let mut ticket = cut::await_cut(machine, 1);
    apply(machine, cut(6, 1, 0));
    assert_eq!(machine.rows().read().scans().running().len(), 1);
    assert!(!machine.run_scan(&mut || true), "it is the ticket's");
    begun(&mut ticket).expect("begun");
    drop(ticket);
    assert!(machine.rows().read().scans().running().is_empty());
    // One that went before its cut, and a cut that nobody waits for.
    drop(cut::await_cut(machine, 2));
    apply(machine, cut(7, 2, 0));
    apply(machine, cut(8, 3, 0));
    assert!(machine.rows().read().scans().running().is_empty());
    // A sink that takes no more.
    struct Full;
    impl CutSink for Full {
        fn row(&mut self, _: u32, _: u64, _: RowHeader, _: &[f32]) -> ControlFlow<()> {
            ControlFlow::Break(())
        }
    }
    let mut ticket = cut::await_cut(machine, 4);
    apply(machine, cut(9, 4, 0));
    begun(&mut ticket).expect("begun");
    assert_eq!(ticket.rows(&mut Full, &mut || true), Err(SkipReason::Stopped));
    assert!(machine.rows().read().scans().running().is_empty());
}

#[test]
fn a_replica_that_replays_cannot_give_its_rows() {
    let mut replica = filled();
    let machine = std::sync::Arc::clone(replica.machine());
    let row = command(6, one(1, 5, TABLE, Operation::Gradient, &[(9, &[-1.0])]));
    let (first, mut pending) = (row.clone(), true);
    super::harness::flush_with(&machine, true, || {
        if std::mem::take(&mut pending) {
            apply(&machine, first.clone());
            apply(&machine, cut(7, 1, 0));
            apply(&machine, command(8, one(1, 6, TABLE, Operation::Gradient, &[(2, &[-1.0])])));
        }
    })
    .expect("flushed");
    drop(machine);
    replica.crash();
    let machine = replica.machine();
    assert!(!machine.ready());
    apply(machine, row);
    let mut ticket = cut::await_cut(machine, 1);
    apply(machine, cut(7, 1, 0));
    assert_eq!(begun(&mut ticket), Err(SkipReason::Replaying));
    assert_eq!(machine.remembered_above(), Some(7), "the entry does its part all the same");
}

#[test]
fn a_rewrite_keeps_clean_rows_and_waits_until_no_delta_needs_a_tombstone() {
    let mut replica = filled();
    let machine = replica.machine();
    let rows_flushed_after_push = |index, seq| {
        apply(
            machine,
            command(index, one(1, seq, TABLE, Operation::Gradient, &[(3, &[-1.0]), (4, &[-1.0])])),
        );
        flush(machine).expect("dirty rows").rows
    };
    let mut chain = Chain::default();
    cut_now(machine, 6, 0, &mut chain);
    apply(machine, command(7, one(1, 5, TABLE, Operation::Remove, &[(2, &[])])));
    flush(machine);
    let flushed = rows_flushed_after_push(8, 6);
    cut_now(machine, 9, 6, &mut chain);
    assert_eq!(chain.digest(&shapes(machine)), own_scans::digest(machine).expect("ready").1);
    assert_eq!(flushed, 2, "only the dirty rows");

    cut_now(machine, 10, 9, &mut chain);
    assert_eq!(rows_flushed_after_push(11, 7), 3, "the clean row too");
    assert_eq!(machine.store().metrics().rows_estimate, 3, "the older files are gone");
    let expected = own_scans::digest(machine).expect("ready").1;
    replica.crash();
    assert_eq!(own_scans::digest(replica.machine()).expect("ready").1, expected);
}

/// How many slices a cut's scan takes. Each is three rows.
fn slices_of_cut(machine: &ShardMachine, index: u64, above: u64, chain: &mut Chain) -> usize {
    slices_of_part(machine, &Scope::all(), (index, above), above, chain)
}

/// The same for the part of a scope that has `TABLE`. The entry retains the removals above `retained`.
fn slices_of_part(
    machine: &ShardMachine,
    scope: &Scope,
    (index, above): (u64, u64),
    retained: u64,
    chain: &mut Chain,
) -> usize {
    let mut ticket = cut::await_cut_above(machine, index, scope, above);
    apply(machine, cut(index, index, retained));
    let (begun, mut link, mut slices) = (begun(&mut ticket).expect("begun"), Link::default(), 0);
    let mut count = || {
        slices += 1;
        true
    };
    let rows = ticket.rows(&mut link, &mut count).expect("all rows");
    chain.add(&begun, link);
    let expected = own_scans::digest(machine).expect("ready").1;
    assert_eq!((chain.digest(&shapes(machine)), rows.tables[0].digest), (expected, expected));
    assert_eq!(rows.tables[0].rows, chain.rows.len() as u64);
    slices
}

#[test]
fn a_delta_reads_only_what_changed_also_after_a_restart() {
    let mut replica = filled();
    let rows: Vec<(u64, &[f32])> = (100..700).map(|id| (id, &[-1.0][..])).collect();
    apply(replica.machine(), command(6, one(1, 5, TABLE, Operation::Gradient, &rows)));
    flush(replica.machine());
    let mut chain = Chain::default();
    assert!(slices_of_cut(replica.machine(), 7, 0, &mut chain) > 200);
    let change = |machine: &ShardMachine, index, seq, id| {
        let rows = [(id, &[-1.0][..]), (id + 1000, &[-1.0])];
        apply(machine, command(index, one(1, seq, TABLE, Operation::Gradient, &rows)));
        apply(machine, command(index + 1, one(1, seq + 1, TABLE, Operation::Remove, &[(id + 1, &[])])));
        flush(machine);
        machine.rows().let_go(u32::MAX);
    };
    change(replica.machine(), 8, 6, 100);
    assert!(slices_of_cut(replica.machine(), 10, 7, &mut chain) < 5);
    change(replica.machine(), 11, 8, 200);
    replica.crash();
    assert!(warm_up::warm_up(replica.machine()));
    replica.machine().run_scans();
    change(replica.machine(), 13, 10, 300);
    assert!(slices_of_cut(replica.machine(), 15, 10, &mut chain) < 8);
    assert_eq!(chain.handed_over, 6);
    // With most rows changed, the journal gives way to a scan.
    apply(replica.machine(), command(16, one(1, 12, TABLE, Operation::Gradient, &rows[..300])));
    flush(replica.machine());
    assert!(slices_of_cut(replica.machine(), 17, 15, &mut chain) > 200);
}

#[test]
fn deltas_of_some_tables_and_of_all_each_read_only_what_changed() {
    let replica = filled();
    let machine = replica.machine();
    let rows: Vec<(u64, &[f32])> = (100..700).map(|id| (id, &[-1.0][..])).collect();
    apply(machine, command(6, one(1, 5, TABLE, Operation::Gradient, &rows)));
    flush(machine);
    let run = Scope::default().narrowed_to([format!("table-{TABLE}")]);
    let (mut whole, mut points) = (Chain::default(), Chain::default());
    assert!(slices_of_cut(machine, 7, 0, &mut whole) > 200);
    assert!(slices_of_part(machine, &run, (8, 0), 7, &mut points) > 200);
    for (round, above) in (0..).zip([8, 11, 14]) {
        let (index, seq, id) = (9 + 3 * round, 6 + 2 * round, 100 + 10 * round);
        apply(
            machine,
            command(index, one(1, seq, TABLE, Operation::Gradient, &[(id, &[-1.0]), (id + 1000, &[-1.0])])),
        );
        apply(machine, command(index + 1, one(1, seq + 1, TABLE, Operation::Remove, &[(id + 1, &[])])));
        flush(machine);
        machine.rows().let_go(u32::MAX);
        assert!(slices_of_part(machine, &run, (index + 2, above), 7, &mut points) < 5);
    }
    assert!(slices_of_cut(machine, 18, 7, &mut whole) < 8);
}
