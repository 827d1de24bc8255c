//! The server: builds the rooms of a node in order, runs them, and shuts them down in reverse.
//!
//! Order: ports (so that a taken one is said before anything is touched) -> data directory and log -> doors -> meta replica ->
//! agents -> shard replicas. Down: agents end, leadership moves, groups end, flusher ends, log closes, doors close. Each step up is told with the time that it took.
//!
//! Invariant: a node does all of its work or none. When a door or an agent ends by a bug, so does the process, at once.

mod assembly;
mod cluster_gauges;
pub mod dev;
mod gauges;
mod health_gauges;
mod http;
mod labels;
mod link_prober;
mod page_keeper;
mod peer_poller;
mod readiness;
mod stop_wait;
mod upkeep;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use assembly::{Assembly, assemble};
use evershard_api::access::{
    IsElsewhere, Keyring, Listener, for_own_names, for_own_user, guarded, refuse_misdirected,
};
use evershard_config::ServerConfig;
use evershard_node::replica::NodeError;
use evershard_process::vital_threads::{end_if_hung, end_process, exit_at_once};
use evershard_proto::v1::{FILE_DESCRIPTORS, parameter_service_server, table_service_server};
use evershard_security::{Protocol, SecurityError};
use evershard_telemetry::{Readiness, Stopwatch, install_recorder};
use futures_util::future::LocalBoxFuture;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::net::TcpListener;
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

/// Streams and calls of one connection at a time.
const STREAMS_PER_CONNECTION_MAX: u32 = 4096;
/// How long the doors may take to close.
const DOORS_CLOSE_WITHIN: Duration = Duration::from_secs(3);
/// How often a node that has started is asked whether it is ready.
const READY_LOOK: Duration = Duration::from_millis(100);
/// For the agents to end what they are at.
const AGENTS_END_WITHIN: Duration = Duration::from_secs(2);

/// The server could not start or run.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The gRPC address is taken or not ours.
    #[error("cannot listen on {address}: {source}; is another node running there? choose another --listen")]
    Bind {
        /// The configured address.
        address: SocketAddr,
        /// What the system said.
        source: std::io::Error,
    },
    /// The HTTP address is taken or not ours.
    #[error(
        "cannot listen for metrics on {address}: {source}; is another node running there? choose another --http"
    )]
    HttpBind {
        /// The configured address.
        address: SocketAddr,
        /// What the system said.
        source: std::io::Error,
    },
    /// The metrics recorder.
    #[error("metrics: {0}")]
    Metrics(#[from] metrics_exporter_prometheus::BuildError),
    /// Certificates or tokens.
    #[error("TLS: {0}")]
    Security(#[from] SecurityError),
    /// The node itself.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// Threads could not be started, or a signal not be waited for.
    #[error("cannot start: {0}")]
    System(#[from] std::io::Error),
    /// The gRPC server ended.
    #[error("the gRPC server ended: {0}")]
    Grpc(#[from] tonic::transport::Error),
}

/// Runs a node until `stop`.
///
/// `quit` ends the process instead, without a handover or a flush. Unlike a kill, it frees the node's checkpoint targets
/// for other clusters.
///
/// # Errors
/// [`ServerError`]; when it could not start, nothing was changed.
pub fn run(
    config: ServerConfig,
    stop: CancellationToken,
    quit: CancellationToken,
) -> LocalBoxFuture<'static, Result<(), ServerError>> {
    Box::pin(async { run_node(config, install_recorder()?, stop, quit).await })
}

/// As [`run`], for one of several nodes in a process. The caller routes the node's metrics to `recorder`.
///
/// # Errors
/// As [`run`].
pub fn run_with(
    config: ServerConfig,
    recorder: PrometheusHandle,
    stop: CancellationToken,
) -> LocalBoxFuture<'static, Result<(), ServerError>> {
    // Boxed, so that the future is compiled in this crate, and not in each program that awaits it.
    Box::pin(run_node(config, recorder, stop, CancellationToken::new()))
}

async fn run_node(
    config: ServerConfig,
    recorder: PrometheusHandle,
    stop: CancellationToken,
    quit: CancellationToken,
) -> Result<(), ServerError> {
    let address = config.listen;
    let mut steps = Stopwatch::start();
    tracing::info!(node = config.node_id, data = %config.data.display(), build = env!("CARGO_PKG_VERSION"), "starting");
    tracing::info!(
        memory_budget = config.memory_budget,
        apply_threads = config.apply_threads,
        read_threads = config.read_threads,
        "resource limits (memory_budget is in bytes; 0 is unlimited)"
    );
    let listener =
        TcpListener::bind(address).await.map_err(|source| ServerError::Bind { address, source })?;
    let readiness = Readiness::starting();
    let http = TcpListener::bind(config.http).await;
    let http = http.map_err(|source| ServerError::HttpBind { address: config.http, source })?;
    let keyring = tokio::task::spawn_blocking({
        let config = config.clone();
        move || Keyring::load(&config)
    });
    let keyring = keyring.await.map_err(|_| NodeError::Unfinished { what: "reading the certificates" })??;
    steps.ended("taking the ports");
    let (doors_stop, agents_stop, tasks) =
        (CancellationToken::new(), CancellationToken::new(), TaskTracker::new());
    let assembled = tokio::task::spawn_blocking({
        let (config, readiness, tasks) = (Arc::new(config.clone()), readiness.clone(), tasks.clone());
        let (doors_stop, agents_stop) = (doors_stop.clone(), agents_stop.clone());
        let connector = keyring.as_deref().map(Keyring::connector).unwrap_or_default();
        move || assemble(config, connector, recorder, readiness, tasks, doors_stop, agents_stop)
    });
    let Assembly {
        routes,
        is_elsewhere,
        fencing,
        greeter,
        upgrade,
        manager,
        disk,
        mut pages,
        agents: unstarted,
        uploads,
        targets_left,
        shutdown,
    } = assembled.await.map_err(|_| NodeError::Unfinished { what: "opening the data directory" })??;
    steps.ended("opening the data directory");

    let (mut routes, health) = with_standard_services(routes)?;
    if !config.has_tls() {
        pages = for_own_names(pages, &config);
    }
    if !config.has_tls() && !config.insecure {
        routes = for_own_user(routes, listener.local_addr()?, Protocol::Grpc);
        pages = for_own_user(pages, http.local_addr()?, Protocol::Http);
    }
    let mut http = tasks.spawn(http::serve(pages, http, keyring.clone(), doors_stop.clone()));
    // The lanes open before the replicas start, so that peers find them as soon as they are there.
    let mut grpc = tasks.spawn(serve_doors(
        (routes, is_elsewhere),
        listener,
        keyring.clone(),
        (health, readiness.clone()),
        doors_stop.clone(),
    ));
    let mut agents = JoinSet::new();
    let starting = async {
        let addresses = fencing.remembered_addresses().await;
        let (admitted, ()) = tokio::join!(
            Box::pin(greeter.introduce(addresses.clone())),
            fencing.ask_for_recoveries(addresses)
        );
        steps.ended("asking the other nodes for recoveries");
        admitted?;
        // While shards replay, the node can already lead the meta group and the shards that are open.
        let start_agents = || {
            agents.extend(unstarted);
            agents.extend(keyring.map(|keyring| keyring.run(readiness.clone(), agents_stop.clone())));
        };
        manager.start_listed(start_agents).await?;
        steps.ended("opening the replicas");
        tracing::info!(node = config.node_id, listen = %address, http = %config.http, seconds = steps.seconds(), "started");
        Ok::<_, NodeError>(())
    };
    // It runs beside the start, because the coordinators wait for it while shards still replay.
    let refusal = async {
        match upgrade.run().await {
            Ok(()) => std::future::pending().await,
            Err(refusal) => refusal,
        }
    };
    let mut refusal = Box::pin(refusal);
    let mut started = tokio::select! {
        started = stop.run_until_cancelled(Box::pin(starting)) => started,
        refusal = &mut refusal => Some(Err(refusal)),
    };
    let has_started = matches!(started, Some(Ok(())));
    if !has_started {
        // They would open the remaining replicas.
        agents.shutdown().await;
    }

    let stopped = async {
        tokio::select! {
            () = stop.cancelled() => {}
            () = tell_when_ready(&readiness, steps) => stop.cancelled().await,
        }
        uploads.await;
    };
    tokio::select! {
        biased;
        () = quit.cancelled(), if has_started => {
            agents_stop.cancel();
            targets_left.await;
            exit_at_once(0)
        }
        () = stopped, if has_started => {}
        () = async {}, if !has_started => {}
        replaced = greeter.await_replaced(), if has_started => started = Some(Err(replaced)),
        refusal = &mut refusal, if has_started => started = Some(Err(refusal)),
        panic = first_panic(&mut agents) => end_process("a background task", &panic.to_string()),
        ended = &mut grpc => end_process("the gRPC server", &problem(ended).unwrap_or_default()),
        ended = &mut http => end_process("the HTTP server", &problem(ended).unwrap_or_default()),
    }
    tracing::info!("stopping: transferring leadership first");

    end_if_hung(move || disk.view().stalled);
    agents_stop.cancel();
    let ended = async {
        while let Some(ended) = agents.join_next().await {
            if let Err(error) = ended {
                tracing::error!(%error, "a background task did not shut down cleanly");
            }
        }
    };
    if tokio::time::timeout(AGENTS_END_WITHIN, ended).await.is_err() {
        // They wait for something that may not come, such as a quorum.
        agents.abort_all();
    }
    // Clients are answered while leadership moves; then the doors close.
    shutdown.await;
    doors_stop.cancel();
    tasks.close();
    if tokio::time::timeout(DOORS_CLOSE_WITHIN, tasks.wait()).await.is_err() {
        tracing::warn!("some connections did not end in time");
    }
    for (what, served) in [("gRPC", join(grpc).await), ("HTTP", join(http).await)] {
        if let Some(error) = served {
            tracing::error!(error, "{what} server failed");
        }
    }
    Ok(started.unwrap_or(Ok(()))?)
}

async fn join<E: std::fmt::Display>(door: tokio::task::JoinHandle<Result<(), E>>) -> Option<String> {
    if !door.is_finished() {
        door.abort();
        return None;
    }
    problem(door.await)
}

/// What was wrong when a door ended, if anything.
fn problem<E: std::fmt::Display>(ended: Result<Result<(), E>, JoinError>) -> Option<String> {
    match ended {
        Ok(Ok(())) => None,
        Ok(Err(error)) => Some(error.to_string()),
        Err(error) => Some(error.to_string()),
    }
}

/// Waits until an agent panics. Some end before, because there is nothing for them to do.
async fn first_panic(agents: &mut JoinSet<()>) -> JoinError {
    loop {
        match agents.join_next().await {
            Some(Ok(())) => {}
            Some(Err(panic)) => return panic,
            None => std::future::pending().await,
        }
    }
}

/// Waits until the node is ready for the first time, and tells what it had to wait for.
async fn tell_when_ready(readiness: &Readiness, mut steps: Stopwatch) {
    let mut waits_for = readiness.problem();
    while let Some(reason) = waits_for.take() {
        tokio::time::sleep(READY_LOOK).await;
        waits_for = readiness.problem();
        if waits_for.as_ref() != Some(&reason) {
            steps.ended(format_args!("waiting ({reason})"));
        }
    }
    tracing::info!(seconds = steps.seconds(), "ready");
}

/// Adds gRPC's health and reflection services.
fn with_standard_services(routes: Routes) -> Result<(axum::Router, HealthReporter), ServerError> {
    let (health, health_service) = tonic_health::server::health_reporter();
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(FILE_DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let routes = routes
        .add_service(health_service)
        .add_service(reflection().build_v1().map_err(std::io::Error::other)?)
        // Python's grpcio-reflection speaks only this version.
        .add_service(reflection().build_v1alpha().map_err(std::io::Error::other)?)
        .into_axum_router();
    Ok((routes, health))
}

async fn serve_doors(
    (routes, is_elsewhere): (axum::Router, IsElsewhere),
    listener: TcpListener,
    keyring: Option<Arc<Keyring>>,
    (health, readiness): (HealthReporter, Readiness),
    stop: CancellationToken,
) -> Result<(), ServerError> {
    let incoming = Listener::new(listener, keyring.as_deref(), Protocol::Grpc).into_stream();
    let served = evershard_raft::tuned(tonic::transport::Server::builder())
        .max_concurrent_streams(Some(STREAMS_PER_CONNECTION_MAX))
        .add_routes(refuse_misdirected(guarded(routes, keyring, Protocol::Grpc), is_elsewhere).into())
        .serve_with_incoming_shutdown(incoming, async move { stop.cancelled().await });
    tokio::select! {
        biased;
        never = report_health(health, readiness) => match never {},
        served = served => Ok(served?),
    }
}

/// Makes gRPC health say what `/readyz` says, for the server as a whole and for the two data services.
async fn report_health(health: HealthReporter, readiness: Readiness) -> Infallible {
    let mut reported = None;
    loop {
        let status =
            if readiness.problem().is_none() { ServingStatus::Serving } else { ServingStatus::NotServing };
        if reported.replace(status) != Some(status) {
            for service in ["", parameter_service_server::SERVICE_NAME, table_service_server::SERVICE_NAME] {
                health.set_service_status(service, status).await;
            }
        }
        tokio::time::sleep(READY_LOOK).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn fails() {
        panic!("a bug");
    }

    #[tokio::test]
    async fn a_panic_is_heard_of_while_other_agents_go_on() {
        let mut agents = JoinSet::new();
        agents.spawn(async {});
        agents.spawn(std::future::pending());
        agents.spawn(fails());
        let heard = tokio::time::timeout(Duration::from_mins(1), first_panic(&mut agents)).await;
        let panic = heard.expect("it is heard of").to_string();
        assert!(panic.contains("a bug"), "{panic}");
        assert_eq!(agents.len(), 1);
    }
}
