//! Memory goes where rows come to, and not to who came first.

use evershard_model::KeyRange;
use evershard_proto::key::key_of;
use evershard_proto::push_body::Operation;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1;

use super::harness::{Replica, apply, command, flush, pull};
use super::script::{one, schema};
use crate::ShardStatus;
use crate::state::sweep;

const BUDGET: u64 = 256 << 10;
/// Of each table: more than the budget has room for.
const ROWS: u64 = 12_000;
const BATCH: u64 = 500;
const OLD: u32 = 2;
const NEW: u32 = 4;

/// Makes a table of `dim` columns with ids 0 to `ROWS`, each its number, flushed.
fn fill(replica: &Replica, table: u32, dim: usize) {
    let machine = replica.machine();
    let mut index = machine.applied().map_or(0, |position| position.index);
    let mut next = |body| {
        index += 1;
        apply(machine, command(index, body));
    };
    next(schema(table, false));
    for batch in 0..ROWS / BATCH {
        let rows: Vec<(u64, Vec<f32>)> =
            (batch * BATCH..(batch + 1) * BATCH).map(|id| (id, vec![id as f32; dim])).collect();
        let rows: Vec<(u64, &[f32])> = rows.iter().map(|(id, row)| (*id, row.as_slice())).collect();
        next(one(u64::from(table), batch + 1, table, Operation::Set, &rows));
        flush(machine);
    }
}

fn resident(replica: &Replica, table: u32) -> u64 {
    let status = ShardStatus::of(replica.machine());
    status.tables.iter().find(|known| known.table == table).expect("a table").resident
}

/// Before, it kept to the thirty-second part of the budget by which dirty rows may pass it.
#[test]
fn a_table_that_is_used_gets_the_memory_of_one_that_is_not() {
    let replica = Replica::with_budget(1, KeyRange::ALL, BUDGET);
    let rows = replica.machine().rows();
    fill(&replica, OLD, 1);
    let first = resident(&replica, OLD);
    fill(&replica, NEW, 2);
    assert!(resident(&replica, NEW) < first / 4 && resident(&replica, OLD) > first / 2);

    let mut ids = (0..ROWS).cycle();
    let mut turns = 0;
    while resident(&replica, OLD) > 0 || resident(&replica, NEW) < first / 2 {
        for id in ids.by_ref().take(100) {
            assert_eq!(pull(replica.machine(), NEW, id), (vec![id as f32; 2], true));
        }
        sweep::sweep(rows, sweep::demand(rows));
        turns += 1;
        assert!(turns < 3000, "{:?}", ShardStatus::of(replica.machine()));
    }
    assert!(rows.budget().used() <= BUDGET + BUDGET / 4);
    for id in (0..ROWS).step_by(97) {
        assert_eq!(pull(replica.machine(), OLD, id), (vec![id as f32], true));
    }
}

#[test]
fn an_idle_table_yields_its_memory_at_once_unless_its_rows_are_used() {
    for is_used in [false, true] {
        let replica = Replica::with_budget(1, KeyRange::ALL, BUDGET);
        let rows = replica.machine().rows();
        fill(&replica, OLD, 1);
        // The sweeper forgets arrivals over time.
        (0..1000).for_each(|_| rows.write().table_mut(OLD).expect("a table").table.age_arrivals());
        fill(&replica, NEW, 2);
        let before = resident(&replica, OLD);
        if is_used {
            let is_resident =
                |id: &u64| rows.read().table(OLD).expect("a table").find_slot(key_of(OLD, *id)).is_some();
            (0..ROWS).filter(is_resident).for_each(|id| drop(pull(replica.machine(), OLD, id)));
        }
        sweep::yield_spare_memory(rows, sweep::demand(rows));
        assert_eq!(resident(&replica, OLD), if is_used { before } else { 0 });
    }
}

/// Creates a table of `dim` columns with ids 0 to `count`, flushed.
fn fill_wide(replica: &Replica, table: u32, dim: usize, count: u64) {
    let machine = replica.machine();
    let next =
        |body| apply(machine, command(machine.applied().map_or(0, |position| position.index) + 1, body));
    let definition =
        v1::TableDefinition { name: format!("wide{table}"), dim: dim as u32, ..Default::default() };
    let description =
        v1::TableDescription { number: table, definition: Some(definition), ..Default::default() };
    next(ShardCommand::Schema { table: description, dropped: false }.encode());
    let row = vec![1.0; dim];
    for batch in 0..count / BATCH {
        let rows = Vec::from_iter((batch * BATCH..(batch + 1) * BATCH).map(|id| (id, row.as_slice())));
        next(one(u64::from(table), batch + 1, table, Operation::Set, &rows));
    }
    flush(machine);
}

/// A piece's slots stop counting as free once it is being given back, which takes several steps.
#[test]
fn a_table_of_two_pieces_with_few_used_rows_yields_its_memory() {
    const DIM: usize = 128;
    const COUNT: u64 = 27_000;
    let replica = Replica::with_budget(1, KeyRange::ALL, 64 << 20);
    let rows = replica.machine().rows();
    let slots = || rows.read().table(OLD).expect("a table").slots();
    fill_wide(&replica, OLD, DIM, COUNT);
    let piece = rows.read().table(OLD).expect("a table").slots_per_piece();
    assert_eq!(slots().div_ceil(piece), 2);
    (0..COUNT).step_by(50).for_each(|id| drop(pull(replica.machine(), OLD, id)));
    (0..1000).for_each(|_| rows.write().table_mut(OLD).expect("a table").table.age_arrivals());
    fill_wide(&replica, NEW, DIM, BATCH);

    sweep::yield_spare_memory(rows, sweep::demand(rows));
    assert_eq!(slots(), piece);
    sweep::yield_spare_memory(rows, sweep::demand(rows));
    assert_eq!(slots(), 0);
    assert_eq!(pull(replica.machine(), OLD, 50), (vec![1.0; DIM], true));
}
