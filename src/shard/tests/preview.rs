//! A preview gives a step's result without storing it, and never adds the step to a row that has it.

use evershard_model::KeyRange;
use evershard_model::optimizer::Arithmetic;
use evershard_proto::key::key_of;
use evershard_proto::push_body::{Encoding, Operation, PushBodyBuilder};
use evershard_proto::shard_command::ShardCommand;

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
        let preview = Preview { rows, sum: &sum, step: 0, index, arithmetic, may_read_disk };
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
