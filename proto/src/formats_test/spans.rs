//! Golden files of holds and spans.

use evershard_formats::golden::golden;
use prost::Message;

use super::CRATE;
use crate::push_body::{Encoding, Operation, PushBody, PushBodyBuilder};
use crate::shard_command::ShardCommand;
use crate::{record, v1};

fn span() -> Option<v1::Span> {
    Some(v1::Span { steps: 7, tables: vec![v1::TrainedSteps { table: 9, first: 42, last: 46 }] })
}

pub(super) fn hold_command() -> ShardCommand {
    let hold = v1::Hold { worker: Some(v1::WorkerIdentity { job: 3, rank: 1, epoch: 4 }), number: 5 };
    ShardCommand::Hold(v1::HoldEntry { hold: Some(hold), tables: vec![9, 10], outside_writes: Vec::new() })
}

pub(super) fn end_command() -> ShardCommand {
    let action = v1::prepared_entry::Action::EndSpan(v1::EndSpan { part: 2, span: span() });
    ShardCommand::Prepared(v1::PreparedEntry { job: 3, step: 41, ballot: 5, action: Some(action) })
}

#[test]
fn the_records_of_a_span_are_stable() {
    let floats = [0.5, f32::from_bits(0x7fc0_1234)];
    let mut builder = PushBodyBuilder::new(0);
    record::write((6, 0), &floats, builder.section(3, Operation::Record, Encoding::F32, 4, None, &[7]));
    let bytes = golden(CRATE, "push-body-16.bin", &builder.finish(0, 2, 41));
    let section = PushBody::parse_step(&bytes).expect("valid").sections().next().expect("one section");
    let mut read = [0.0; 2];
    record::read_floats(section.row(0), &mut read);
    assert_eq!((section.operation, record::head(section.row(0))), (Operation::Record, (6, 0)));
    assert_eq!(read.map(f32::to_bits), floats.map(f32::to_bits));
}

#[test]
fn the_entries_of_outside_writes_are_stable() {
    let ShardCommand::Hold(entry) = hold_command() else { unreachable!("it is a hold") };
    let expecting = ShardCommand::Hold(v1::HoldEntry { outside_writes: vec![0, 77], ..entry });
    for (name, command) in [
        ("shard-outside-writes-1.bin", ShardCommand::OutsideWrites),
        ("shard-hold-expecting-1.bin", expecting),
    ] {
        assert_eq!(ShardCommand::decode(&golden(CRATE, name, &command.encode())), Ok(command));
    }
}

#[test]
fn the_entries_of_holds_and_spans_are_stable() {
    for (name, command) in [("shard-hold-1.bin", hold_command()), ("shard-end-span-1.bin", end_command())] {
        assert_eq!(ShardCommand::decode(&golden(CRATE, name, &command.encode())), Ok(command));
    }
    let decide = v1::DecideStep {
        decision: Some(v1::StepDecision { job: 3, step: 41, ballot: 5, sums: Vec::new(), span: span() }),
        contributors: vec![v1::StepContributor { rank: 6, epoch: 7 }],
        arrivals: vec![v1::RecordArrival { step: 41, span: span(), ..Default::default() }],
    };
    let command = v1::MetaCommand { command: Some(v1::meta_command::Command::DecideStep(decide)) };
    let bytes = golden(CRATE, "meta-command-span.bin", &command.encode_to_vec());
    assert_eq!(v1::MetaCommand::decode(bytes.as_slice()), Ok(command));
}
