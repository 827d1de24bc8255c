//! A stream's partitions through the commands of a job.

use std::collections::HashSet;

use evershard_proto::limits::JOB_STATE_BYTES_MAX;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    CreateJob, DataPass, EndWorker, IncrementalSync, JobDefinition, JoinMetaJob, LeasePartitionRequest,
    MetaCommand, PartitionFingerprint, PartitionProgress, RecordTick, WorkerIdentity,
};
use prost::Message;

use super::*;
use crate::capacity::WORKER_BYTES;
use crate::state::apply;
use crate::stream_changes::Sent;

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

    fn with_fingerprints() -> Self {
        let mut job = Job::new();
        job.0.cluster_version = CLUSTER_VERSION_STREAM_FINGERPRINTS;
        job
    }

    fn data(&self) -> &JobData {
        self.0.jobs[0].data.as_ref().unwrap()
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

    /// Like the meta leader. Returns the names of the partitions that the worker holds afterwards.
    fn serve(&mut self, mut request: SyncStreamRequest) -> Result<Vec<String>, Refusal> {
        request.removals =
            self.0.jobs[0].data.as_ref().and_then(|data| data.stream).map_or(0, |it| it.removals);
        let unlogged = prepare(&self.0, &self.0.jobs[0], &mut request)?;
        let reply = unlogged.unwrap_or_else(|| self.run(Command::SyncStream(request)).stream.unwrap());
        Ok(reply.held.into_iter().map(|one| one.name).collect())
    }

    /// Adds a job whose cursor leaves about this many bytes of the limit on all jobs.
    fn leave_bytes(&mut self, free: usize) {
        let used = self.data().encoded_len() + 3 * WORKER_BYTES;
        let cursor = vec![0; JOB_STATE_BYTES_MAX - used - free].into();
        let workers = vec![MetaWorker { cursor, ..MetaWorker::default() }];
        self.0.jobs.push(MetaJob { number: 99, workers, ..MetaJob::default() });
    }

    fn tick(&mut self, worker: WorkerIdentity, partition: u32, offset: u64, finished: bool) -> String {
        let clock = self.0.jobs[0].workers[worker.rank as usize].clock + 1;
        let progress =
            vec![PartitionProgress { partition, offset, finished, fingerprint: fingerprint(offset) }];
        self.run(Command::Tick(RecordTick { worker: Some(worker), clock, progress, ..RecordTick::default() }))
            .error
    }

    fn seek(&mut self, offset: u64) -> MetaOutcome {
        self.run(Command::SeekStream(SeekStreamRequest { job: "ml".into(), partition: "a".into(), offset }))
    }
}

/// Each partition has the offsets 5 to 9.
fn listing(worker: WorkerIdentity, names: &[&str]) -> SyncStreamRequest {
    let seen = |name: &&str| SourcePartition { name: (*name).into(), first: 5, end: 10, unavailable: false };
    let seen = names.iter().map(seen).collect();
    SyncStreamRequest { worker: Some(worker), seen, ..SyncStreamRequest::default() }
}

fn numbered(worker: WorkerIdentity, numbers: std::ops::Range<usize>, removals: u64) -> SyncStreamRequest {
    let names: Vec<String> = numbers.map(|number| number.to_string()).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    SyncStreamRequest { removals, ..listing(worker, &names) }
}

fn fingerprint(offset: u64) -> Option<PartitionFingerprint> {
    (offset > 0).then_some(PartitionFingerprint { origin: 1, content: offset })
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

#[test]
fn a_fingerprint_commits_with_its_offset_and_a_seek_clears_it() {
    let mut job = Job::with_fingerprints();
    let worker = job.join(0);
    job.sync(listing(worker, &["a"]));
    job.tick(worker, 0, 6, false);
    assert_eq!(job.data().open.first().unwrap().fingerprint, fingerprint(6));
    job.seek(8);
    job.tick(worker, 0, 7, false);
    assert_eq!(
        (job.data().open.first().unwrap().offset, job.data().open.first().unwrap().fingerprint),
        (8, None)
    );
    // Only the first report after the seek lowers the end.
    for end in [9, 8] {
        let mut shorter = listing(worker, &["a"]);
        shorter.seen[0].end = end;
        keep_news(&job.0.jobs[0], &mut shorter);
        job.sync(shorter);
        assert_eq!(job.data().open.first().unwrap().end, 9);
    }
}

#[test]
fn a_forgotten_partition_returns_at_its_offset_until_many_others_were_added() {
    let mut job = Job::with_fingerprints();
    let worker = job.join(0);
    job.sync(listing(worker, &["a"]));
    job.tick(worker, 0, 10, false);
    let gone = SyncStreamRequest { gone: vec![0], wants_all: true, ..listing(worker, &[]) };
    let reply = job.run(Command::SyncStream(gone)).stream.unwrap();
    assert_eq!((reply.open.len(), reply.forgotten[0].fingerprint), (0, fingerprint(10)));
    let returned = SyncStreamRequest { removals: 1, returned: vec![0], ..listing(worker, &["a"]) };
    assert_eq!(job.sync(returned), [held("a", 10, false)]);
    assert_eq!(
        (job.data().open.first().unwrap().fingerprint, job.data().forgotten.len()),
        (fingerprint(10), 0)
    );
    job.sync(SyncStreamRequest { gone: vec![1], ..listing(worker, &[]) });
    let additions = REMEMBERED_FOR_ADDITIONS as usize;
    job.sync(numbered(worker, 1..additions, 2));
    assert_eq!(job.data().forgotten.len(), 1);
    job.sync(numbered(worker, 0..additions, 2));
    assert_eq!(job.data().forgotten.len(), 0);
}

#[test]
fn a_full_stream_adds_partitions_once_others_are_removed() {
    let mut job = Job::with_fingerprints();
    let worker = job.join(0);
    job.sync(numbered(worker, 0..OPEN_PARTITIONS_MAX, 0));
    job.tick(worker, 0, 10, false);
    let full = SyncStreamRequest { gone: vec![0], ..listing(worker, &["a"]) };
    assert_eq!(job.sync(full).len(), OPEN_PARTITIONS_MAX - 1);
    assert_eq!(job.data().forgotten.len(), 1);
    let after = job.sync(SyncStreamRequest { removals: 1, ..listing(worker, &["a"]) });
    assert_eq!((after.last(), job.data().forgotten.len()), (Some(&held("a", 0, false)), 0));
}

#[test]
fn a_full_stream_restarts_at_every_cluster_version() {
    for mut job in [Job::new(), Job::with_fingerprints()] {
        let workers = [job.join(0), job.join(1)];
        for worker in workers {
            job.serve(numbered(worker, 0..OPEN_PARTITIONS_MAX - 1, 0)).unwrap();
            assert_eq!(job.tick(worker, worker.rank, 10, false), "");
        }
        // The first two are replaced by three, and each worker can remove one.
        let workers = [job.join(0), job.join(1)];
        let replaced = |worker| numbered(worker, 2..OPEN_PARTITIONS_MAX + 2, 0);
        for worker in workers {
            assert_eq!(job.serve(replaced(worker)).unwrap()[0], worker.rank.to_string());
            job.serve(SyncStreamRequest { gone: vec![worker.rank], ..replaced(worker) }).unwrap();
        }
        let held: HashSet<String> = workers.iter().flat_map(|it| job.serve(replaced(*it)).unwrap()).collect();
        assert!(held == replaced(workers[0]).seen.into_iter().map(|seen| seen.name).collect());
        let (kind, what) = job.serve(numbered(workers[0], 1..OPEN_PARTITIONS_MAX + 2, 0)).unwrap_err();
        assert!(kind == ErrorKind::Invalid && what.contains("its source lists 16385"), "{what}");
    }
}

#[test]
fn a_stream_restarts_while_all_jobs_together_are_at_their_limit() {
    for mut job in [Job::new(), Job::with_fingerprints()] {
        let [old, new, more] = ["a".repeat(200), "b".repeat(150), "c".repeat(150)];
        let worker = job.join(0);
        job.serve(listing(worker, &[&old])).unwrap();
        job.tick(worker, 0, 10, false);
        // As after a restore: leasing the partition takes bytes.
        job.0.jobs[0].data = crate::partitions::committed(&job.0.jobs[0]);
        job.leave_bytes(0);
        let worker = job.join(0);
        assert_eq!(job.serve(listing(worker, &[&new])).unwrap(), std::slice::from_ref(&old));
        job.serve(SyncStreamRequest { gone: vec![0], ..listing(worker, &[]) }).unwrap();
        assert_eq!(job.serve(listing(worker, &[&new])).unwrap(), std::slice::from_ref(&new));
        assert_eq!(job.serve(listing(worker, &[&new, &more])).unwrap_err().0, ErrorKind::TooLarge);
    }
}

#[test]
fn a_partition_that_is_unavailable_at_the_start_begins_at_its_first_offset() {
    let mut job = Job::with_fingerprints();
    let worker = job.join(0);
    let seen = vec![SourcePartition { name: "a".into(), unavailable: true, ..SourcePartition::default() }];
    let unavailable = SyncStreamRequest { seen, ..listing(worker, &[]) };
    for _ in 0..2 {
        assert_eq!(job.sync(unavailable.clone()), [held("a", 0, false)]);
    }
    assert_eq!(job.sync(listing(worker, &["a"])), [held("a", 5, false)]);
}

#[test]
fn an_older_cluster_stores_nothing_new() {
    let (mut old, mut new) = (Job::new(), Job::with_fingerprints());
    for job in [&mut old, &mut new] {
        let worker = job.join(0);
        job.sync(listing(worker, &["a", "b", "c"]));
        job.seek(6);
        job.tick(worker, 1, 7, false);
        job.tick(worker, 2, 10, false);
        job.sync(SyncStreamRequest { gone: vec![2], ..listing(worker, &[]) });
    }
    assert_ne!(new.data(), old.data());
}

#[test]
fn a_large_stream_is_sent_in_pages_and_then_only_its_changes() {
    let (mut job, mut sent) = (Job::new(), Sent::default());
    job.0.cluster_version = CLUSTER_VERSION_IDENTITY;
    let (worker, page) = (job.join(0), OPEN_PARTITIONS_MAX);
    let request = |numbers, listed: usize, omits_firsts| {
        let incremental = IncrementalSync { listed: listed as u64, omits_firsts, ..Default::default() };
        SyncStreamRequest { incremental: Some(incremental), ..numbered(worker, numbers, 0) }
    };
    assert!(
        job.serve(request(0..1, STREAM_PARTITIONS_MAX + 1, false)).unwrap_err().1.contains("lists 524289")
    );
    assert!(job.serve(request(0..1, page + 2, true)).unwrap_err().1.contains("first offset"));
    job.serve(request(0..page, page + 2, false)).unwrap();
    job.serve(request(page..page + 2, page + 2, false)).unwrap();
    let mut reply = |job: &Job, since: u64| {
        let reply = sent.reply(&job.0.jobs[0], &worker, since, since + 1);
        let changes = reply.changes.unwrap();
        (reply.held.len(), changes.continues, changes.has_more)
    };
    assert_eq!(
        [0, 1, 2].map(|since| reply(&job, since)),
        [(page, false, true), (2, true, false), (0, true, false)]
    );
    job.tick(worker, 7, 10, false);
    assert_eq!(reply(&job, 3), (1, true, false));
    job.join(1);
    assert_eq!(reply(&job, 4), (page / 2 + 1, true, false), "these are now due to the other worker");
    assert_eq!(reply(&job, 4), (page, false, true), "the last reply was lost");
}
