//! The gRPC handlers of `StepService`.

use std::sync::Arc;

use derive_new::new;
use evershard_proto::limits::{SHARDS_MAX, WORKERS_MAX};
use evershard_proto::v1::step_service_server::StepService;
use evershard_proto::v1::{
    ErrorKind, FinishStepReply, FinishStepRequest, RelayStepReply, RelayStepRequest, StepRequest,
};
use evershard_storage::mutants::Mutant;
use futures_util::future::try_join_all;
use tonic::{Request, Response, Status};

use super::ParameterDoor;
use crate::error::RequestError;
use crate::job::StepDriver;

/// How long one call waits for a step to be applied.
const WAIT_MS: u32 = 500;

#[derive(new)]
pub(crate) struct StepHandler {
    driver: Arc<StepDriver>,
    shards: ParameterDoor,
}

impl StepHandler {
    /// Returns the group and its log index if it has applied the step.
    async fn relay_to(
        &self,
        group: u64,
        request: &RelayStepRequest,
    ) -> Result<Option<(u64, u64)>, RequestError> {
        for one in &request.workers {
            tokio::task::consume_budget().await;
            let parts = one.manifest.iter().flat_map(|parts| {
                let from = parts.groups.partition_point(|other| *other < group);
                let count = parts.groups[from..].iter().take_while(|other| **other == group).count();
                parts.checksums.iter().skip(from).take(count).copied()
            });
            let step = StepRequest {
                group,
                worker: one.worker,
                step: request.step,
                parts: parts.collect(),
                publication: request.publication.clone(),
                wait_ms: WAIT_MS,
            };
            let reply = self.shards.step(step).await?;
            if reply.applied {
                return Ok(Some((group, reply.applied_index)));
            }
            let lacks_own = !reply.missing.is_empty() && !Mutant::PublishUnverified.is_on();
            if lacks_own || (request.publication.is_some() && !reply.under_way) {
                return Err(RequestError::new(
                    ErrorKind::Unavailable,
                    format!("group {group} lacks parts of the step"),
                ));
            }
        }
        Ok(None)
    }
}

#[tonic::async_trait]
impl StepService for StepHandler {
    async fn finish_step(
        &self,
        request: Request<FinishStepRequest>,
    ) -> Result<Response<FinishStepReply>, Status> {
        Ok(Response::new(self.driver.finish(request.into_inner()).await?))
    }

    async fn relay_step(
        &self,
        request: Request<RelayStepRequest>,
    ) -> Result<Response<RelayStepReply>, Status> {
        self.shards.recovery.expect_same(request.metadata())?;
        let request = request.get_ref();
        if request.cluster_id != (self.shards.known)().cluster_id {
            return Err(
                RequestError::new(ErrorKind::WrongCluster, "the step belongs to another cluster").into()
            );
        }
        if request.groups.len() > SHARDS_MAX as usize || request.workers.len() > WORKERS_MAX as usize {
            return Err(RequestError::new(ErrorKind::TooLarge, "too many groups or workers").into());
        }
        let applied = try_join_all(request.groups.iter().map(|group| self.relay_to(*group, request))).await?;
        Ok(Response::new(RelayStepReply { applied: applied.into_iter().flatten().collect() }))
    }
}
