//! The server: builds the rooms of a node in order, runs them, and shuts them down in reverse.
//!
//! Order: ports (so that a taken one is said before anything is touched) -> data directory and log -> replicas -> doors ->
//! agent. Down: agents end, leadership moves, groups end, flusher ends, log closes, doors close. Each step up is told with the time that it took.
//!
//! Invariant: a node does all of its work or none. When a door or an agent ends by a bug, so does the process, at once.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use evershard_proto::limits::MESSAGE_BYTES_MAX;
use evershard_proto::v1::FILE_DESCRIPTORS;
use evershard_proto::v1::admin_service_server::AdminServiceServer;
use evershard_proto::v1::checkpoint_service_server::CheckpointServiceServer;
use evershard_proto::v1::job_service_server::JobServiceServer;
use evershard_proto::v1::node_service_server::NodeServiceServer;
use evershard_proto::v1::parameter_service_server::ParameterServiceServer;
use evershard_proto::v1::table_service_server::TableServiceServer;
use tokio::net::TcpListener;
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Status};

use crate::cluster::error::NodeError;
use crate::cluster::node::Node;
use crate::cluster::{
    agent, archive, checkpoint_schedule, disk_keeper, evictions, freshness, scrub_schedule, tables,
};
use crate::config::ServerConfig;
use crate::gateway::Gateway;
use crate::service::{
    AdminDoor, CheckpointDoor, ClientBounds, JobDoor, NodeDoor, ParameterDoor, ParameterRoutes, ReadPool,
};
use crate::telemetry::{HttpError, HttpServer, Readiness, Stopwatch};
use crate::vital_threads::{end_if_hung, end_process};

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
    /// Metrics and health.
    #[error(transparent)]
    Http(#[from] HttpError),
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
/// # Errors
/// [`ServerError`]; when it could not start, nothing was changed.
pub async fn run(config: ServerConfig, stop: CancellationToken) -> Result<(), ServerError> {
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
    let http = HttpServer::bind(config.http, readiness.clone()).await?;
    let read_pool = Arc::new(ReadPool::start("read", config.read_threads)?);
    let cold_pool = Arc::new(ReadPool::start("cold", config.read_threads)?);
    // What a semaphore can count.
    let in_flight = |bytes: u64| usize::try_from(bytes.min(u32::MAX.into())).unwrap_or(usize::MAX);
    let bounds = ClientBounds {
        stream_bytes: in_flight(config.stream_in_flight_bytes),
        node_bytes: in_flight(config.node_in_flight_bytes),
        step_bytes: in_flight(config.step_buffer_bytes),
        reply_patience: Duration::from_secs(config.reply_patience_seconds.into()),
    };
    steps.ended("taking the ports");
    let node = open_node(config, readiness).await?;
    steps.ended("opening the data directory");

    let doors_stop = CancellationToken::new();
    let agents_stop = CancellationToken::new();
    let tasks = TaskTracker::new();
    let mut http = tasks.spawn(http.serve(doors_stop.clone()));
    // The lanes open before the replicas start, so that peers find them as soon as they are there.
    let known = node.clone();
    let parameter = ParameterDoor::new(
        (node.replicas.clone(), node.freshness.clone()),
        node.push_gate.clone(),
        (read_pool, cold_pool),
        tasks.clone(),
        doors_stop.clone(),
        bounds,
        (Arc::new(move || known.meta_state()), node.recovery.clone()),
    );
    let mut grpc = tasks.spawn(serve_doors(node.clone(), parameter, listener, doors_stop.clone()));
    node.ask_for_recoveries().await;
    steps.ended("asking the other nodes for recoveries");
    if let Err(error) = start_listed(&node).await {
        node.shutdown().await;
        doors_stop.cancel();
        return Err(error.into());
    }
    steps.ended("opening the replicas");
    let mut agents = JoinSet::new();
    agents.spawn(agent::run_local(node.clone(), agents_stop.clone()));
    agents.spawn(agent::run_memberships(node.clone(), agents_stop.clone()));
    agents.spawn(agent::run_cluster(node.clone(), agents_stop.clone()));
    agents.spawn(agent::run_hearing(node.clone(), agents_stop.clone()));
    agents.spawn(tables::run_tables(node.clone(), agents_stop.clone()));
    agents.spawn(disk_keeper::run_disk(node.clone(), agents_stop.clone()));
    agents.spawn(freshness::run_freshness(node.clone(), agents_stop.clone()));
    agents.spawn(scrub_schedule::run_scrubs(node.clone(), agents_stop.clone()));
    agents.spawn(checkpoint_schedule::run_checkpoints(node.clone(), agents_stop.clone()));
    agents.spawn(evictions::run_evictions(node.clone(), agents_stop.clone()));
    agents.spawn(archive::run_archive(node.clone(), agents_stop.clone()));
    tracing::info!(node = node.config.node_id, listen = %address, http = %node.config.http, seconds = steps.seconds(), "started");

    let stopped = async {
        tokio::select! {
            () = stop.cancelled() => {}
            () = tell_when_ready(&node.readiness, steps) => stop.cancelled().await,
        }
    };
    tokio::select! {
        () = stopped => {}
        panic = first_panic(&mut agents) => end_process("an agent", &panic.to_string()),
        ended = &mut grpc => end_process("the gRPC server", &problem(ended).unwrap_or_default()),
        ended = &mut http => end_process("the HTTP server", &problem(ended).unwrap_or_default()),
    }
    tracing::info!("stopping: leadership moves first");
    let disk = node.disk.clone();
    end_if_hung(move || disk.view().stalled);
    agents_stop.cancel();
    let ended = async {
        while let Some(ended) = agents.join_next().await {
            if let Err(error) = ended {
                tracing::error!(%error, "an agent did not end well");
            }
        }
    };
    if tokio::time::timeout(AGENTS_END_WITHIN, ended).await.is_err() {
        // They wait for something that may not come, such as a quorum.
        agents.abort_all();
    }
    // Clients are answered while leadership moves; then the doors close.
    node.shutdown().await;
    doors_stop.cancel();
    tasks.close();
    if tokio::time::timeout(DOORS_CLOSE_WITHIN, tasks.wait()).await.is_err() {
        tracing::warn!("some connections did not end in time");
    }
    for (what, served) in [("gRPC", join(grpc).await), ("HTTP", join(http).await)] {
        if let Some(error) = served {
            tracing::error!(what, error, "a door ended with an error");
        }
    }
    Ok(())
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

async fn open_node(config: ServerConfig, readiness: Readiness) -> Result<Arc<Node>, ServerError> {
    let opened = tokio::task::spawn_blocking(move || Node::open(config, readiness)).await;
    Ok(opened.map_err(|_| NodeError::Unfinished { what: "opening the data directory" })??)
}

/// Starts the replicas that took part before: they need nobody's leave. One that cannot be opened now is tried again by the
/// agent, and does not keep the others down.
///
/// # Errors
/// That one is of a version that this build does not know. It is whole, so it gets no successor, and the node would be without it for ever.
async fn start_listed(node: &Arc<Node>) -> Result<(), NodeError> {
    let started: Vec<_> = node.listed().into_iter().filter(|r| r.started).collect();
    let (mut outcomes, mut shards) = (Vec::new(), Vec::new());
    for listed in &started {
        // Shards read the meta group's state when they open, and a replica must not race with its successor.
        if listed.group == crate::meta::state::META_GROUP
            || started.iter().filter(|r| r.group == listed.group).count() > 1
        {
            outcomes.push((*listed, node.start_replica(*listed).await));
        } else {
            shards.push(*listed);
        }
    }
    outcomes.extend(node.start_replicas(shards).await);
    for (listed, outcome) in outcomes {
        match outcome {
            Ok(()) => {}
            Err(error) if error.is_other_version() => return Err(error),
            Err(error) => {
                tracing::error!(group = listed.group, replica = listed.replica, %error, "a replica does not start; tried again");
            }
        }
    }
    Ok(())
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

async fn serve_doors(
    node: Arc<Node>,
    parameter: ParameterDoor,
    listener: TcpListener,
    stop: CancellationToken,
) -> Result<(), ServerError> {
    let (health, health_service) = tonic_health::server::health_reporter();
    health.set_serving::<ParameterServiceServer<ParameterDoor>>().await;
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(FILE_DESCRIPTORS)
        .build_v1()
        .map_err(|e| std::io::Error::other(e.to_string()))?;
    let bounded = MESSAGE_BYTES_MAX;
    let recovery = node.recovery.clone();
    let admit = move |request: Request<()>| -> Result<Request<()>, Status> {
        recovery.admit(request.metadata())?;
        Ok(request)
    };
    // The builder's own `tcp_nodelay` does not reach connections of a listener that is handed in: without it here, small
    // frames wait for acknowledgements, and p99 of a push is 40 ms.
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    evershard_raft::tuned(tonic::transport::Server::builder())
        .max_concurrent_streams(Some(STREAMS_PER_CONNECTION_MAX))
        .add_service(health_service)
        .add_service(reflection)
        .add_service(TableServiceServer::new(Gateway::new(node.clone())).max_decoding_message_size(bounded))
        .add_service(InterceptedService::new(ParameterRoutes(parameter), admit.clone()))
        .add_service(InterceptedService::new(
            AdminServiceServer::new(AdminDoor::new(node.clone())).max_decoding_message_size(bounded),
            admit.clone(),
        ))
        .add_service(InterceptedService::new(
            JobServiceServer::new(JobDoor::new(node.clone())).max_decoding_message_size(bounded),
            admit.clone(),
        ))
        .add_service(InterceptedService::new(
            CheckpointServiceServer::new(CheckpointDoor::new(node.clone()))
                .max_decoding_message_size(bounded),
            admit.clone(),
        ))
        .add_service(InterceptedService::new(
            NodeServiceServer::new(NodeDoor::new(node.clone())).max_decoding_message_size(bounded),
            admit,
        ))
        .add_service(node.lanes.clone())
        .serve_with_incoming_shutdown(incoming, async move { stop.cancelled().await })
        .await?;
    Ok(())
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
        let heard = tokio::time::timeout(Duration::from_secs(60), first_panic(&mut agents)).await;
        let panic = heard.expect("it is heard of").to_string();
        assert!(panic.contains("a bug"), "{panic}");
        assert_eq!(agents.len(), 1);
    }
}
