//! `NamespaceService`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_node::group::Proposer;
use evershard_node::replica::MetaView;
use evershard_proto::namespace::{InvalidNamespace, Scope};
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::namespace_service_server::NamespaceService;
use evershard_proto::v1::{ErrorKind, ListNamespacesReply, ListNamespacesRequest, NodeStatus, Quota};
use tonic::{Request, Response, Status};

use super::RequestError;
use super::status::StatusHandler;
use crate::access::{Tenant, set_subject};
use crate::service_macro::service;

const SET_WITHIN: Duration = Duration::from_secs(10);

/// The namespace service.
#[derive(Clone, new)]
pub(super) struct NamespaceHandler {
    view: Arc<MetaView>,
    status: Arc<StatusHandler>,
    proposer: Arc<Proposer>,
}

service!(
    impl NamespaceService for NamespaceHandler {
        async fn list_namespaces(
            &self,
            request: Request<ListNamespacesRequest>,
        ) -> Result<Response<ListNamespacesReply>, Status> {
            self.view.require_cluster()?;
            let (this, tenant) = (self.status.clone(), Tenant::of(&request));
            let status = tokio::task::spawn_blocking(move || this.complete(NodeStatus::default(), &tenant)).await;
            let namespaces = status.map_err(|error| Status::internal(error.to_string()))?.namespaces;
            Ok(Response::new(ListNamespacesReply { namespaces }))
        }

        async fn set_quota(&self, request: Request<Quota>) -> Result<Response<Quota>, Status> {
            set_subject(&request, |quota| format!("{quota:?}"));
            let (quota, deadline) = (request.into_inner(), Instant::now() + SET_WITHIN);
            if !quota.namespace.parse::<Scope>().is_ok_and(|scope| !scope.is_all()) {
                return Err(RequestError::new(ErrorKind::Invalid, InvalidNamespace.to_string()).into());
            }
            self.view.require_cluster()?;
            let version = self.view.meta_state().version;
            self.proposer.propose_meta(Command::SetQuota(quota.clone()), deadline).await?;
            self.view.wait_for_meta(deadline, |state| state.version > version).await;
            Ok(Response::new(quota))
        }
    }
);
