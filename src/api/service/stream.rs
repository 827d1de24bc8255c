//! `StreamService`.

use std::sync::Arc;

use derive_new::new;
use evershard_control::job::Jobs;
use evershard_proto::v1::stream_service_server::StreamService;
use evershard_proto::v1::{
    AwaitDemandReply, AwaitDemandRequest, SeekStreamReply, SeekStreamRequest, SyncStreamReply,
    SyncStreamRequest,
};
use tonic::{Request, Response, Status};

use crate::access::{Tenant, set_subject};
use crate::service_macro::service;

#[derive(new)]
pub(crate) struct StreamHandler {
    jobs: Arc<Jobs>,
}

service!(
    impl StreamService for StreamHandler {
        async fn sync_stream(
            &self,
            request: Request<SyncStreamRequest>,
        ) -> Result<Response<SyncStreamReply>, Status> {
            Tenant::of(&request).check_worker(request.get_ref().worker)?;
            self.jobs.driver.settle(request.get_ref().worker).await?;
            Ok(Response::new(self.jobs.streams.sync(request.into_inner()).await?))
        }

        async fn await_demand(
            &self,
            request: Request<AwaitDemandRequest>,
        ) -> Result<Response<AwaitDemandReply>, Status> {
            Tenant::of(&request).check_worker(request.get_ref().worker)?;
            let wanted = self.jobs.streams.await_demand(request.into_inner()).await?;
            Ok(Response::new(AwaitDemandReply { wanted }))
        }

        async fn seek_stream(
            &self,
            request: Request<SeekStreamRequest>,
        ) -> Result<Response<SeekStreamReply>, Status> {
            set_subject(&request, |asked| format!("{} ({} to {})", asked.job, asked.partition, asked.offset));
            let (tenant, mut request) = (Tenant::of(&request), request.into_inner());
            tenant.qualify(&mut request.job)?;
            self.jobs.streams.seek(request).await?;
            Ok(Response::new(SeekStreamReply {}))
        }
    }
);
