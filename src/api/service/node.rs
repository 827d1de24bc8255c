//! The node handler: what other nodes ask of this one.

use std::sync::Arc;

use bytes::Bytes;
use derive_new::new;
use evershard_config::ServerConfig;
use evershard_control::backup::Backups;
use evershard_control::membership::Membership;
use evershard_control::scrub::Scrubs;
use evershard_meta::state::META_GROUP;
use evershard_node::group::{ADDRESS_BYTES_MAX, expect_short};
use evershard_node::group::{Proposer, ReadIndex};
use evershard_node::peer::RecoveryEpoch;
use evershard_node::replica::{IdentityStore, MetaView};
use evershard_proto::limits::SHARDS_MAX;
use evershard_proto::push_body::KIND_PUSH;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::node_service_server::NodeService;
use evershard_proto::v1::{
    CreateReplicaReply, CreateReplicaRequest, ErrorKind, GreetReply, Greeting, JoinReply, JoinRequest,
    LoadPartEvent, LoadPartRequest, MetaCommand, PlacementCommand, ProposeReply, ProposeRequest,
    QuarantineReplicaReply, QuarantineReplicaRequest, ReadPointsReply, ReadPointsRequest, ReplayPartEvent,
    ReplayPartRequest, WritePartEvent, WritePartRequest,
};
use prost::Message;
use tonic::{Request, Response, Status};

use super::RequestError;
use super::checkpoint::{Events, events_of};
use crate::service_macro::service;

/// The node service.
#[derive(Clone, new)]
#[allow(clippy::too_many_arguments)] // One per handle.
pub(super) struct NodeHandler {
    config: Arc<ServerConfig>,
    recovery: RecoveryEpoch,
    identity: Arc<IdentityStore>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    read_index: Arc<ReadIndex>,
    membership: Arc<Membership>,
    scrubs: Arc<Scrubs>,
    backups: Arc<Backups>,
}

impl NodeHandler {
    fn check_cluster(&self, asked: &str) -> Result<(), RequestError> {
        let own = self.identity.cluster_id();
        if own == asked {
            return Ok(());
        }
        let node = self.config.node_id;
        if own.is_empty() {
            let what = format!("node {node} has an empty disk and has not joined the cluster yet");
            return Err(RequestError::new(ErrorKind::Unavailable, what).retry_soon());
        }
        let what = format!("node {node} belongs to cluster {own:?}, the request is for cluster {asked:?}");
        Err(RequestError::new(ErrorKind::WrongCluster, what))
    }
}

service!(
    impl NodeService for NodeHandler {
        type WritePartStream = Events<WritePartEvent>;
        type LoadPartStream = Events<LoadPartEvent>;
        type ReplayPartStream = Events<ReplayPartEvent>;

        async fn create_replica(
            &self,
            request: Request<CreateReplicaRequest>,
        ) -> Result<Response<CreateReplicaReply>, Status> {
            self.membership.bootstrap.hold_replica(request.into_inner()).await.map_err(RequestError::from)?;
            Ok(Response::new(CreateReplicaReply {}))
        }

        async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
            let request = request.into_inner();
            self.view.require_cluster()?;
            if !request.cluster_id.is_empty() {
                self.check_cluster(&request.cluster_id)?;
            }
            self.membership.admission.admit_node(&request).await?;
            let mut state = self.view.meta_state().as_ref().clone();
            // Only the meta leader needs them, and they could exceed the message limit.
            state.decisions.iter_mut().for_each(|decision| decision.sums.clear());
            state.staged = None;
            let restored = state.restore.iter_mut().flat_map(|it| &mut it.begun).flat_map(|it| &mut it.jobs);
            let restored = restored.chain(state.namespace_restore.iter_mut().flat_map(|it| &mut it.jobs));
            state.jobs.iter_mut().chain(restored).for_each(|job| job.data = None);
            Ok(Response::new(JoinReply {
                cluster_id: state.cluster_id.clone(),
                meta_state: state.encode_to_vec().into(),
            }))
        }

        async fn greet(&self, request: Request<Greeting>) -> Result<Response<GreetReply>, Status> {
            let cluster =
                request.metadata().get(evershard_proto::CLUSTER_METADATA).and_then(|id| id.to_str().ok());
            self.check_cluster(cluster.unwrap_or_default())?;
            expect_short("an address", request.get_ref().address.len(), ADDRESS_BYTES_MAX)?;
            Ok(Response::new(self.membership.greeter.answer(request.get_ref()).await))
        }

        async fn propose(&self, request: Request<ProposeRequest>) -> Result<Response<ProposeReply>, Status> {
            let request = request.into_inner();
            self.check_cluster(&request.cluster_id)?;
            check_command(request.group, &request.command)?;
            let answer = self.proposer.propose_here(request.group, request.command).await?;
            Ok(Response::new(ProposeReply { answer }))
        }

        async fn quarantine_replica(
            &self,
            request: Request<QuarantineReplicaRequest>,
        ) -> Result<Response<QuarantineReplicaReply>, Status> {
            let request = request.into_inner();
            self.check_cluster(&request.cluster_id)?;
            self.scrubs.repairer.quarantine_replica(&request).await?;
            Ok(Response::new(QuarantineReplicaReply {}))
        }

        async fn write_part(
            &self,
            request: Request<WritePartRequest>,
        ) -> Result<Response<Events<WritePartEvent>>, Status> {
            // Of another history the same index is another state.
            self.recovery.expect_same(request.metadata())?;
            let request = request.into_inner();
            self.check_cluster(&request.cluster_id)?;
            let part_writer = self.backups.part_writer.clone();
            let events = events_of(|events| async move { part_writer.write_part_here(request, &events).await });
            Ok(Response::new(events))
        }

        async fn load_part(
            &self,
            request: Request<LoadPartRequest>,
        ) -> Result<Response<Events<LoadPartEvent>>, Status> {
            let request = request.into_inner();
            self.check_cluster(&request.cluster_id)?;
            let backups = self.backups.clone();
            let events = events_of(|events| async move {
                match &request.move_rows {
                    Some(share) => backups.row_mover.move_here(&request, share, &events).await,
                    None => backups.part_loader.load_part_here(request, &events).await,
                }
            });
            Ok(Response::new(events))
        }

        async fn replay_part(
            &self,
            request: Request<ReplayPartRequest>,
        ) -> Result<Response<Events<ReplayPartEvent>>, Status> {
            let request = request.into_inner();
            self.check_cluster(&request.cluster_id)?;
            let part_replayer = self.backups.part_replayer.clone();
            let events =
                events_of(|events| async move { part_replayer.replay_part_here(request, &events).await });
            Ok(Response::new(events))
        }

        async fn read_points(
            &self,
            request: Request<ReadPointsRequest>,
        ) -> Result<Response<ReadPointsReply>, Status> {
            // Of another history the same index is another state.
            self.recovery.expect_same(request.metadata())?;
            let request = request.into_inner();
            self.check_cluster(&request.cluster_id)?;
            if request.groups.len() > SHARDS_MAX as usize {
                let what = format!("{} groups asked for, there are at most {SHARDS_MAX}", request.groups.len());
                return Err(RequestError::new(ErrorKind::TooLarge, what).into());
            }
            Ok(Response::new(ReadPointsReply { points: self.read_index.read_points(&request.groups).await }))
        }
    }
);

/// An entry that no replica can use halts them all, so nothing unknown gets into a log. Pushes have a door of
/// their own, which asks for their session.
pub(super) fn check_command(group: u64, command: &Bytes) -> Result<(), RequestError> {
    let problem = if group == META_GROUP {
        match MetaCommand::decode(command.clone()) {
            Ok(MetaCommand { command: Some(Command::Placement(PlacementCommand { change: None })) }) => {
                "a placement change of another version".to_owned()
            }
            Ok(MetaCommand { command: Some(_) }) => return Ok(()),
            Ok(MetaCommand { command: None }) => "a meta command of another version".to_owned(),
            Err(error) => format!("a meta command that does not decode: {error}"),
        }
    } else if command.first() == Some(&KIND_PUSH) {
        "pushes must be sent to the parameter service".to_owned()
    } else {
        match ShardCommand::decode(command) {
            Ok(_) => return Ok(()),
            Err(error) => error.to_string(),
        }
    };
    Err(RequestError::new(ErrorKind::Invalid, format!("invalid command for group {group}: {problem}")))
}
