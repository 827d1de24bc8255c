//! A node that answers from a script, and knows of another one that is dead. What it says as an admin is here, the rest in `doors`.

use std::net::SocketAddr;

use evershard_proto::v1::admin_service_server::{AdminService, AdminServiceServer};
use evershard_proto::v1::checkpoint_service_server::CheckpointServiceServer;
use evershard_proto::v1::cluster_service_server::ClusterServiceServer;
use evershard_proto::v1::job_service_server::JobServiceServer;
use evershard_proto::v1::parameter_service_server::ParameterServiceServer;
use evershard_proto::v1::{self as pb};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

use crate::placement::FakePlacement;

/// Node 1 of two; node 2 is dead.
#[derive(Clone)]
pub(crate) struct FakeNode {
    own: String,
    dead: String,
    created: bool,
    equal: bool,
    catalog: Catalog,
}

/// What the node answers when it is asked for the routing table.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Catalog {
    Current,
    /// Only a confirmed answer has the tables.
    Lagging,
    /// A request for a confirmed answer gets no reply.
    LeaderFrozen,
}

#[tonic::async_trait]
impl AdminService for FakeNode {
    async fn init_cluster(
        &self,
        _: Request<pb::InitClusterRequest>,
    ) -> Result<Response<pb::InitClusterReply>, Status> {
        if self.created {
            return Err(Status::already_exists("this node belongs to cluster c-1"));
        }
        Ok(Response::new(pb::InitClusterReply { cluster_id: "c-1".into() }))
    }

    async fn get_routing(
        &self,
        request: Request<pb::GetRoutingRequest>,
    ) -> Result<Response<pb::Routing>, Status> {
        let is_confirmed = request.get_ref().confirmed;
        if is_confirmed && self.catalog == Catalog::LeaderFrozen {
            return std::future::pending().await;
        }
        if !self.created {
            return Ok(Response::new(pb::Routing::default()));
        }
        let node =
            |id, address: &str| pb::NodeDescription { id, address: address.into(), state: "up".into() };
        let replica = |node| pb::ReplicaDescription { replica: node + 10, node };
        let definition = pb::TableDefinition {
            name: "items".into(),
            dim: 4,
            optimizer: Some(sgd(0.5)),
            ..Default::default()
        };
        let mut routing = pb::Routing {
            recovery_epoch: 0,
            cluster_id: "c-1".into(),
            version: 7,
            nodes: vec![node(1, &self.own), node(2, &self.dead)],
            shards: vec![pb::ShardDescription {
                shard: 0,
                group: 1,
                range_start: 0,
                range_end: u64::MAX,
                replicas: vec![replica(1), replica(2)],
                leader_node: 1,
            }],
            tables: vec![
                pb::TableDescription {
                    number: 3,
                    definition: Some(definition),
                    definition_version: 5,
                    ..Default::default()
                },
                pb::TableDescription {
                    number: 4,
                    definition: Some(tensor()),
                    definition_version: 0,
                    ..Default::default()
                },
            ],
            software_version: "0.1.0".into(),
            meta_leader_node: 1,
            cluster_version: 15,
            ..Default::default()
        };
        if !is_confirmed && self.catalog == Catalog::Lagging {
            routing.tables.clear();
        }
        Ok(Response::new(routing))
    }

    async fn get_node_status(
        &self,
        request: Request<pb::GetNodeStatusRequest>,
    ) -> Result<Response<pb::NodeStatus>, Status> {
        let digest = if request.get_ref().with_digest { "00ff".to_owned() } else { String::new() };
        Ok(Response::new(pb::NodeStatus {
            given_up: Vec::new(),
            meta_version: 0,
            node: 1,
            cluster_id: "c-1".into(),
            replicas: vec![
                pb::ReplicaStatus {
                    group: 1,
                    replica: 11,
                    role: "leader".into(),
                    term: 5,
                    last_index: 9,
                    committed: 8,
                    applied: 8,
                    flushed: 6,
                    purged: 4,
                    digest,
                    digest_index: 8,
                    tables: vec![pb::TableCount {
                        table: 3,
                        rows: 100,
                        memory_bytes: 1 << 20,
                        resident: 100,
                        overhead_bytes: 3200,
                        uncounted: false,
                        ..Default::default()
                    }],
                    leader_node: 1,
                    ..Default::default()
                },
                pb::ReplicaStatus {
                    shard: u32::MAX,
                    replica: 1,
                    role: "leader".into(),
                    ..Default::default()
                },
            ],
            software_version: "0.1.0".into(),
            ready: true,
            uptime_ms: 1,
            cluster_version_max: 2,
            disk: None,
            http: String::new(),
            zone: "a".into(),
            archived: Vec::new(),
            ..Default::default()
        }))
    }

    async fn get_non_finite(
        &self,
        asked: Request<pb::GetNonFiniteRequest>,
    ) -> Result<Response<pb::GetNonFiniteReply>, Status> {
        let table = asked.into_inner().table;
        let counts = |skipped, clipped| Some(pb::NonFiniteCounts { rejected: 0, skipped, clipped });
        let source = |counts| pb::NonFiniteSource { session: 9, job: 3, rank: 1, is_step: false, counts };
        let rows = pb::NonFiniteRows {
            table,
            action: pb::NonFiniteAction::Skipped.into(),
            count: 2,
            id: 42,
            column: 3,
            value: f32::NAN,
            of_sum: false,
        };
        let offence = pb::NonFiniteOffence { time_ms: 1000, rows: Some(rows), source: Some(source(None)) };
        let ledger = |of, last| Some(pb::NonFiniteLedger { total: of, sources: vec![source(of)], last });
        let replica = pb::ReplicaNonFinite {
            shard: 0,
            logged: ledger(counts(2, 0), vec![offence]),
            heard: ledger(counts(0, 5), Vec::new()),
        };
        Ok(Response::new(pb::GetNonFiniteReply { replicas: vec![replica] }))
    }

    async fn scrub(&self, asked: Request<pb::ScrubRequest>) -> Result<Response<pb::ScrubReply>, Status> {
        // The answer is to come before nobody waits for it any more.
        assert!((1..30_000).contains(&asked.get_ref().within_ms));
        let digest = |node, digest: &str| pb::ReplicaDigest { node, digest: digest.into() };
        let digests = vec![digest(1, "aa"), digest(2, if self.equal { "aa" } else { "bb" })];
        let quarantined = if asked.get_ref().repair && !self.equal { vec![2] } else { vec![] };
        let shard =
            pb::ShardDigests { index: 9, digests, equal: self.equal, quarantined, ..Default::default() };
        Ok(Response::new(pb::ScrubReply { shards: vec![shard] }))
    }

    async fn create_table(
        &self,
        _: Request<pb::CreateTableRequest>,
    ) -> Result<Response<pb::TableDescription>, Status> {
        Err(Status::unimplemented("not in this script"))
    }

    async fn set_rules(
        &self,
        _: Request<pb::SetRulesRequest>,
    ) -> Result<Response<pb::TableDescription>, Status> {
        Err(Status::unimplemented("not part of these tests"))
    }

    async fn set_optimizer(
        &self,
        asked: Request<pb::SetOptimizerRequest>,
    ) -> Result<Response<pb::TableDescription>, Status> {
        let pb::SetOptimizerRequest { name, number, optimizer, expected_version } = asked.into_inner();
        assert_eq!((number, expected_version), (3, Some(5)));
        let definition = pb::TableDefinition { name, dim: 4, optimizer, ..Default::default() };
        Ok(Response::new(pb::TableDescription {
            number,
            definition: Some(definition),
            definition_version: 6,
            ..Default::default()
        }))
    }

    async fn drop_table(
        &self,
        asked: Request<pb::DropTableRequest>,
    ) -> Result<Response<pb::DropTableReply>, Status> {
        assert_eq!((&*asked.get_ref().name, asked.get_ref().number), ("items", 3));
        match asked.metadata().get(evershard_proto::ATTEMPT_METADATA).map(|attempt| attempt.as_bytes()) {
            None => return Err(Status::invalid_argument("the attempt has no number")),
            Some([.., b':', b'0']) => return Err(Status::unavailable("the first attempt is lost")),
            Some(_) => {}
        }
        Ok(Response::new(pb::DropTableReply { number: 3 }))
    }

    async fn open_session(
        &self,
        _: Request<pb::OpenSessionRequest>,
    ) -> Result<Response<pb::OpenSessionReply>, Status> {
        Ok(Response::new(pb::OpenSessionReply { session: 1, lease_seconds: 60 }))
    }

    async fn renew_session(
        &self,
        _: Request<pb::RenewSessionRequest>,
    ) -> Result<Response<pb::RenewSessionReply>, Status> {
        Err(Status::unimplemented("not in this script"))
    }

    async fn transfer_leader(
        &self,
        asked: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderReply>, Status> {
        assert_eq!((asked.get_ref().shard, asked.get_ref().to_node), (0, 1));
        Ok(Response::new(pb::TransferLeaderReply {}))
    }

    async fn raise_version(
        &self,
        asked: Request<pb::RaiseVersionRequest>,
    ) -> Result<Response<pb::RaiseVersionReply>, Status> {
        match asked.into_inner().version {
            None => Ok(Response::new(pb::RaiseVersionReply { version: 2 })),
            Some(version) if version < 3 => Ok(Response::new(pb::RaiseVersionReply { version })),
            Some(_) => Err(Status::invalid_argument("the build of node 2 knows versions up to 2")),
        }
    }

    async fn unsafe_recover(
        &self,
        asked: Request<pb::UnsafeRecoverRequest>,
    ) -> Result<Response<pb::UnsafeRecoverReply>, Status> {
        assert_eq!((&*asked.get_ref().cluster_id, &asked.get_ref().lost_nodes), ("c-1", &vec![2, 3]));
        let group = pb::RecoveredGroup { group: 1, shard: 0, replica: 11, last_index: 9 };
        Ok(Response::new(pb::UnsafeRecoverReply { groups: vec![group] }))
    }
}

fn tensor() -> pb::TableDefinition {
    let tensor = pb::TensorDefinition { shape: vec![300, 100], dtype: pb::TensorDtype::Bf16.into() };
    pb::TableDefinition {
        name: "net.weight".into(),
        kind: pb::TableKind::Dense.into(),
        dim: 16_384,
        tensor: Some(tensor),
        ..Default::default()
    }
}

fn sgd(lr: f32) -> pb::Optimizer {
    let kind = pb::optimizer::Kind::Sgd(pb::Sgd { lr });
    pb::Optimizer { kind: Some(kind), weight_decay: 0.25, ..Default::default() }
}

/// A fake node on a port of its own, living as long as the test's runtime.
pub(crate) async fn fake(created: bool, equal: bool) -> String {
    serve(created, equal, Catalog::Current).await
}

pub(crate) async fn fake_with(catalog: Catalog) -> String {
    serve(true, true, catalog).await
}

async fn serve(created: bool, equal: bool, catalog: Catalog) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let own = url(listener.local_addr().unwrap());
    let node = FakeNode { own: own.clone(), dead: dead(), created, equal, catalog };
    let server = tonic::transport::Server::builder()
        .add_service(AdminServiceServer::new(node.clone()))
        .add_service(CheckpointServiceServer::new(node.clone()))
        .add_service(ClusterServiceServer::new(FakePlacement::new(node.clone())))
        .add_service(JobServiceServer::new(node.clone()))
        .add_service(ParameterServiceServer::new(node));
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    own
}

fn url(address: SocketAddr) -> String {
    format!("http://{address}")
}

/// An address where nobody listens.
pub(crate) fn dead() -> String {
    // It stays bound, or another fake node could get the port.
    let socket = Box::leak(Box::new(tokio::net::TcpSocket::new_v4().unwrap()));
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    url(socket.local_addr().unwrap())
}
