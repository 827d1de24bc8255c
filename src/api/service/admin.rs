//! The admin door: looking at a cluster and changing it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_proto::v1::admin_service_server::AdminService;
use evershard_proto::v1::{
    CreateTableRequest, DropTableReply, DropTableRequest, ErrorKind, GetNodeStatusRequest, GetNonFiniteReply,
    GetNonFiniteRequest, GetRoutingRequest, InitClusterReply, InitClusterRequest, NodeStatus,
    OpenSessionReply, OpenSessionRequest, RaiseVersionReply, RaiseVersionRequest, RenewSessionReply,
    RenewSessionRequest, Routing, ScrubReply, ScrubRequest, SetOptimizerRequest, TableDescription,
    TransferLeaderReply, TransferLeaderRequest, UnsafeRecoverReply, UnsafeRecoverRequest, WorkerIdentity,
};
use tonic::{Request, Response, Status};

use super::non_finite::of_replica;
use super::{NamespaceHandler, RequestError};
use crate::api::access::{Tenant, set_subject};
use crate::config::ServerConfig;
use crate::control::backup::Archive;
use crate::control::catalog::Catalog;
use crate::control::job::Sessions;
use crate::control::membership::{Bootstrap, UnsafeRecovery};
use crate::control::placement::{FORWARDED_METADATA, LeaderMover, Origin};
use crate::control::scrub::ScrubCoordinator;
use crate::node::group::VersionGate;
use crate::node::peer::{BRIEF_METADATA, Liveness, PeerClients, RecoveryEpoch};
use crate::node::replica::{MetaView, Replicas, StatusReporter};
use crate::node::routing::routing_table;

/// Unless whoever asks for it says otherwise.
const SCRUB_WITHIN: Duration = Duration::from_secs(120);
const SCRUB_WITHIN_MAX: Duration = Duration::from_secs(86_400);

/// The admin service.
#[derive(Clone, new)]
#[allow(clippy::too_many_arguments)] // One per handle.
pub struct AdminDoor {
    config: Arc<ServerConfig>,
    replicas: Arc<Replicas>,
    peers: Arc<PeerClients>,
    recovery: RecoveryEpoch,
    archive: Arc<Archive>,
    liveness: Arc<Liveness>,
    view: Arc<MetaView>,
    reporter: Arc<StatusReporter>,
    versions: Arc<VersionGate>,
    bootstrap: Arc<Bootstrap>,
    unsafe_recovery: Arc<UnsafeRecovery>,
    catalog: Arc<Catalog>,
    sessions: Arc<Sessions>,
    scrubs: Arc<ScrubCoordinator>,
    mover: Arc<LeaderMover>,
    namespaces: NamespaceHandler,
}

impl AdminDoor {
    async fn renew(&self, session: u64) -> Result<(), RequestError> {
        let error = match self.sessions.renew_session_here(session) {
            Ok(()) => return Ok(()),
            Err(error) => error,
        };
        let leader = error.0.leader_address.clone();
        if error.kind() != ErrorKind::NotLeader || leader.is_empty() || leader == self.config.advertise {
            return Err(error);
        }
        let mut client = self.peers.admin(&leader)?;
        match client.renew_session(RenewSessionRequest { session }).await {
            Ok(_) => Ok(()),
            Err(status) => Err(RequestError::from_status(&status)),
        }
    }
}

#[tonic::async_trait]
impl AdminService for AdminDoor {
    async fn init_cluster(
        &self,
        request: Request<InitClusterRequest>,
    ) -> Result<Response<InitClusterReply>, Status> {
        let cluster_id = self.bootstrap.init_cluster(request.into_inner()).await?;
        Ok(Response::new(InitClusterReply { cluster_id }))
    }

    async fn get_routing(&self, request: Request<GetRoutingRequest>) -> Result<Response<Routing>, Status> {
        self.view.require_cluster()?;
        if request.get_ref().confirmed {
            self.view.confirm_meta_state().await?;
        }
        let leaders = self.view.leaders();
        // The epoch first: a table is never said to be newer than it is.
        let recovery_epoch = self.recovery.get();
        let table = routing_table(&self.view.meta_state(), &leaders, |node| self.liveness.hears_of(node));
        Ok(Response::new(Tenant::of(&request).local_routing(Routing { recovery_epoch, ..table })))
    }

    async fn get_non_finite(
        &self,
        request: Request<GetNonFiniteRequest>,
    ) -> Result<Response<GetNonFiniteReply>, Status> {
        let table = request.get_ref().table;
        Tenant::of(&request).check_table(table)?;
        let state = self.view.meta_state();
        let workers = state.sessions.iter().filter_map(|known| Some((known.session, known.worker?)));
        let workers: HashMap<u64, WorkerIdentity> = workers.collect();
        let worker_of = |session| workers.get(&session).copied();
        let replicas = self.replicas.shards();
        let replicas = replicas.iter().map(|replica| of_replica(replica, table, worker_of)).collect();
        Ok(Response::new(GetNonFiniteReply { replicas }))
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
        let OpenSessionRequest { nonce, worker } = request.into_inner();
        tenant.check_worker(worker)?;
        let session = self.sessions.open_session(nonce, worker, follows_splits, &tenant.scope).await?;
        Ok(Response::new(OpenSessionReply { session, lease_seconds: self.config.session_lease_seconds }))
    }

    async fn renew_session(
        &self,
        request: Request<RenewSessionRequest>,
    ) -> Result<Response<RenewSessionReply>, Status> {
        Tenant::of(&request).check_session(request.get_ref().session)?;
        self.renew(request.get_ref().session).await?;
        Ok(Response::new(RenewSessionReply { lease_seconds: self.config.session_lease_seconds }))
    }

    async fn get_node_status(
        &self,
        request: Request<GetNodeStatusRequest>,
    ) -> Result<Response<NodeStatus>, Status> {
        let is_brief = request.metadata().contains_key(BRIEF_METADATA);
        let tenant = Tenant::of(&request);
        // Digests cover all namespaces.
        let request =
            if tenant.may_read("*") { request.into_inner() } else { GetNodeStatusRequest::default() };
        let (reporter, namespaces) = (self.reporter.clone(), self.namespaces.clone());
        let status = tokio::task::spawn_blocking(move || match is_brief {
            true => reporter.brief(),
            false => namespaces.complete(reporter.status(&request), &tenant),
        });
        let status = status.await.map_err(|_| Status::internal("the status could not be read"))?;
        Ok(Response::new(NodeStatus {
            archived: self.archive.marks(),
            meta_version: self.view.meta_state().version,
            ..status
        }))
    }

    async fn scrub(&self, request: Request<ScrubRequest>) -> Result<Response<ScrubReply>, Status> {
        self.view.require_cluster()?;
        let ScrubRequest { shards, repair, within_ms } = request.into_inner();
        // A digest reads every row: how long that may take, whoever asks knows best.
        let within = if within_ms == 0 { SCRUB_WITHIN } else { Duration::from_millis(u64::from(within_ms)) };
        let within = within.min(SCRUB_WITHIN_MAX);
        Ok(Response::new(self.scrubs.scrub(&shards, repair, Instant::now() + within).await?))
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderReply>, Status> {
        set_subject(&request, |asked| format!("{asked:?}"));
        let origin =
            if request.metadata().contains_key(FORWARDED_METADATA) { Origin::Peer } else { Origin::Operator };
        self.mover.transfer(request.into_inner(), origin).await?;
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
        Ok(Response::new(self.unsafe_recovery.unsafe_recover(request.into_inner()).await?))
    }
}
