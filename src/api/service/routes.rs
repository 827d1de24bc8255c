//! Builds the handlers and routes each gRPC service to its own.

use std::sync::Arc;
use std::time::Duration;

use evershard_config::ServerConfig;
use evershard_control::Control;
use evershard_control::mirror::Mirrors;
use evershard_node::NodeParts;
use evershard_process::wiring::{shared, wire};
use evershard_proto::limits::MESSAGE_BYTES_MAX;
use evershard_proto::v1::admin_service_server::AdminServiceServer;
use evershard_proto::v1::checkpoint_service_server::CheckpointServiceServer;
use evershard_proto::v1::cluster_service_server::ClusterServiceServer;
use evershard_proto::v1::import_service_server::ImportServiceServer;
use evershard_proto::v1::job_service_server::JobServiceServer;
use evershard_proto::v1::launch_service_server::LaunchServiceServer;
use evershard_proto::v1::link_service_server::LinkServiceServer;
use evershard_proto::v1::local_state_service_server::LocalStateServiceServer;
use evershard_proto::v1::mirror_service_server::MirrorServiceServer;
use evershard_proto::v1::monitor_service_server::MonitorServiceServer;
use evershard_proto::v1::namespace_service_server::NamespaceServiceServer;
use evershard_proto::v1::node_service_server::NodeServiceServer;
use evershard_proto::v1::run_service_server::RunServiceServer;
use evershard_proto::v1::search_service_server::SearchServiceServer;
use evershard_proto::v1::stream_service_server::StreamServiceServer;
use evershard_proto::v1::table_service_server::TableServiceServer;
use evershard_raft::CallHandler;
use evershard_telemetry::Exporter;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Status};

use super::admin::AdminHandler;
use super::checkpoint::CheckpointHandler;
use super::client_budget::countable;
use super::cluster::ClusterHandler;
use super::exchange::Streams;
use super::import::ImportHandler;
use super::job::JobHandler;
use super::launch::LaunchHandler;
use super::link::LinkHandler;
use super::local_state::LocalStateHandler;
use super::mirror::MirrorHandler;
use super::monitor::MonitorHandler;
use super::namespace::NamespaceHandler;
use super::node::NodeHandler;
use super::parameter_routes::ParameterRoutes;
use super::relayed_step::RelayedSteps;
use super::run::RunHandler;
use super::search::SearchHandler;
use super::status::StatusHandler;
use super::step::StepHandler;
use super::stream::StreamHandler;
use super::{ClientBounds, ClientBudget, ParameterHandler, Puller, ReadConsistency, ReadPool, WriteAccess};
use crate::access::{
    Fairness, KnownCluster, refuse_strangers, refuse_while_upgrading, with_element_limit, with_tenants,
};
use crate::gateway::Gateway;

/// Also returns the handler of relayed steps, which serves until it is dropped.
pub fn routes(
    node: &NodeParts,
    control: &Control,
    mirrors: &Arc<Mirrors>,
    exporter: &Exporter,
    tasks: TaskTracker,
    stop: CancellationToken,
) -> std::io::Result<(Routes, Arc<dyn CallHandler>)> {
    let NodeParts { config, replicas, recovery, liveness, raft_host, view, proposer, versions, .. } = node;
    let Control { membership, catalog, table_repair, jobs, scrubs, backups, placement } = control;
    let meta = view.clone();
    let known: KnownCluster = Arc::new(move || meta.meta_state());
    let read_pool = Arc::new(ReadPool::start("read", config.read_threads)?);
    let cold_pool = Arc::new(ReadPool::start("cold", config.disk_read_threads)?);
    let consistency = wire!(ReadConsistency(node.freshness, known));
    let writes = wire!(WriteAccess(node.usage, node.push_gate, known));
    let budget = ClientBudget::new(client_bounds(config), stop.clone());
    let puller = wire!(Puller(replicas, consistency, budget, read_pool, cold_pool));
    let parameter = wire!(ParameterHandler(replicas, consistency, writes, budget, puller, cold_pool));
    let steps = StepHandler::new(node, writes, read_pool, tasks.clone(), stop.clone());
    let streams = shared!(Streams(steps, jobs.driver, proposer, recovery, tasks, stop));
    let fairness = Arc::new(Fairness::new(config.apply_threads, config.heavy_namespace_rest));
    let relayed_steps: Arc<dyn CallHandler> = shared!(RelayedSteps(steps, fairness));
    let link = LinkServiceServer::new(wire!(LinkHandler(node.peers, node.links, view, tasks, stop)));
    raft_host.calls.fill(&relayed_steps);
    let status = shared!(StatusHandler(
        replicas,
        recovery,
        liveness,
        node.links,
        view,
        node.reporter,
        node.usage,
        backups,
        table_repair,
        node.incarnations,
        jobs.stalls,
        jobs.launches,
        placement
    ));
    let admin = AdminServiceServer::new(wire!(AdminHandler(
        config, versions, membership, catalog, jobs, scrubs, placement, status
    )));
    let peer = NodeServiceServer::new(wire!(NodeHandler(
        config,
        recovery,
        node.identity,
        view,
        proposer,
        node.read_index,
        membership,
        scrubs,
        backups
    )));
    let job = JobServiceServer::new(wire!(JobHandler(jobs, backups)));
    let local_state = LocalStateServiceServer::new(wire!(LocalStateHandler(jobs)));
    let run = RunServiceServer::new(wire!(RunHandler(jobs, backups, catalog)));
    let launch = LaunchServiceServer::new(wire!(LaunchHandler(jobs)));
    let mirror = MirrorServiceServer::new(wire!(MirrorHandler(mirrors, tasks, stop)));
    let stream = StreamServiceServer::new(wire!(StreamHandler(jobs)));
    let checkpoint =
        CheckpointServiceServer::new(wire!(CheckpointHandler(node.peers, view, proposer, backups)));
    let cluster = wire!(ClusterHandler(recovery, liveness, node.links, raft_host, view, placement.requests));
    let gateway = TableServiceServer::new(wire!(Gateway(view, node.peers, liveness, node.usage)));
    let monitor = wire!(MonitorHandler(exporter, node.readiness, raft_host.elections));
    let search = SearchHandler::start(replicas.clone(), consistency, tasks, stop, config.read_threads)?;
    let search = SearchServiceServer::new(search);
    let (recovery, bounded) = (recovery.clone(), MESSAGE_BYTES_MAX);
    let admit = move |request: Request<()>| -> Result<Request<()>, Status> {
        recovery.admit(request.metadata())?;
        Ok(request)
    };
    let routes = Routes::new(raft_host.lanes.clone())
        .add_service(link)
        .add_service(MonitorServiceServer::new(monitor))
        .add_service(NamespaceServiceServer::new(wire!(NamespaceHandler(view, status, proposer))))
        .add_service(ImportServiceServer::new(wire!(ImportHandler(view, catalog, node.usage))))
        .add_service(gateway.max_decoding_message_size(bounded))
        .add_service(InterceptedService::new(search.max_decoding_message_size(bounded), admit.clone()))
        .add_service(InterceptedService::new(ClusterServiceServer::new(cluster), admit.clone()))
        .add_service(InterceptedService::new(wire!(ParameterRoutes(parameter, streams)), admit.clone()))
        .add_service(InterceptedService::new(admin.max_decoding_message_size(bounded), admit.clone()))
        .add_service(InterceptedService::new(job.max_decoding_message_size(bounded), admit.clone()))
        .add_service(InterceptedService::new(mirror, admit.clone()))
        .add_service(InterceptedService::new(run, admit.clone()))
        .add_service(InterceptedService::new(launch, admit.clone()))
        .add_service(InterceptedService::new(local_state, admit.clone()))
        .add_service(InterceptedService::new(stream.max_decoding_message_size(bounded), admit.clone()))
        .add_service(InterceptedService::new(checkpoint.max_decoding_message_size(bounded), admit.clone()))
        .add_service(InterceptedService::new(peer.max_decoding_message_size(bounded), admit));
    let routes = with_element_limit(with_tenants(routes, config.clone(), known, fairness))
        .map_err(std::io::Error::other)?;
    let routes = refuse_while_upgrading(routes, view.clone());
    Ok((refuse_strangers(routes, node.incarnations.clone(), view.clone()), relayed_steps))
}

fn client_bounds(config: &ServerConfig) -> ClientBounds {
    ClientBounds {
        stream_bytes: countable(config.stream_in_flight_bytes),
        node_bytes: countable(config.node_in_flight_bytes),
        reply_patience: Duration::from_secs(config.reply_patience_seconds.into()),
    }
}
