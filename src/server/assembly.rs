//! Builds the groups of a node, bottom-up, and the tasks that span several of them.

use std::sync::Arc;
use std::time::Duration;

use evershard_api::access::IsElsewhere;
use evershard_api::dashboard;
use evershard_config::ServerConfig;
use evershard_control::Control;
use evershard_control::membership::{Fencing, Greeter, Upgrade};
use evershard_node::NodeParts;
use evershard_node::disk::DiskWatch;
use evershard_node::replica::ReplicaManager;
use evershard_process::wiring::{Tasks, shared, wire};
use evershard_security::Connector;
use evershard_telemetry::{Exporter, Readiness};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;

use super::gauges::Gauges;
use super::health_gauges::HealthGauges;
use super::link_prober::LinkProber;
use super::peer_poller::PeerPoller;
use super::readiness::ReadinessProbe;
use super::stop_wait::wait_for_uploads;
use super::upkeep::Upkeep;
use super::{ServerError, cluster_gauges, http, page_keeper};

/// What `run` drives. None of the futures has started.
pub(super) struct Assembly {
    pub(super) routes: Routes,
    pub(super) is_elsewhere: IsElsewhere,
    pub(super) fencing: Arc<Fencing>,
    pub(super) greeter: Arc<Greeter>,
    pub(super) upgrade: Arc<Upgrade>,
    pub(super) manager: Arc<ReplicaManager>,
    pub(super) disk: Arc<DiskWatch>,
    pub(super) pages: axum::Router,
    pub(super) agents: Vec<BoxFuture<'static, ()>>,
    /// Precedes the shutdown: waits for workers to upload their local state, and stores the mirrors.
    pub(super) uploads: BoxFuture<'static, ()>,
    /// Ends once the stopped agents have removed their leases and markers from the checkpoint targets.
    pub(super) targets_left: BoxFuture<'static, ()>,
    /// Moves leadership away, then ends the groups, the flusher and the log. Replays are given up meanwhile.
    pub(super) shutdown: BoxFuture<'static, ()>,
}

/// Opens the data directory. Blocks on the disk.
pub(super) fn assemble(
    config: Arc<ServerConfig>,
    connector: Connector,
    recorder: PrometheusHandle,
    readiness: Readiness,
    streams: TaskTracker,
    doors_stop: CancellationToken,
    stop: CancellationToken,
) -> Result<Assembly, ServerError> {
    let mut tasks = Tasks { stop, futures: Vec::new() };
    let node = NodeParts::open(config, connector, readiness, &mut tasks)?;
    let control = Control::new(&node, &mut tasks)?;
    let mut gauges =
        wire!(Gauges(node.storage, node.replicas, node.raft_host, node.view, control.jobs.holds));
    let (view, backups, jobs) = (node.view.clone(), control.backups.clone(), control.jobs.clone());
    let exporter =
        Exporter::new(recorder, move || gauges.sample() + &cluster_gauges::sample(&view, &backups, &jobs));
    let mirrors = evershard_control::mirror::Mirrors::new(&node, &control.jobs);
    tasks.add(|stop| mirrors.clone().run(stop));
    let (routes, relayed_steps) =
        evershard_api::routes(&node, &control, &mirrors, &exporter, streams, doors_stop)?;
    let health = wire!(HealthGauges(node.peers, node.view));
    let pages =
        http::routes(node.readiness.clone(), exporter.clone(), health).merge(dashboard::routes(&node));
    let stop_wait = Duration::from_secs(node.config.stop_wait_seconds.into());
    let flush_within = Duration::from_secs(node.config.stop_flush_seconds.into());
    let uploads =
        wait_for_uploads(node.view.clone(), stop_wait).then(|()| mirrors.store_before_stop()).boxed();

    let NodeParts { config, readiness, storage, disk, raft_host, replicas, view, manager, .. } = node;
    let Control { membership, backups, placement, .. } = control;
    let (fencing, probe) = (membership.fencing.clone(), shared!(ReadinessProbe(config, replicas, view)));
    let upkeep = shared!(Upkeep(replicas, readiness, node.quarantine, membership, placement, probe));
    let poller = shared!(PeerPoller(
        config,
        node.peers,
        node.liveness,
        node.identity,
        view,
        fencing,
        backups,
        node.usage
    ));
    tasks.add(|stop| upkeep.run(stop));
    tasks.add(|stop| poller.run(stop));
    tasks.add(|stop| shared!(LinkProber(config, node.peers, node.links, view)).run(stop));
    tasks.add(|stop| exporter.run(stop));
    tasks.add(|stop| page_keeper::run(Arc::clone(&storage.budget), stop));
    let (agents, replaying) = (tasks.futures, backups.part_replayer.replaying.clone());
    let greeter = membership.greeter.clone();
    let upgrade = membership.upgrade.clone();
    let markers = backups.markers.clone();
    let targets_left = markers.clone().await_removed().boxed();
    let is_elsewhere: IsElsewhere = Arc::new(move |dialled| view.is_another_node(dialled));

    let shutdown = async move {
        readiness.set(Some("shutting down".into()));
        let groups = async {
            if let Ok(registry) = raft_host.registry() {
                registry.shutdown().await;
            }
        };
        tokio::join!(groups, replaying.end(), markers.await_removed());
        drop(relayed_steps);
        storage.close(flush_within).await;
    };
    let shutdown = shutdown.boxed();
    Ok(Assembly {
        routes,
        is_elsewhere,
        fencing,
        greeter,
        upgrade,
        manager,
        disk,
        pages,
        agents,
        uploads,
        targets_left,
        shutdown,
    })
}
