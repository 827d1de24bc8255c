//! The jobs of a fake node: every worker joins at the beginning, and may go on at once unless the test says otherwise. It shows what
//! workers come to, and leaves them without an answer as long as the test likes.
//!
//! Not here: steps that are summed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use evershard_proto::JOB_NUMBER_METADATA;
use evershard_proto::v1::job_service_server::JobService;
use evershard_proto::v1::*;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::{Request, Response, Status};

/// Clock, barriers and cursor.
pub(crate) type Tick = (u64, u64, Bytes);

/// What workers say and hear.
#[derive(Debug, Default)]
pub(crate) struct Jobs {
    /// Whoever asks finds no answer.
    pub(crate) is_silent: AtomicBool,
    /// Told of a question that finds none.
    pub(crate) unanswered: Notify,
    /// Other workers are waited for, for ever.
    pub(crate) waits: AtomicBool,
    /// Every tick that came.
    pub(crate) ticks: Mutex<Vec<Tick>>,
    /// The last one came from the middle of a step.
    pub(crate) is_in_mid_step: AtomicBool,
    /// The job number of every removal. The first one loses its reply, and the job is created again.
    removals: Mutex<Vec<String>>,
}

impl Jobs {
    async fn answer(&self) {
        if self.is_silent.load(Ordering::SeqCst) {
            self.unanswered.notify_one();
            std::future::pending::<()>().await;
        }
    }
}

/// The service.
#[derive(Debug, Clone)]
pub(crate) struct FakeJobs(pub(crate) Arc<Jobs>);

#[tonic::async_trait]
impl JobService for FakeJobs {
    async fn guard_tables(
        &self,
        _: Request<GuardTablesRequest>,
    ) -> Result<Response<GuardTablesReply>, Status> {
        Err(Status::unimplemented("not part of these tests"))
    }

    async fn create_job(&self, _: Request<CreateJobRequest>) -> Result<Response<JobDescription>, Status> {
        Ok(Response::new(JobDescription::default()))
    }

    async fn join_job(&self, request: Request<JoinJobRequest>) -> Result<Response<JoinJobReply>, Status> {
        let worker = WorkerIdentity { job: 1, rank: request.get_ref().rank, epoch: 1 };
        // No renewal comes while a test runs.
        let definition = JobDefinition {
            lease_ms: 24 * 3600 * 1000,
            aggregation: Aggregation::Apart.into(),
            ..Default::default()
        };
        let joined =
            JoinJobReply { worker: Some(worker), definition: Some(definition), ..Default::default() };
        Ok(Response::new(joined))
    }

    async fn tick(&self, request: Request<TickRequest>) -> Result<Response<TickReply>, Status> {
        let TickRequest { clock, barriers, cursor, in_mid_step, .. } = request.into_inner();
        self.0.is_in_mid_step.store(in_mid_step, Ordering::SeqCst);
        self.0.ticks.lock().push((clock, barriers, cursor));
        self.0.answer().await;
        let may_go_on = !self.0.waits.load(Ordering::SeqCst);
        Ok(Response::new(TickReply { may_go_on, ..Default::default() }))
    }

    async fn lease_partition(
        &self,
        _: Request<evershard_proto::v1::LeasePartitionRequest>,
    ) -> Result<Response<evershard_proto::v1::LeasePartitionReply>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn renew_worker(
        &self,
        _: Request<RenewWorkerRequest>,
    ) -> Result<Response<RenewWorkerReply>, Status> {
        self.0.answer().await;
        Ok(Response::new(RenewWorkerReply {}))
    }

    async fn arrive_at_step(
        &self,
        _: Request<ArriveAtStepRequest>,
    ) -> Result<Response<ArriveAtStepReply>, Status> {
        Err(Status::unimplemented("not part of these tests"))
    }

    async fn complete_step(
        &self,
        _: Request<CompleteStepRequest>,
    ) -> Result<Response<CompleteStepReply>, Status> {
        Err(Status::unimplemented("not part of these tests"))
    }

    async fn leave_job(&self, _: Request<LeaveJobRequest>) -> Result<Response<LeaveJobReply>, Status> {
        Err(Status::unimplemented("not part of these tests"))
    }

    async fn list_jobs(&self, _: Request<ListJobsRequest>) -> Result<Response<ListJobsReply>, Status> {
        let definition = Some(JobDefinition { name: "j".into(), ..Default::default() });
        let number = 7 + self.0.removals.lock().len() as u64;
        Ok(Response::new(ListJobsReply {
            jobs: vec![JobDescription { definition, number, ..Default::default() }],
        }))
    }

    async fn remove_job(
        &self,
        request: Request<RemoveJobRequest>,
    ) -> Result<Response<RemoveJobReply>, Status> {
        let number = request.metadata().get(JOB_NUMBER_METADATA).and_then(|number| number.to_str().ok());
        let mut removals = self.0.removals.lock();
        removals.push(number.unwrap_or_default().to_owned());
        if removals.len() == 1 {
            return Err(Status::unavailable("the reply was lost"));
        }
        Ok(Response::new(RemoveJobReply {}))
    }
}

#[tokio::test]
async fn a_retried_removal_names_the_job_that_it_found_first() {
    let (node, table) = crate::fake_node::one_node().await;
    table.client().remove_job("j").await.unwrap();
    for unknown in ["other", ""] {
        assert_eq!(table.client().remove_job(unknown).await.unwrap_err().kind(), ErrorKind::UnknownJob);
    }
    assert_eq!(*node.state.jobs.removals.lock(), ["7", "7"]);
}
