//! What the fake node says of jobs, rows and checkpoints.

use bytes::Bytes;
use evershard_proto::key::key_of;
use evershard_proto::v1::checkpoint_service_server::CheckpointService;
use evershard_proto::v1::create_checkpoint_event::Event as Created;
use evershard_proto::v1::exchange_reply::Reply;
use evershard_proto::v1::exchange_request::Request as Asked;
use evershard_proto::v1::job_service_server::JobService;
use evershard_proto::v1::parameter_service_server::ParameterService;
use evershard_proto::v1::restore_checkpoint_event::Event as Restored;
use evershard_proto::v1::{self as pb};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::fake_node::FakeNode;

type Events<T> = UnboundedReceiverStream<Result<T, Status>>;

fn events<T>(events: impl IntoIterator<Item = T>) -> Response<Events<T>> {
    let (sender, stream) = mpsc::unbounded_channel();
    for event in events {
        sender.send(Ok(event)).expect("the stream is here");
    }
    Response::new(UnboundedReceiverStream::new(stream))
}

fn fails<T>(status: Status) -> Response<Events<T>> {
    let (sender, stream) = mpsc::unbounded_channel();
    sender.send(Err(status)).expect("the stream is here");
    Response::new(UnboundedReceiverStream::new(stream))
}

fn not_scripted<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("not in this script"))
}

fn floats(floats: &[f32]) -> Bytes {
    floats.iter().flat_map(|float| float.to_le_bytes()).collect()
}

/// The rows of ids 41 and 42 of table 3, whole.
fn scan() -> Reply {
    let keys: Bytes = [41, 42].iter().flat_map(|id| key_of(3, *id).to_le_bytes()).collect();
    let rows = floats(&[0.5, 1.0, 1.5, 2.0, 2.5, 3.0, 3.5, 4.0]);
    let crc32 = crc32fast::hash(&[&keys[..], &rows[..]].concat());
    Reply::Scan(pb::ScanReply { index: 8, keys, rows, next_key: None, crc32, ..Default::default() })
}

#[tonic::async_trait]
impl ParameterService for FakeNode {
    type ExchangeStream = Events<pb::ExchangeReply>;

    async fn exchange(
        &self,
        request: Request<Streaming<pb::ExchangeRequest>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let (replies, stream) = mpsc::unbounded_channel();
        let mut requests = request.into_inner();
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                let reply = match request.request {
                    Some(Asked::Scan(_)) => scan(),
                    // Of a table that is cleared.
                    Some(Asked::Push(_)) => {
                        Reply::Push(pb::PushReply { index: 9, applied_index: 9, ..Default::default() })
                    }
                    other => panic!("not in this script: {other:?}"),
                };
                // The client may be gone.
                let _heard = replies.send(Ok(pb::ExchangeReply { id: request.id, reply: Some(reply) }));
            }
        });
        Ok(Response::new(UnboundedReceiverStream::new(stream)))
    }

    async fn pull(&self, _: Request<pb::PullRequest>) -> Result<Response<pb::PullReply>, Status> {
        let rows = floats(&[0.5, -1.0, 0.0, 0.25]);
        let rows_crc32 = crc32fast::hash(&rows);
        let (exists, changed) = (Bytes::from_static(&[1]), Bytes::new());
        Ok(Response::new(pb::PullReply { index: 8, rows, exists, rows_crc32, changed, encoding: 0 }))
    }

    async fn push(&self, _: Request<pb::PushRequest>) -> Result<Response<pb::PushReply>, Status> {
        not_scripted()
    }

    async fn push_pull(
        &self,
        _: Request<pb::PushPullRequest>,
    ) -> Result<Response<pb::PushPullReply>, Status> {
        not_scripted()
    }

    async fn report_non_finite(
        &self,
        _: Request<pb::NonFiniteReport>,
    ) -> Result<Response<pb::NonFiniteReportReply>, Status> {
        not_scripted()
    }
}

#[tonic::async_trait]
impl JobService for FakeNode {
    async fn guard_tables(
        &self,
        _: Request<pb::GuardTablesRequest>,
    ) -> Result<Response<pb::GuardTablesReply>, Status> {
        Err(Status::unimplemented("not part of these tests"))
    }

    async fn list_jobs(
        &self,
        _: Request<pb::ListJobsRequest>,
    ) -> Result<Response<pb::ListJobsReply>, Status> {
        let definition = pb::JobDefinition {
            name: "ml".into(),
            workers: 2,
            staleness: 2,
            lease_ms: 5000,
            checkpoints: Some(pb::CheckpointSchedule {
                url: "file:///ckpt".into(),
                every_ms: 600_000,
                every_steps: 5000,
                keep_last: 12,
            }),
            ..Default::default()
        };
        let scheduled = pb::ScheduledCheckpoints {
            paused: String::new(),
            name: "ml-000003".into(),
            step: 5,
            age_ms: 300_000,
            failure: "file:///ckpt: cannot write files/x.run: No space left on device".into(),
            failure_age_ms: 60_000,
        };
        let worker = |rank, clock, state: pb::WorkerState| pb::WorkerDescription {
            rank,
            state: state.into(),
            epoch: 4,
            clock,
            name: format!("host-{rank}"),
            waits_for: if rank == 0 { vec![1] } else { Vec::new() },
            ..Default::default()
        };
        let workers = vec![worker(0, 9, pb::WorkerState::Live), worker(1, 7, pb::WorkerState::Live)];
        let job = pb::JobDescription {
            definition: Some(definition),
            workers,
            number: 3,
            scheduled: Some(scheduled),
            ..Default::default()
        };
        Ok(Response::new(pb::ListJobsReply { jobs: vec![job] }))
    }

    async fn remove_job(
        &self,
        asked: Request<pb::RemoveJobRequest>,
    ) -> Result<Response<pb::RemoveJobReply>, Status> {
        assert_eq!(asked.get_ref().name, "ml");
        assert_eq!(asked.metadata().get(evershard_proto::JOB_NUMBER_METADATA).unwrap(), "3");
        Ok(Response::new(pb::RemoveJobReply {}))
    }

    async fn create_job(
        &self,
        _: Request<pb::CreateJobRequest>,
    ) -> Result<Response<pb::JobDescription>, Status> {
        not_scripted()
    }

    async fn join_job(&self, _: Request<pb::JoinJobRequest>) -> Result<Response<pb::JoinJobReply>, Status> {
        not_scripted()
    }

    async fn tick(&self, _: Request<pb::TickRequest>) -> Result<Response<pb::TickReply>, Status> {
        not_scripted()
    }

    async fn arrive_at_step(
        &self,
        _: Request<pb::ArriveAtStepRequest>,
    ) -> Result<Response<pb::ArriveAtStepReply>, Status> {
        not_scripted()
    }

    async fn complete_step(
        &self,
        _: Request<pb::CompleteStepRequest>,
    ) -> Result<Response<pb::CompleteStepReply>, Status> {
        not_scripted()
    }

    async fn lease_partition(
        &self,
        _: Request<pb::LeasePartitionRequest>,
    ) -> Result<Response<pb::LeasePartitionReply>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn renew_worker(
        &self,
        _: Request<pb::RenewWorkerRequest>,
    ) -> Result<Response<pb::RenewWorkerReply>, Status> {
        not_scripted()
    }

    async fn leave_job(
        &self,
        _: Request<pb::LeaveJobRequest>,
    ) -> Result<Response<pb::LeaveJobReply>, Status> {
        not_scripted()
    }
}

#[tonic::async_trait]
impl CheckpointService for FakeNode {
    type RestoreJobStream = Events<pb::RestoreCheckpointEvent>;
    type RewindJobStream = Events<pb::RestoreCheckpointEvent>;

    async fn rewind_job(
        &self,
        _: Request<pb::RewindJobRequest>,
    ) -> Result<Response<Self::RewindJobStream>, Status> {
        not_scripted()
    }

    type ForkJobStream = Events<pb::RestoreCheckpointEvent>;

    async fn fork_job(
        &self,
        _: Request<pb::ForkJobRequest>,
    ) -> Result<Response<Self::ForkJobStream>, Status> {
        not_scripted()
    }

    async fn restore_job(
        &self,
        _: Request<pb::RestoreJobRequest>,
    ) -> Result<Response<Self::RestoreJobStream>, Status> {
        Err(Status::unimplemented("only workers call it"))
    }

    async fn cluster_schedule(
        &self,
        _: Request<pb::ClusterScheduleRequest>,
    ) -> Result<Response<pb::JobDescription>, Status> {
        Ok(Response::new(pb::JobDescription::default()))
    }

    type GetReachStream = tonic::codegen::BoxStream<pb::Reach>;

    async fn get_reach(
        &self,
        _: Request<pb::ReplayCheckpointRequest>,
    ) -> Result<tonic::Response<Self::GetReachStream>, tonic::Status> {
        Err(tonic::Status::unimplemented("no archive"))
    }

    type CreateCheckpointStream = Events<pb::CreateCheckpointEvent>;
    type RestoreCheckpointStream = Events<pb::RestoreCheckpointEvent>;
    type ReplayCheckpointStream = Events<pb::ReplayCheckpointEvent>;

    async fn replay_checkpoint(
        &self,
        _: Request<pb::ReplayCheckpointRequest>,
    ) -> Result<Response<Self::ReplayCheckpointStream>, Status> {
        not_scripted()
    }

    async fn create_checkpoint(
        &self,
        asked: Request<pb::CreateCheckpointRequest>,
    ) -> Result<Response<Self::CreateCheckpointStream>, Status> {
        match asked.get_ref().name.as_str() {
            // As a node hears it of a leader that died, and passes it on.
            "broken-off" => return Ok(fails(Status::unknown("h2 protocol error: error reading a body"))),
            "leaderless" => {
                let kind = pb::ErrorKind::NotLeader.into();
                let detail = pb::ErrorDetail { kind, ..Default::default() }.encode_to_vec();
                return Ok(fails(Status::with_details(Code::Unavailable, "nobody leads", detail.into())));
            }
            _ => {}
        }
        let shards = vec![pb::ShardCut { shard: 0, group: 1, index: 8, node: 1, above: 0 }];
        let cut = Created::Cut(pb::CheckpointCut { hold_ms: 1.5, shards: shards.clone() });
        let done = pb::CheckpointDone {
            name: asked.into_inner().name,
            bytes_total: 4096,
            bytes_added: 1024,
            hold_ms: 1.5,
            wait_ms: 20.0,
            shards,
            ..Default::default()
        };
        let event = |event| pb::CreateCheckpointEvent { event: Some(event) };
        Ok(events([cut, Created::Done(done)].map(event)))
    }

    async fn restore_checkpoint(
        &self,
        asked: Request<pb::RestoreCheckpointRequest>,
    ) -> Result<Response<Self::RestoreCheckpointStream>, Status> {
        let asked = asked.into_inner();
        let digest = "0".repeat(32);
        let tables =
            vec![pb::RestoredTable { name: "items".into(), number: 3, rows: 100, bytes: 3200, digest }];
        let jobs = vec!["ml".to_owned()];
        let plan = pb::RestorePlan {
            incomplete: Vec::new(),
            dropped_tables: Vec::new(),
            deleted_runs: Vec::new(),
            rows: 100,
            bytes: 4096,
            shards: 1,
            replicas: 2,
            tables: tables.clone(),
            jobs: jobs.clone(),
            replaced_tables: 2,
            fenced_workers: 2,
        };
        let done = pb::RestoreDone {
            incomplete: Vec::new(),
            name: asked.name,
            shards: 1,
            replicas: 2,
            rows: 100,
            bytes: 3200,
            tables,
            jobs,
            away_ms: 12.5,
            deleted_runs: Vec::new(),
        };
        let mut all = vec![Restored::Plan(plan)];
        if !asked.dry_run {
            all.extend([Restored::Committed(pb::RestoreCommitted {}), Restored::Done(done)]);
        }
        Ok(events(all.into_iter().map(|event| pb::RestoreCheckpointEvent { event: Some(event) })))
    }
}
