//! A preview gives a step's result without storing it, and never adds the step to a row that has it.

use evershard_model::KeyRange;
use evershard_model::optimizer::Arithmetic;
use evershard_proto::key::key_of;
use evershard_proto::push_body::{Encoding, Operation, PushBodyBuilder};
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::step_entry::StepEntry;

use super::harness::{Replica, apply, command, flush, pull};
use super::script::schema;
use crate::ShardMachine;
use crate::apply::{EqualRanges, PartBody, Preview, StepParts, StepSum};

/// SGD, one column, zeros.
const TABLE: u32 = 2;

#[test]
fn a_preview_gives_up_once_its_step_has_changed_a_row_in_memory_or_on_disk() {
    let mut replica = Replica::new(1, KeyRange::ALL);
    apply(replica.machine(), command(1, schema(TABLE, false)));
    let (keys, mut body) = ([key_of(TABLE, 6), key_of(TABLE, 7)], PushBodyBuilder::new(0));
    body.section(TABLE, Operation::Gradient, Encoding::F32, 1, None, &keys[1..])
        .copy_from_slice(&(-3f32).to_le_bytes());
    let (body, schemas) = (body.finish(0, 1, 0), replica.machine().rows().schemas());
    let range = (EqualRanges::new(KeyRange::ALL, 1), 0);
    let sum = StepSum::of(
        &[vec![body.clone()]],
        |part| Ok(PartBody::Resident(part.clone())),
        None,
        &schemas,
        range,
    )
    .unwrap();
    let sum = StepParts::new(vec![sum.indexed()], KeyRange::ALL, false);
    let preview = |machine: &ShardMachine, index, may_read_disk| {
        let (rows, arithmetic, mut changed) = (machine.rows(), Arithmetic::LongRun, Vec::new());
        let preview = Preview {
            rows,
            sum: &sum,
            step: 0,
            index,
            applied_parts: (0, 1),
            arithmetic,
            may_read_disk,
            expired_below: &|_| 0,
        };
        preview.changed_rows(&schemas[&TABLE], keys.into_iter(), |at, row| changed.push((at, row[0])))?;
        Some(changed)
    };
    assert_eq!(preview(replica.machine(), 1, false), Some(vec![(1, 3.0)]));
    assert_eq!(pull(replica.machine(), TABLE, 7), (vec![0.0], false));

    apply(
        replica.machine(),
        command(2, ShardCommand::Step { job: 1, step: 0, part: 0, of: 1, body }.encode()),
    );
    assert_eq!(preview(replica.machine(), 1, false), None);
    flush(replica.machine());
    replica.crash();
    assert_eq!(preview(replica.machine(), 1, true), None);
    assert_eq!(preview(replica.machine(), 2, false), None);
    assert_eq!(preview(replica.machine(), 2, true), Some(vec![(1, 6.0)]));
}

#[test]
fn a_preview_and_the_applied_parts_of_its_step_change_each_row_once() {
    const PARTS: u32 = 4;
    let replica = Replica::new(1, KeyRange::ALL);
    let machine = replica.machine();
    apply(machine, command(1, schema(TABLE, false)));
    let (keys, mut body) = (Vec::from_iter((0..64).map(|id| key_of(TABLE, id))), PushBodyBuilder::new(0));
    body.section(TABLE, Operation::Gradient, Encoding::F32, 1, None, &keys)
        .copy_from_slice(&(-3f32).to_le_bytes().repeat(keys.len()));
    let (body, schemas) = (body.finish(0, 1, 0), machine.rows().schemas());
    let range = (EqualRanges::new(KeyRange::ALL, 1), 0);
    let sum = StepSum::of(&[vec![body]], |part| Ok(PartBody::Resident(part.clone())), None, &schemas, range);
    let sum = StepParts::new(vec![sum.unwrap().indexed()], KeyRange::ALL, false);
    let division = sum.divide(PARTS);
    for applied in 0..=PARTS {
        let index = 1 + u64::from(applied);
        if applied > 0 {
            let entry = StepEntry { job: 1, step: 0, ballot: None };
            apply(machine, command(index, sum.entry(&division, applied - 1, entry)));
        }
        let preview = Preview {
            rows: machine.rows(),
            sum: &sum,
            step: 0,
            index,
            applied_parts: (applied, PARTS),
            arithmetic: Arithmetic::LongRun,
            may_read_disk: false,
            expired_below: &|_| 0,
        };
        let mut rows = Vec::from_iter((0..64).map(|id| pull(machine, TABLE, id).0[0]));
        preview.changed_rows(&schemas[&TABLE], keys.iter().copied(), |at, row| rows[at] = row[0]).unwrap();
        assert_eq!(rows, [3.0; 64], "after {applied} parts");
    }
}
