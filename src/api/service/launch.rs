//! `LaunchService`.

use std::sync::Arc;

use derive_new::new;
use evershard_control::job::Jobs;
use evershard_proto::v1::launch_service_server::LaunchService;
use evershard_proto::v1::{AttendRequest, CheckSeatingReply, Seating, Standing};
use tonic::{Request, Response, Status};

use crate::access::Tenant;
use crate::service_macro::service;

#[derive(new)]
pub(crate) struct LaunchHandler {
    jobs: Arc<Jobs>,
}

service!(
    impl LaunchService for LaunchHandler {
        async fn attend(&self, request: Request<AttendRequest>) -> Result<Response<Standing>, Status> {
            let tenant = Tenant::of(&request);
            let mut request = request.into_inner();
            tenant.qualify(&mut request.name)?;
            Ok(Response::new(self.jobs.launches.attend(request).await?))
        }

        async fn check_seating(&self, request: Request<Seating>) -> Result<Response<CheckSeatingReply>, Status> {
            let tenant = Tenant::of(&request);
            let mut seating = request.into_inner();
            tenant.qualify(&mut seating.launch)?;
            self.jobs.launches.check_seating(&seating).await?;
            Ok(Response::new(CheckSeatingReply {}))
        }
    }
);
