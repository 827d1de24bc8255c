//! Builds the node's components, bottom-up, and gives each the handles that it uses.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant};

use evershard_checkpoint::target::Rate;
use evershard_proto::limits::MESSAGE_BYTES_MAX;
use evershard_proto::v1::admin_service_server::AdminServiceServer;
use evershard_proto::v1::checkpoint_service_server::CheckpointServiceServer;
use evershard_proto::v1::cluster_service_server::ClusterServiceServer;
use evershard_proto::v1::import_service_server::ImportServiceServer;
use evershard_proto::v1::job_service_server::JobServiceServer;
use evershard_proto::v1::monitor_service_server::MonitorServiceServer;
use evershard_proto::v1::namespace_service_server::NamespaceServiceServer;
use evershard_proto::v1::node_service_server::NodeServiceServer;
use evershard_proto::v1::search_service_server::SearchServiceServer;
use evershard_proto::v1::table_service_server::TableServiceServer;
use evershard_raft::{CallHandler, CallSlot};
use evershard_security::Connector;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Status};

use super::cluster_gauges::ClusterGauges;
use super::gauges::Gauges;
use super::health_gauges::HealthGauges;
use super::peer_poller::PeerPoller;
use super::readiness::ReadinessProbe;
use super::upkeep::Upkeep;
use super::{ServerError, http};
use crate::api::access::{IsElsewhere, KnownCluster, with_tenants};
use crate::api::dashboard::{self, Dashboard};
use crate::api::gateway::Gateway;
use crate::api::service::{
    AdminDoor, CheckpointDoor, ClientBounds, ClusterHandler, ImportHandler, JobDoor, MonitorHandler,
    NamespaceHandler, NodeDoor, ParameterDoor, ParameterRoutes, ReadPool, RelayedSteps, SearchHandler,
};
use crate::config::ServerConfig;
use crate::control::backup::{
    Archive, ArchiveRetention, Archiver, CheckpointScheduler, Checkpointer, Cutter, Filler, PartLoader,
    PartReplayer, PartWriter, ReplayDispatcher, Replayer, Replaying, Restorer, RowMover, TableRestorer,
};
use crate::control::catalog::{Catalog, Evictor};
use crate::control::job::{
    HoldWaiter, JobCoordinator, Sessions, StepCoordinator, StepDecider, StepDriver, StepRelay, StepSweeper,
};
use crate::control::membership::{Admission, Bootstrap, Fencing, Founder, Joiner, UnsafeRecovery};
use crate::control::placement::{
    Balancer, DiskKeeper, LeaderMover, LocalAgent, PlacementRequests, Splitter, Surveyor, VoterReconciler,
};
use crate::control::scrub::{Repairer, ScrubCoordinator, ScrubScheduler};
use crate::node::disk::DiskWatch;
use crate::node::group::{Proposer, ReadIndex, VersionGate};
use crate::node::peer::{Liveness, PeerClients};
use crate::node::replica::{
    IdentityStore, MetaView, NodeError, Quarantine, RaftHost, ReplicaManager, Retries, StatusReporter,
    Storage, Usage,
};
use crate::shard::ingest::Spill;
use crate::telemetry::{Exporter, Readiness};

/// `wire!(A(b, c))` is `A::new(b.clone(), c.clone())`.
macro_rules! wire {
    ($component:ident($($handle:ident),* $(,)?)) => { $component::new($(Clone::clone(&$handle)),*) };
}

/// What `run` drives. None of the futures has started.
pub(super) struct Assembly {
    pub(super) routes: Routes,
    pub(super) is_elsewhere: IsElsewhere,
    pub(super) fencing: Arc<Fencing>,
    pub(super) manager: Arc<ReplicaManager>,
    pub(super) disk: Arc<DiskWatch>,
    pub(super) pages: axum::Router,
    pub(super) agents: Vec<BoxFuture<'static, ()>>,
    /// Moves leadership away, then ends the groups, the flusher and the log. Replays are given up meanwhile.
    pub(super) shutdown: BoxFuture<'static, ()>,
}

/// Opens the data directory. Blocks on the disk.
pub(super) fn assemble(
    config: Arc<ServerConfig>,
    connector: Connector,
    recorder: PrometheusHandle,
    readiness: Readiness,
    tasks: TaskTracker,
    doors_stop: CancellationToken,
    stop: CancellationToken,
) -> Result<Assembly, ServerError> {
    let pools = (
        Arc::new(ReadPool::start("read", config.read_threads)?),
        Arc::new(ReadPool::start("cold", config.disk_read_threads)?),
    );
    let (storage, disk, found) = Storage::open(&config)?;
    let (storage, disk, started) = (Arc::new(storage), Arc::new(disk), Instant::now());
    let archive = Arc::new(Archive::open(&config.archive).map_err(NodeError::from)?);
    let checkpoint_rate =
        NonZeroU64::new(config.checkpoint_bytes_per_second).map(|rate| Arc::new(Rate::new(rate)));
    let (replicas, recovery, lanes, push_gate, freshness) = Default::default();
    let (worker_leases, holds, restoring, elections) = Default::default();
    let calls = CallSlot::default();
    let replaying = Arc::<Replaying>::default();
    let peers = Arc::new(wire!(PeerClients(recovery, connector)));

    let liveness = Arc::new(wire!(Liveness(config)));

    let raft_host = Arc::new(wire!(RaftHost(config, storage, lanes, connector, elections, calls)));
    let identity = Arc::new(wire!(IdentityStore(config, recovery, raft_host)));
    found.map_or(Ok(()), |found| identity.resume(found))?;
    let view = Arc::new(wire!(MetaView(config, replicas, raft_host)));
    let retries = Arc::new(wire!(Retries()));
    let manager =
        Arc::new(wire!(ReplicaManager(config, storage, replicas, raft_host, identity, view, retries)));
    let quarantine = Arc::new(wire!(Quarantine(storage, replicas, raft_host, identity, retries, manager)));
    let reporter = Arc::new(wire!(StatusReporter(config, replicas, readiness, started, disk, identity)));

    let proposer = Arc::new(wire!(Proposer(config, replicas, peers, identity, view)));
    let versions = Arc::new(wire!(VersionGate(config, peers, recovery, view, proposer)));
    let read_index = Arc::new(wire!(ReadIndex(config, replicas, peers, freshness, identity)));

    let bootstrap =
        Arc::new(wire!(Bootstrap(config, replicas, peers, identity, view, manager, proposer, versions)));
    let fencing = Arc::new(wire!(Fencing(config, storage, peers, raft_host, identity, view, manager)));
    let joiner = Arc::new(wire!(Joiner(
        config, replicas, peers, recovery, liveness, identity, view, proposer, fencing
    )));
    let admission = Arc::new(wire!(Admission(config, peers, raft_host, view, proposer)));
    let unsafe_recovery = Arc::new(wire!(UnsafeRecovery(
        config, storage, replicas, peers, raft_host, identity, view, retries, manager, proposer, versions,
        fencing
    )));

    let catalog = Arc::new(wire!(Catalog(config, view, proposer, versions)));
    let evictor = Arc::new(wire!(Evictor(config, replicas, view, proposer)));

    let sessions = Arc::new(wire!(Sessions(config, replicas, view, proposer)));
    let hold_waiter = Arc::new(wire!(HoldWaiter(replicas, holds, view)));
    let jobs =
        Arc::new(wire!(JobCoordinator(replicas, worker_leases, holds, view, proposer, versions, sessions)));

    let relay = Arc::new(wire!(StepRelay(raft_host, view)));
    let decider = Arc::new(wire!(StepDecider(view, proposer, relay)));
    let step_driver = Arc::new(wire!(StepDriver(replicas, holds, view, jobs, relay, decider)));
    let steps = Arc::new(wire!(StepCoordinator(worker_leases, holds, view, proposer, jobs, step_driver)));
    let repairer = Arc::new(wire!(Repairer(config, peers, identity, view, manager)));
    let scrubs = Arc::new(wire!(ScrubCoordinator(config, peers, view, reporter, proposer, repairer)));
    let scrub_scheduler = Arc::new(wire!(ScrubScheduler(config, view, scrubs)));

    let cutter = Arc::new(wire!(Cutter(peers, recovery, holds, view, proposer, hold_waiter)));
    let checkpointer = Arc::new(wire!(Checkpointer(config, identity, view, versions, cutter, archive)));
    let scheduler = Arc::new(wire!(CheckpointScheduler(config, holds, identity, view, checkpointer)));
    let part_writer = Arc::new(wire!(PartWriter(config, replicas, peers, checkpoint_rate, identity)));
    let part_loader = Arc::new(wire!(PartLoader(config, replicas)));
    let part_replayer = Arc::new(wire!(PartReplayer(config, storage, disk, replaying)));
    let filler = Arc::new(wire!(Filler(peers, identity, view)));
    let row_mover = Arc::new(wire!(RowMover(proposer)));
    let table_restorer =
        Arc::new(wire!(TableRestorer(restoring, identity, view, proposer, catalog, filler, row_mover)));
    let restorer = Arc::new(wire!(Restorer(
        config,
        restoring,
        liveness,
        view,
        proposer,
        versions,
        filler,
        table_restorer
    )));
    let dispatcher = Arc::new(wire!(ReplayDispatcher(peers, liveness, identity, view)));
    let replayer = Arc::new(wire!(Replayer(config, identity, view, dispatcher)));
    let retention = Arc::new(wire!(ArchiveRetention(config, replicas, archive, liveness, identity, view)));
    let archiver = Arc::new(wire!(Archiver(config, replicas, archive, liveness, identity, view, retention)));

    let agent = Arc::new(wire!(LocalAgent(
        config, replicas, identity, view, retries, manager, proposer, joiner, retention, disk
    )));
    let voters =
        Arc::new(wire!(VoterReconciler(replicas, started, view, proposer, liveness, retention, identity)));
    let surveyor = Arc::new(wire!(Surveyor(config, peers, liveness)));
    let mover = Arc::new(wire!(LeaderMover(config, replicas, peers, view, proposer)));
    let balancer = wire!(Balancer(config, view, proposer, surveyor, mover));
    let placement = Arc::new(wire!(PlacementRequests(config, view, proposer, versions, surveyor)));
    let disk_keeper = Arc::new(wire!(DiskKeeper(config, replicas, readiness, disk, push_gate, liveness)));

    let mut gauges = wire!(Gauges(storage, replicas, raft_host, view));
    let cluster_gauges = wire!(ClusterGauges(view, scheduler));
    let exporter = Exporter::new(recorder, move || {
        gauges.sample();
        cluster_gauges.sample()
    });
    let dashboard = dashboard::routes(Arc::new(wire!(Dashboard(config, peers, liveness, view))));
    let pages =
        http::routes(readiness.clone(), exporter.clone(), wire!(HealthGauges(peers, view))).merge(dashboard);
    let probe = Arc::new(wire!(ReadinessProbe(config, replicas, view)));
    let poller = Arc::new(wire!(PeerPoller(config, peers, liveness, identity, view, fencing, archiver)));
    let upkeep =
        Arc::new(wire!(Upkeep(replicas, readiness, quarantine, joiner, admission, agent, voters, probe)));

    let agents = vec![
        upkeep.run(stop.clone()).boxed(),
        voters.run(stop.clone()).boxed(),
        balancer.run(stop.clone()).boxed(),
        wire!(Splitter(replicas, view, proposer, versions)).run(stop.clone()).boxed(),
        Arc::clone(&restorer).run(stop.clone()).boxed(),
        Arc::clone(&jobs).run(stop.clone()).boxed(),
        Arc::clone(&step_driver).resume(stop.clone()).boxed(),
        wire!(StepSweeper(replicas, view)).run(stop.clone()).boxed(),
        poller.run(stop.clone()).boxed(),
        Arc::clone(&reporter).measure_tables(stop.clone()).boxed(),
        Arc::clone(&catalog).run(stop.clone()).boxed(),
        disk_keeper.run(stop.clone()).boxed(),
        Arc::clone(&read_index).run(stop.clone()).boxed(),
        scrub_scheduler.run(stop.clone()).boxed(),
        Arc::clone(&scheduler).run(stop.clone()).boxed(),
        evictor.run(stop.clone()).boxed(),
        archiver.run(stop.clone()).boxed(),
        exporter.clone().run(stop.clone()).boxed(),
        wire!(Founder(config, peers, identity, view, bootstrap)).run(stop.clone()).boxed(),
    ];

    let usage = Arc::new(wire!(Usage(replicas)));
    let namespaces = wire!(NamespaceHandler(view, usage, proposer, versions, scheduler, archive));
    let admin = AdminServiceServer::new(wire!(AdminDoor(
        config,
        replicas,
        peers,
        recovery,
        archive,
        liveness,
        view,
        reporter,
        versions,
        bootstrap,
        unsafe_recovery,
        catalog,
        sessions,
        scrubs,
        mover,
        namespaces
    )));
    let job = JobServiceServer::new(wire!(JobDoor(jobs, steps, scheduler)));
    let checkpoint =
        CheckpointServiceServer::new(wire!(CheckpointDoor(peers, view, checkpointer, restorer, replayer)));
    let node = NodeServiceServer::new(wire!(NodeDoor(
        config,
        recovery,
        identity,
        view,
        proposer,
        read_index,
        bootstrap,
        admission,
        repairer,
        part_writer,
        part_loader,
        part_replayer
    )));
    let cluster =
        ClusterServiceServer::new(wire!(ClusterHandler(recovery, liveness, raft_host, view, placement)));
    let table = TableServiceServer::new(wire!(Gateway(view, peers, liveness, usage)));
    let import = ImportServiceServer::new(wire!(ImportHandler(view, catalog, usage)));
    let addresses = Arc::clone(&view);
    let is_elsewhere: IsElsewhere = Arc::new(move |dialled| addresses.is_another_node(dialled));
    let known: KnownCluster = Arc::new(move || view.meta_state());
    let parameter = ParameterDoor::new(
        (replicas, freshness),
        push_gate,
        pools,
        tasks,
        doors_stop,
        client_bounds(&config),
        (known.clone(), recovery.clone()),
    )
    .with_spill(Spill::new(config.data.clone()));
    let search = SearchServiceServer::new(SearchHandler::start(parameter.clone(), config.read_threads)?);
    let relayed_steps: Arc<dyn CallHandler> = Arc::new(wire!(RelayedSteps(parameter)));
    calls.fill(&relayed_steps);
    let admit = move |request: Request<()>| -> Result<Request<()>, Status> {
        recovery.admit(request.metadata())?;
        Ok(request)
    };
    let bounded = MESSAGE_BYTES_MAX;
    let routes = Routes::new(lanes)
        .add_service(MonitorServiceServer::new(wire!(MonitorHandler(exporter, readiness, elections))))
        .add_service(NamespaceServiceServer::new(namespaces))
        .add_service(import)
        .add_service(table.max_decoding_message_size(bounded))
        .add_service(InterceptedService::new(search.max_decoding_message_size(bounded), admit.clone()))
        .add_service(InterceptedService::new(cluster, admit.clone()))
        .add_service(InterceptedService::new(ParameterRoutes::new(parameter, step_driver), admit.clone()))
        .add_service(InterceptedService::new(admin.max_decoding_message_size(bounded), admit.clone()))
        .add_service(InterceptedService::new(job.max_decoding_message_size(bounded), admit.clone()))
        .add_service(InterceptedService::new(checkpoint.max_decoding_message_size(bounded), admit.clone()))
        .add_service(InterceptedService::new(node.max_decoding_message_size(bounded), admit.clone()));
    let routes = with_tenants(routes, known, &config);

    let shutdown = async move {
        readiness.set(Some("shutting down".into()));
        let groups = async {
            if let Ok(registry) = raft_host.registry() {
                registry.shutdown().await;
            }
        };
        tokio::join!(groups, replaying.end());
        drop(relayed_steps);
        storage.close().await;
    };
    Ok(Assembly { routes, is_elsewhere, fencing, manager, disk, pages, agents, shutdown: shutdown.boxed() })
}

fn client_bounds(config: &ServerConfig) -> ClientBounds {
    // What a semaphore can count.
    let in_flight = |bytes: u64| usize::try_from(bytes.min(u32::MAX.into())).unwrap_or(usize::MAX);
    ClientBounds {
        stream_bytes: in_flight(config.stream_in_flight_bytes),
        node_bytes: in_flight(config.node_in_flight_bytes),
        step_bytes: in_flight(config.step_buffer_bytes),
        reply_patience: Duration::from_secs(config.reply_patience_seconds.into()),
    }
}
