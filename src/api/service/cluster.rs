//! The gRPC handlers of `ClusterService`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_control::placement::PlacementRequests;
use evershard_meta::splits::outcome_of;
use evershard_node::error::RequestError;
use evershard_node::peer::{Links, Liveness, RecoveryEpoch};
use evershard_node::replica::{MetaView, RaftHost};
use evershard_node::routing::routing_table;
use evershard_proto::v1::cluster_service_server::ClusterService;
use evershard_proto::v1::{
    AwaitFailoverReply, AwaitFailoverRequest, ChangePlacementRequest, ErrorKind, GetPlacementRequest,
    GetSplitOutcomeReply, GetSplitOutcomeRequest, Placement, Routing,
};
use evershard_raft::Reachability;
use tonic::{Request, Response, Status};

use crate::access::{Tenant, set_subject};
use crate::service_macro::service;

const SUSPECT_WITHIN: Duration = Duration::from_millis(700);
const ELECTED_WITHIN: Duration = Duration::from_millis(300);
const ELECTION_POLL: Duration = Duration::from_millis(2);

#[derive(new)]
pub(crate) struct ClusterHandler {
    recovery: RecoveryEpoch,
    liveness: Arc<Liveness>,
    links: Arc<Links>,
    raft_host: Arc<RaftHost>,
    view: Arc<MetaView>,
    placement: Arc<PlacementRequests>,
    /// One caller polls for the end of the elections, however many wait.
    #[new(default)]
    polling: tokio::sync::Mutex<()>,
}

service!(
    impl ClusterService for ClusterHandler {
        async fn get_placement(
            &self,
            request: Request<GetPlacementRequest>,
        ) -> Result<Response<Placement>, Status> {
            let mut placement = self.placement.describe().await?;
            placement.routing = placement.routing.map(|routing| Tenant::of(&request).local_routing(routing));
            Ok(Response::new(placement))
        }

        async fn change_placement(
            &self,
            request: Request<ChangePlacementRequest>,
        ) -> Result<Response<Placement>, Status> {
            set_subject(&request, |asked| asked.change.iter().map(|change| format!("{change:?}")).collect());
            let change = request.into_inner().change;
            self.placement
                .change(change.ok_or_else(|| RequestError::new(ErrorKind::Invalid, "no change was given"))?)
                .await?;
            Ok(Response::new(self.placement.describe().await?))
        }

        async fn get_split_outcome(
            &self,
            request: Request<GetSplitOutcomeRequest>,
        ) -> Result<Response<GetSplitOutcomeReply>, Status> {
            Tenant::of(&request).check_session(request.get_ref().session)?;
            let (GetSplitOutcomeRequest { group, session }, state) =
                (request.into_inner(), self.view.meta_state());
            let split = state.finished_splits.iter().find(|split| split.group == group).ok_or_else(|| {
                RequestError::new(ErrorKind::Unavailable, format!("no split of group {group} is known here"))
                    .retry_soon()
            })?;
            Ok(Response::new(GetSplitOutcomeReply { outcome: outcome_of(split, session) }))
        }

        async fn await_failover(
            &self,
            request: Request<AwaitFailoverRequest>,
        ) -> Result<Response<AwaitFailoverReply>, Status> {
            self.view.require_cluster()?;
            let node = request.get_ref().node;
            let registry = self.raft_host.registry().map_err(RequestError::from)?;
            let until = Instant::now() + SUSPECT_WITHIN;
            loop {
                let changed = registry.liveness().changed();
                if registry.liveness().reachability(node) != Reachability::Up
                    || self.links.unreached().contains(&node)
                {
                    break;
                }
                if tokio::time::timeout_at(until.into(), changed).await.is_err() {
                    return Ok(Response::new(AwaitFailoverReply::default()));
                }
            }
            let until = Instant::now() + ELECTED_WITHIN;
            let _polling = self.polling.lock().await;
            loop {
                let recovery_epoch = self.recovery.get();
                let (state, leaders) = (self.view.meta_state(), self.view.leaders());
                if Instant::now() >= until
                    || state
                        .groups
                        .iter()
                        .all(|group| leaders.get(&group.group).is_some_and(|leader| *leader != node))
                {
                    let table = routing_table(&state, &leaders, |node| self.liveness.hears_of(node));
                    return Ok(Response::new(AwaitFailoverReply {
                        routing: Some(Tenant::of(&request).local_routing(Routing { recovery_epoch, ..table })),
                    }));
                }
                tokio::time::sleep(ELECTION_POLL).await;
            }
        }
    }
);
