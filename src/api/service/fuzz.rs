//! Requests as they may come off a wire, up to where a door asks a replica: whatever a client says, it is refused by name or it is
//! within what the rooms behind the door rely on.
//!
//! Not here: that messages decode (`evershard-proto`), push bodies (`evershard_shard`, its tests), what the meta group is told
//! (`evershard_meta`).

use std::sync::Arc;

use bytes::Bytes;
use evershard_formats::{bytes_or_damaged, frugal};
use evershard_proto::limits::NON_FINITE_REPORT_COUNT_MAX;
use evershard_proto::push_body::PushBodyBuilder;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::{
    Consistency, MetaCommand, NonFiniteReport, NonFiniteRows, RecordStepDone, ScanRequest, ShardPull,
    StepContributor, StepPublication, StepRequest, WorkerIdentity, meta_command::Command,
};
use evershard_shard::ingest::{StepBuffer, StepPart};
use proptest::prelude::*;
use prost::Message;
use tokio::sync::Semaphore;
use tonic::{Code, Status};

use super::RequestError;
use super::consistency::ReadTerms;
use super::node::check_command;
use super::non_finite::checked_rows;
use super::pull_reply::check_sections;
use super::step::is_of;

const WORKER: WorkerIdentity = WorkerIdentity { job: 1, rank: 1, epoch: 2 };
const DIM: u32 = 4;

fn step() -> StepRequest {
    let contributors = vec![StepContributor { rank: 0, epoch: 1 }, StepContributor { rank: 1, epoch: 2 }];
    StepRequest {
        group: 1,
        worker: Some(WORKER),
        step: 5,
        parts: vec![7, 8, 9],
        publication: Some(StepPublication {
            job: 1,
            step: 5,
            number: 3,
            contributors,
            aggregation: 1,
            bf16_sums: false,
        }),
        wait_ms: 500,
    }
}

fn report() -> NonFiniteReport {
    let rows =
        |column| NonFiniteRows { table: 1, count: 2, id: 3, column, value: f32::NAN, ..Default::default() };
    NonFiniteReport { group: 1, session: 4, worker: None, rows: vec![rows(0), rows(3)] }
}

fn requests() -> impl Strategy<Value = Vec<u8>> {
    let consistency = Consistency::Bounded.into();
    let (tables, counts, keys) = (vec![2, 3], vec![1, 2], Bytes::from_static(&[7; 24]));
    let pull = ShardPull { group: 1, tables, counts, keys, newer_than: vec![0, 5], ..Default::default() };
    let scan = ScanRequest { group: 1, table: 2, consistency, min_index: 7, ..Default::default() };
    let done =
        MetaCommand { command: Some(Command::StepDone(RecordStepDone { job: 1, step: 2, ballot: 0 })) };
    prop::sample::select(vec![
        step().encode_to_vec(),
        report().encode_to_vec(),
        pull.encode_to_vec(),
        scan.encode_to_vec(),
        done.encode_to_vec(),
        ShardCommand::Sessions { floor: 7, live: vec![3, 5] }.encode().to_vec(),
    ])
}

/// A leader's memory of a step, with one part of [`WORKER`].
fn buffer() -> StepBuffer {
    let buffer = StepBuffer::default();
    let held = Arc::new(Semaphore::new(1)).try_acquire_owned().expect("a permit");
    let part = StepPart::new(PushBodyBuilder::new(0).finish(0, 1, 5), held);
    buffer.put(3, &WORKER, 5, 0, part).expect("the first");
    buffer
}

fn check_step(request: &StepRequest) {
    let buffer = buffer();
    let worker = request.worker.unwrap_or(WORKER);
    if let Ok(missing) = buffer.missing(3, &worker, request.step, &request.parts) {
        assert!(missing.iter().all(|place| (*place as usize) < request.parts.len()));
    }
    let Some(publication) = &request.publication else { return };
    if is_of(publication, &worker, request.step) {
        assert!(!publication.contributors.is_empty());
        let taken = buffer.take(3, publication);
        assert!(taken.is_none_or(|taken| taken.len() == publication.contributors.len()));
    }
}

proptest! {
    #[test]
    fn fuzz_requests(bytes in bytes_or_damaged(requests()), terms in any::<(i32, u32, u64)>()) {
        if let Ok(request) = StepRequest::decode(bytes.as_slice()) {
            frugal(bytes.len(), || check_step(&request));
        }
        if let Ok(report) = NonFiniteReport::decode(bytes.as_slice()) {
            for told in &report.rows {
                if let Ok((_, _, rows)) = frugal(bytes.len(), || checked_rows(told, DIM)) {
                    prop_assert!((1..=NON_FINITE_REPORT_COUNT_MAX).contains(&rows.count) && rows.first.column < DIM);
                }
            }
        }
        if let Ok(pull) = ShardPull::decode(bytes.as_slice())
            && check_sections(&pull).is_ok()
        {
            prop_assert_eq!(pull.counts.len(), pull.tables.len());
            prop_assert!(pull.counts.iter().map(|count| *count as usize * 8).sum::<usize>() <= pull.keys.len());
        }
        let (consistency, max_staleness_ms, min_index) = terms;
        let _ = ReadTerms::new(1, consistency, max_staleness_ms, min_index);
    }

    /// What another node asks to have proposed, and what it answers.
    #[test]
    fn fuzz_proposals(bytes in bytes_or_damaged(requests()), group in 0..2_u64) {
        let bytes = Bytes::from(bytes);
        if frugal(bytes.len(), || check_command(group, &bytes)).is_ok() {
            // Every replica can read it: it halts none.
            let is_known = if group == 0 {
                MetaCommand::decode(bytes.clone()).is_ok_and(|known| known.command.is_some())
            } else {
                ShardCommand::decode(&bytes).is_ok()
            };
            prop_assert!(is_known);
        }
        let status = Status::with_details(Code::Unavailable, "as it came", bytes.clone());
        let error = frugal(bytes.len(), || RequestError::from_status(&status));
        prop_assert!(!error.kind().as_str_name().is_empty());
    }
}
