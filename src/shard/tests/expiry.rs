//! A row that has outlived `steps_to_live` is absent from that step on, whenever a scan evicts it.

use std::collections::BTreeMap;

use bytes::Bytes;
use evershard_model::optimizer::Arithmetic;
use evershard_model::{KeyRange, TableSchema, Writer};
use evershard_proto::key::key_of;
use evershard_proto::push_body::{Encoding, Operation, PushBodyBuilder};
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::step_entry::StepEntry;
use evershard_proto::v1::{Eviction, TableDescription};
use rand::prelude::*;

use super::harness::{Replica, apply, command, flush, pull};
use super::rules::{TABLE, definition, filter, replica, weight};
use crate::apply::{EqualRanges, PartBody, Preview, StepParts, StepSum};
use crate::eviction::{CutOff, look};

const JOB: u64 = 1;
const IDS: std::ops::Range<u64> = 0..24;

fn living(steps_to_live: u64) -> Option<Eviction> {
    Some(Eviction { steps_to_live, ..Default::default() })
}

fn append(replica: &Replica, entry: Bytes) {
    apply(replica.machine(), command(replica.machine().rows().applied() + 1, entry));
}

/// A replica of cluster version 15.
fn current(filter_freq: u32, steps_to_live: u64) -> Replica {
    let replica = replica(filter(filter_freq), living(steps_to_live));
    for upgrade in [ShardCommand::RelativeClocks, ShardCommand::LongRun, ShardCommand::Saturating] {
        append(&replica, upgrade.encode());
    }
    replica
}

/// A step that adds 1 to these rows.
fn sum_of(replica: &Replica, step: u64, ids: &[u64]) -> StepParts {
    let keys = Vec::from_iter(ids.iter().map(|id| key_of(TABLE, *id)));
    let mut body = PushBodyBuilder::new(0);
    let gradients = (-1f32).to_le_bytes().repeat(keys.len());
    body.section(TABLE, Operation::Gradient, Encoding::F32, 1, None, &keys).copy_from_slice(&gradients);
    let bodies = [vec![body.finish(0, 1, step)]];
    let range = (EqualRanges::new(KeyRange::ALL, 1), 0);
    let schemas = replica.machine().rows().schemas();
    let sum = StepSum::of(&bodies, |part| Ok(PartBody::Resident(part.clone())), None, &schemas, range);
    StepParts::new(vec![sum.unwrap().indexed()], KeyRange::ALL, false)
}

fn apply_step(replica: &Replica, step: u64, sum: &StepParts, parts: u32) {
    let division = sum.divide(parts);
    for part in 0..parts {
        append(replica, sum.entry(&division, part, StepEntry { job: JOB, step, ballot: None }));
    }
}

/// The weights of all ids as a worker gets them before the step is logged.
fn previewed(replica: &Replica, step: u64, sum: &StepParts) -> Vec<f32> {
    let machine = replica.machine();
    let metadata = machine.lock_state().metadata.clone();
    let preview = Preview {
        rows: machine.rows(),
        sum,
        step,
        index: machine.rows().applied(),
        applied_parts: (0, 1),
        arithmetic: Arithmetic::Saturating,
        may_read_disk: true,
        expired_below: &|schema: &TableSchema| metadata.expired_below_after(schema, Writer::Job(JOB), step),
    };
    let mut weights = Vec::from_iter(IDS.map(|id| pull(machine, TABLE, id).0[0]));
    let keys = IDS.map(|id| key_of(TABLE, id));
    preview.changed_rows(&metadata.schemas[&TABLE], keys, |at, row| weights[at] = row[0]).unwrap();
    weights
}

fn evict(replica: &Replica) {
    let machine = replica.machine();
    let step = machine.table_step(TABLE);
    let expired_below = machine.lock_state().metadata.expired_below(TABLE);
    let cut_off = CutOff { clock_ms: 0, step, expired_below };
    let found = look(machine.rows(), &machine.rows().schemas()[&TABLE], (cut_off, 0), &mut |_| true);
    let rows = found.unwrap().unwrap().rows;
    append(replica, ShardCommand::Evict { table: TABLE, clock_ms: 0, step, rows }.encode());
}

#[test]
fn rows_and_counts_expire_by_steps_alone() {
    for seed in 0..12 {
        let mut random = StdRng::seed_from_u64(seed);
        let filter_freq = 1 + seed as u32 % 2;
        let steps_to_live = random.random_range(1..4);
        let mut replica = current(filter_freq, steps_to_live);
        // By id: its occurrences and its last step.
        let mut model = BTreeMap::<u64, (u32, u64)>::new();
        for step in 0..25 {
            let count = *[0, 2, 9].choose(&mut random).unwrap();
            let ids = IDS.sample(&mut random, count);
            for id in &ids {
                model.insert(*id, (model.get(id).map_or(0, |(seen, _)| *seen) + 1, step));
            }
            model.retain(|_, (_, last)| *last + steps_to_live >= step);
            let weight_of = |id| Some((model.get(&id)?.0.checked_sub(filter_freq)? + 1) as f32);
            let expected = Vec::from_iter(IDS.map(weight_of));

            let sum = sum_of(&replica, step, &ids);
            let read = Vec::from_iter(expected.iter().map(|weight| weight.unwrap_or(0.0)));
            assert_eq!(previewed(&replica, step, &sum), read, "seed {seed}, step {step}");
            apply_step(&replica, step, &sum, random.random_range(1..4));
            match random.random_range(0..5) {
                0 => evict(&replica),
                1 => {
                    flush(replica.machine());
                    replica.crash();
                }
                _ => {}
            }
            assert_eq!(
                Vec::from_iter(IDS.map(|id| weight(&replica, id))),
                expected,
                "seed {seed}, step {step}"
            );
        }
    }
}

#[test]
fn a_longer_life_brings_no_expired_row_back() {
    let replica = current(1, 1);
    for step in 0..4 {
        apply_step(&replica, step, &sum_of(&replica, step, &[step]), 1);
    }
    let definition = Some(definition(filter(1), living(100)));
    let table = TableDescription { number: TABLE, definition, definition_version: 1, ..Default::default() };
    append(&replica, ShardCommand::Schema { table, dropped: false }.encode());
    apply_step(&replica, 4, &sum_of(&replica, 4, &[1]), 1);
    assert_eq!([0, 1, 2, 3].map(|id| weight(&replica, id)), [None, Some(1.0), Some(1.0), Some(1.0)]);
}

#[test]
fn rows_expire_without_another_step_after_an_upgrade_or_a_shorter_life() {
    let replica = replica(None, living(2));
    append(&replica, ShardCommand::RelativeClocks.encode());
    for step in 0..4 {
        apply_step(&replica, step, &sum_of(&replica, step, &[step]), 1);
    }
    let existing = || [0, 1, 2, 3].map(|id| weight(&replica, id).is_some());
    append(&replica, ShardCommand::Saturating.encode());
    assert_eq!(existing(), [false, true, true, true]);
    let definition = Some(definition(None, living(1)));
    let table = TableDescription { number: TABLE, definition, definition_version: 1, ..Default::default() };
    append(&replica, ShardCommand::Schema { table, dropped: false }.encode());
    assert_eq!(existing(), [false, false, true, true]);
}
