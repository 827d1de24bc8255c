//! A stream's partitions through the commands of a job.

use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    CreateJob, DataPass, EndWorker, JobDefinition, JoinMetaJob, LeasePartitionRequest, MetaCommand,
    PartitionProgress, RecordTick, SourcePartition, WorkerIdentity,
};

use super::*;
use crate::meta::state::apply;

struct Job(MetaState);

impl Job {
    fn new() -> Self {
        let definition = JobDefinition {
            name: "ml".into(),
            workers: 2,
            asynchronous: true,
            lease_ms: 10_000,
            ..JobDefinition::default()
        };
        let mut job = Job(MetaState::default());
        job.run(Command::CreateJob(CreateJob { definition: Some(definition) }));
        job
    }

    fn run(&mut self, command: Command) -> MetaOutcome {
        apply(&mut self.0, MetaCommand { command: Some(command) })
    }

    fn join(&mut self, rank: u32) -> WorkerIdentity {
        let nonce = vec![self.0.jobs[0].next_epoch as u8; 16].into();
        let join = JoinMetaJob { job: "ml".into(), rank, nonce, ..JoinMetaJob::default() };
        self.run(Command::JoinJob(join)).worker.unwrap()
    }

    /// The name, offset and surplus flag of each partition that the worker holds afterwards.
    fn sync(&mut self, request: SyncStreamRequest) -> Vec<(String, u64, bool)> {
        let held = self.run(Command::SyncStream(request)).stream.unwrap().held;
        held.into_iter().map(|one| (one.name, one.offset, one.surplus)).collect()
    }

    fn tick(&mut self, worker: WorkerIdentity, partition: u32, offset: u64, finished: bool) -> String {
        let clock = self.0.jobs[0].workers[worker.rank as usize].clock + 1;
        let progress = vec![PartitionProgress { partition, offset, finished }];
        self.run(Command::Tick(RecordTick { worker: Some(worker), clock, progress, ..RecordTick::default() }))
            .error
    }

    fn seek(&mut self, offset: u64) -> MetaOutcome {
        self.run(Command::SeekStream(SeekStreamRequest { job: "ml".into(), partition: "a".into(), offset }))
    }
}

/// Each partition has the offsets 5 to 9.
fn listing(worker: WorkerIdentity, names: &[&str]) -> SyncStreamRequest {
    let seen = names.iter().map(|name| SourcePartition { name: (*name).into(), first: 5, end: 10 }).collect();
    SyncStreamRequest { worker: Some(worker), seen, ..SyncStreamRequest::default() }
}

fn held(name: &str, offset: u64, surplus: bool) -> (String, u64, bool) {
    (name.into(), offset, surplus)
}

#[test]
fn a_partition_moves_only_when_it_is_released_or_its_holder_is_gone() {
    let mut job = Job::new();
    let first = job.join(0);
    assert_eq!(job.sync(listing(first, &["a", "b"])), [held("a", 5, false), held("b", 5, false)]);
    let second = job.join(1);
    assert_eq!(job.sync(listing(second, &["a", "b"])), []);
    let all = [held("a", 5, false), held("b", 5, true), held("c", 0, false)];
    assert_eq!(job.sync(listing(first, &["c"])), all);
    assert_eq!(job.tick(first, 1, 7, true), "");
    assert_eq!(job.sync(listing(second, &[])), [held("b", 7, false)]);
    assert!(job.tick(first, 1, 8, false).contains("does not hold"));
    job.run(Command::EndWorker(EndWorker { worker: Some(first), left: false }));
    assert_eq!(job.sync(listing(second, &[])).len(), 3);
}

#[test]
fn a_partition_is_forgotten_only_at_its_end_and_a_stale_listing_does_not_bring_it_back() {
    let mut job = Job::new();
    let worker = job.join(0);
    job.sync(listing(worker, &["a"]));
    let gone = SyncStreamRequest { gone: vec![0], ..listing(worker, &[]) };
    assert_eq!(job.sync(gone.clone()), [held("a", 5, false)]);
    job.tick(worker, 0, 10, false);
    assert_eq!(job.sync(gone), []);
    assert_eq!(job.sync(listing(worker, &["a"])), []);
    assert_eq!(job.sync(SyncStreamRequest { removals: 1, ..listing(worker, &["a"]) }), [held("a", 0, false)]);
}

#[test]
fn progress_does_not_undo_a_seek() {
    let mut job = Job::new();
    let worker = job.join(0);
    job.sync(listing(worker, &["a"]));
    assert_eq!(job.seek(9).error, "");
    assert_eq!(job.tick(worker, 0, 6, false), "");
    assert!(job.seek(2).conflict);
    assert_eq!(job.sync(listing(worker, &[])), [held("a", 9, false)]);
    let replacement = job.join(0);
    assert_eq!(job.seek(2).error, "");
    assert_eq!(job.sync(listing(replacement, &[])), [held("a", 2, false)]);
}

#[test]
fn a_stream_follows_a_finished_epoch_and_nothing_follows_a_stream() {
    let mut job = Job::new();
    let worker = job.join(0);
    let lease = |number| {
        let pass = Some(DataPass { number, partitions: 1, fingerprint: 0 });
        Command::LeasePartition(LeasePartitionRequest { worker: Some(worker), pass, held: vec![], clock: 0 })
    };
    job.run(lease(0));
    assert!(job.run(Command::SyncStream(listing(worker, &["a"]))).error.contains("finish its epoch"));
    job.tick(worker, 0, 3, true);
    assert_eq!(job.sync(listing(worker, &["a"])), [held("a", 5, false)]);
    assert!(job.run(lease(0)).lease.unwrap().pass_finished);
    assert!(job.run(lease(1)).conflict);
    let other = SyncStreamRequest { fingerprint: 1, ..listing(worker, &[]) };
    assert!(job.run(Command::SyncStream(other)).error.contains("another stream"));
    assert!(job.run(Command::SyncStream(listing(worker, &["a\n"]))).error.contains("control characters"));
}
