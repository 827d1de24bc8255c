//! `LocalStateService`.

use std::sync::Arc;

use derive_new::new;
use evershard_control::job::Jobs;
use evershard_proto::v1::local_state_service_server::LocalStateService;
use evershard_proto::v1::{
    ReadLocalStateReply, ReadLocalStateRequest, SetLocalStateReply, SetLocalStateRequest,
    WatchLocalStateReply, WatchLocalStateRequest,
};
use evershard_storage::mutants::Mutant;
use tonic::{Request, Response, Status};

use crate::access::Tenant;
use crate::service_macro::service;

#[derive(new)]
pub(crate) struct LocalStateHandler {
    jobs: Arc<Jobs>,
}

service!(
    impl LocalStateService for LocalStateHandler {
        async fn watch_local_state(
            &self,
            request: Request<WatchLocalStateRequest>,
        ) -> Result<Response<WatchLocalStateReply>, Status> {
            Tenant::of(&request).check_worker(request.get_ref().worker)?;
            self.jobs.driver.settle(request.get_ref().worker).await?;
            Ok(Response::new(self.jobs.local_states.watch(request.into_inner()).await?))
        }

        async fn read_local_state(
            &self,
            request: Request<ReadLocalStateRequest>,
        ) -> Result<Response<ReadLocalStateReply>, Status> {
            let tenant = Tenant::of(&request);
            let ReadLocalStateRequest { mut job, wanted_clock, mirrored_rank } = request.into_inner();
            tenant.qualify(&mut job)?;
            self.jobs.driver.settle_all().await;
            let mut reply = self.jobs.local_states.read(&job, wanted_clock).await?;
            if let Some(rank) = mirrored_rank {
                reply.mirrored = self.jobs.mirrors.pending(&job, rank).await;
            }
            Ok(Response::new(reply))
        }

        async fn set_local_state(
            &self,
            request: Request<SetLocalStateRequest>,
        ) -> Result<Response<SetLocalStateReply>, Status> {
            if !Mutant::LocalStateUnchecked.is_on() {
                Tenant::of(&request).check_worker(request.get_ref().worker)?;
            }
            self.jobs.driver.settle(request.get_ref().worker).await?;
            self.jobs.local_states.set(request.into_inner()).await?;
            Ok(Response::new(SetLocalStateReply {}))
        }
    }
);
