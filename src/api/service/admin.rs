//! The admin handler: looking at a cluster and changing it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_control::catalog::Catalog;
use evershard_control::job::Jobs;
use evershard_control::membership::Membership;
use evershard_control::placement::{FORWARDED_METADATA, Origin, Placement};
use evershard_control::scrub::Scrubs;
use evershard_node::group::VersionGate;
use evershard_proto::v1::admin_service_server::AdminService;
use evershard_proto::v1::{
    CreateTableRequest, DropTableReply, DropTableRequest, ErrorKind, GetNodeStatusRequest, GetNonFiniteReply,
    GetNonFiniteRequest, GetRoutingRequest, InitClusterReply, InitClusterRequest, NodeStatus,
    OpenSessionReply, OpenSessionRequest, RaiseVersionReply, RaiseVersionRequest, RenewSessionReply,
    RenewSessionRequest, Routing, ScrubReply, ScrubRequest, SetOptimizerRequest, SetRulesRequest,
    TableDescription, TransferLeaderReply, TransferLeaderRequest, UnsafeRecoverReply, UnsafeRecoverRequest,
};
use tonic::{Request, Response, Status};

use super::RequestError;
use super::status::StatusHandler;
use crate::access::{Tenant, set_subject};
use crate::service_macro::service;

/// Unless whoever asks for it says otherwise.
const SCRUB_WITHIN: Duration = Duration::from_mins(2);
const SCRUB_WITHIN_MAX: Duration = Duration::from_hours(24);

/// The admin service.
#[derive(Clone, new)]
#[allow(clippy::too_many_arguments)] // One per handle.
pub(super) struct AdminHandler {
    config: Arc<ServerConfig>,
    versions: Arc<VersionGate>,
    membership: Arc<Membership>,
    catalog: Arc<Catalog>,
    jobs: Arc<Jobs>,
    scrubs: Arc<Scrubs>,
    placement: Arc<Placement>,
    status: Arc<StatusHandler>,
}

service!(
    impl AdminService for AdminHandler {
        async fn init_cluster(
            &self,
            request: Request<InitClusterRequest>,
        ) -> Result<Response<InitClusterReply>, Status> {
            let cluster_id = self.membership.bootstrap.init_cluster(request.into_inner()).await?;
            Ok(Response::new(InitClusterReply { cluster_id }))
        }

        async fn get_routing(&self, request: Request<GetRoutingRequest>) -> Result<Response<Routing>, Status> {
            self.status.routing(request).await
        }

        async fn get_non_finite(
            &self,
            request: Request<GetNonFiniteRequest>,
        ) -> Result<Response<GetNonFiniteReply>, Status> {
            self.status.non_finite(&request)
        }

        async fn create_table(
            &self,
            request: Request<CreateTableRequest>,
        ) -> Result<Response<TableDescription>, Status> {
            set_subject(&request, |asked| asked.definition.iter().map(|table| table.name.as_str()).collect());
            let tenant = Tenant::of(&request);
            let mut definition = request
                .into_inner()
                .definition
                .ok_or_else(|| RequestError::new(ErrorKind::Invalid, "create_table needs a definition"))?;
            tenant.qualify(&mut definition.name)?;
            Ok(Response::new(tenant.local_table(self.catalog.create_table(definition).await?)))
        }

        async fn set_optimizer(
            &self,
            request: Request<SetOptimizerRequest>,
        ) -> Result<Response<TableDescription>, Status> {
            set_subject(&request, |asked| asked.name.clone());
            let (tenant, mut request) = (Tenant::of(&request), request.into_inner());
            tenant.qualify(&mut request.name).and(tenant.check_table(request.number))?;
            Ok(Response::new(tenant.local_table(self.catalog.set_optimizer(request).await?)))
        }

        async fn set_rules(
            &self,
            request: Request<SetRulesRequest>,
        ) -> Result<Response<TableDescription>, Status> {
            set_subject(&request, |asked| asked.name.clone());
            let (tenant, mut request) = (Tenant::of(&request), request.into_inner());
            tenant.qualify(&mut request.name).and(tenant.check_table(request.number))?;
            Ok(Response::new(tenant.local_table(self.catalog.set_rules(request).await?)))
        }

        async fn drop_table(
            &self,
            request: Request<DropTableRequest>,
        ) -> Result<Response<DropTableReply>, Status> {
            set_subject(&request, |asked| match asked.number {
                0 => format!("{} (lookup only)", asked.name),
                _ => asked.name.clone(),
            });
            let tenant = Tenant::of(&request);
            let DropTableRequest { mut name, number } = request.into_inner();
            tenant.qualify(&mut name).and(tenant.check_table(number))?;
            let number = match number {
                0 => self.catalog.find_table_to_drop(&name).await?,
                _ => {
                    self.catalog.drop_table(&name, number).await?;
                    number
                }
            };
            Ok(Response::new(DropTableReply { number }))
        }

        async fn open_session(
            &self,
            request: Request<OpenSessionRequest>,
        ) -> Result<Response<OpenSessionReply>, Status> {
            let follows_splits = request.metadata().contains_key(evershard_proto::SPLITS_METADATA);
            let tenant = Tenant::of(&request);
            let request = request.into_inner();
            tenant.check_worker(request.worker)?;
            let session = self.jobs.sessions.open_session(request, follows_splits, &tenant.scope).await?;
            Ok(Response::new(OpenSessionReply { session, lease_seconds: self.config.session_lease_seconds }))
        }

        async fn renew_session(
            &self,
            request: Request<RenewSessionRequest>,
        ) -> Result<Response<RenewSessionReply>, Status> {
            Tenant::of(&request).check_session(request.get_ref().session)?;
            self.jobs.sessions.renew(request.into_inner()).await?;
            Ok(Response::new(RenewSessionReply { lease_seconds: self.config.session_lease_seconds }))
        }

        async fn get_node_status(
            &self,
            request: Request<GetNodeStatusRequest>,
        ) -> Result<Response<NodeStatus>, Status> {
            self.status.node(request).await
        }

        async fn scrub(&self, request: Request<ScrubRequest>) -> Result<Response<ScrubReply>, Status> {
            let ScrubRequest { shards, repair, within_ms } = request.into_inner();
            // A digest reads every row: how long that may take, whoever asks knows best.
            let within = if within_ms == 0 { SCRUB_WITHIN } else { Duration::from_millis(u64::from(within_ms)) };
            let within = within.min(SCRUB_WITHIN_MAX);
            Ok(Response::new(self.scrubs.coordinator.scrub(&shards, repair, Instant::now() + within).await?))
        }

        async fn transfer_leader(
            &self,
            request: Request<TransferLeaderRequest>,
        ) -> Result<Response<TransferLeaderReply>, Status> {
            set_subject(&request, |asked| format!("{asked:?}"));
            let origin =
                if request.metadata().contains_key(FORWARDED_METADATA) { Origin::Peer } else { Origin::Operator };
            self.placement.mover.transfer(request.into_inner(), origin).await?;
            Ok(Response::new(TransferLeaderReply {}))
        }

        async fn raise_version(
            &self,
            request: Request<RaiseVersionRequest>,
        ) -> Result<Response<RaiseVersionReply>, Status> {
            let version = self.versions.raise_cluster_version(request.into_inner().version).await?;
            Ok(Response::new(RaiseVersionReply { version }))
        }

        async fn unsafe_recover(
            &self,
            request: Request<UnsafeRecoverRequest>,
        ) -> Result<Response<UnsafeRecoverReply>, Status> {
            set_subject(&request, |asked| format!("lost nodes {:?}", asked.lost_nodes));
            Ok(Response::new(self.membership.unsafe_recovery.unsafe_recover(request.into_inner()).await?))
        }
    }
);
