//! The way to each node: direct, or through another node while the direct link fails.
//!
//! A failed connection starts a check with full-size probes. If the node answers only through a relay, connections use
//! that relay until the direct link works again. A relay carries the bytes of an ordinary connection, so requests, retries
//! and TLS are the same on both ways.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use evershard_proto::link::{self, RELAY_METADATA, TUNNEL_QUEUE};
use evershard_proto::stream::FRAME_BYTES;
use evershard_proto::v1::Routing;
use evershard_proto::v1::link_service_client::LinkServiceClient;
use evershard_security::{Channel, Connector, Tunnel};
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use rand::seq::IteratorRandom;
use tokio::io::DuplexStream;
use tokio::sync::{Notify, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::codegen::{BoxFuture, StdError};
use tonic::transport::Endpoint;

const WINDOW_BYTES: u32 = 32 << 20;
/// A node that does not answer a ping in this time is given up: its connection breaks.
const PING: Duration = Duration::from_secs(1);
const CHECK_PAUSE: Duration = Duration::from_secs(1);
const RELAYS_TRIED: usize = 3;
const TUNNEL_BUFFER_BYTES: usize = 256 << 10;

/// The current way to one node.
#[derive(Debug, Clone)]
pub(crate) struct Way {
    relay: Option<String>,
    /// For connections of their own.
    pub(crate) connector: Connector,
    /// For unary calls.
    pub(crate) channel: Channel,
}

/// One node, as its callers see it.
#[derive(Debug, Clone)]
pub(crate) struct Path {
    pub(crate) endpoint: Endpoint,
    pub(crate) way: watch::Receiver<Way>,
    /// Notify it when a connection fails.
    pub(crate) failures: Arc<Notify>,
}

#[derive(Debug)]
pub(crate) struct Paths {
    connect_timeout: Duration,
    connector: Connector,
    /// The addresses of the nodes, if they relay.
    nodes: Mutex<Vec<String>>,
    known: Mutex<HashMap<String, Path>>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Paths {
    pub(crate) fn new(
        connect_timeout: Duration,
        connector: Connector,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let (nodes, known) = Default::default();
        Arc::new(Paths { connect_timeout, connector, nodes, known, tasks, stop })
    }

    pub(crate) fn learn_nodes(&self, routing: &Routing) {
        *self.nodes.lock() = routing.nodes.iter().map(|node| node.address.clone()).collect();
    }

    /// # Errors
    /// `address` is not a URL.
    pub(crate) fn to(self: &Arc<Self>, address: &str) -> Result<Path, tonic::transport::Error> {
        let mut known = self.known.lock();
        if let Some(path) = known.get(address) {
            return Ok(path.clone());
        }
        let endpoint = Endpoint::from_shared(address.to_owned())?
            .connect_timeout(self.connect_timeout)
            .tcp_nodelay(true)
            .max_frame_size(FRAME_BYTES)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .http2_keep_alive_interval(PING)
            .keep_alive_timeout(PING)
            .keep_alive_while_idle(true);
        let failures = Arc::new(Notify::new());
        let channel = self.connector.lazy(&endpoint).reporting_to(Arc::clone(&failures));
        let (chosen, way) = watch::channel(Way { relay: None, connector: self.connector.clone(), channel });
        let path = Path { endpoint, way, failures };
        known.insert(address.to_owned(), path.clone());
        let keeping = Arc::clone(self).keep(address.to_owned(), path.clone(), chosen);
        self.tasks.spawn(self.stop.clone().run_until_cancelled_owned(keeping));
        Ok(path)
    }

    /// Checks the way after each failure, and repeatedly while it is not direct.
    async fn keep(self: Arc<Self>, address: String, path: Path, chosen: watch::Sender<Way>) {
        loop {
            let current = chosen.borrow().relay.clone();
            if current.is_none() {
                path.failures.notified().await;
            }
            let relay = Box::pin(self.choose(&address, &path.endpoint, current.as_deref())).await;
            let name = relay.as_ref().map(|(name, _)| name.clone());
            if name != current {
                match &name {
                    Some(relay) => tracing::warn!(address, relay, "a node is reached only through another"),
                    None => tracing::info!(address, "a node is no longer reached through another"),
                }
                // A connection of its own, so that a stalled tunnel does not hold up calls to the relay.
                let connector = relay.map_or_else(
                    || self.connector.clone(),
                    |(_, relay)| self.through(self.connector.lazy(&relay.endpoint), &address),
                );
                let channel = connector.lazy(&path.endpoint).reporting_to(Arc::clone(&path.failures));
                chosen.send_replace(Way { relay: name, connector, channel });
            }
            tokio::time::sleep(CHECK_PAUSE).await;
        }
    }

    /// The relay to use. `None` if the direct link works, or if no way does.
    async fn choose(
        self: &Arc<Self>,
        address: &str,
        endpoint: &Endpoint,
        current: Option<&str>,
    ) -> Option<(String, Path)> {
        let nodes = self.nodes.lock().clone();
        if !nodes.iter().any(|node| node == address) || self.passes(&self.connector, endpoint).await {
            return None;
        }
        let try_relay = |relay: String| async move {
            let path = self.to(&relay).ok()?;
            let Way { relay: None, channel, .. } = path.way.borrow().clone() else { return None };
            self.passes(&self.through(channel, address), endpoint).await.then_some((relay, path))
        };
        if let Some(current) = current
            && let Some(kept) = try_relay(current.to_owned()).await
        {
            return Some(kept);
        }
        let others = nodes.into_iter().filter(|node| node != address);
        let others = others.sample(&mut rand::rng(), RELAYS_TRIED);
        let tried: FuturesUnordered<_> = others.into_iter().map(try_relay).collect();
        tried.filter_map(std::future::ready).next().await
    }

    async fn passes(&self, connector: &Connector, endpoint: &Endpoint) -> bool {
        let mut client = LinkServiceClient::new(connector.lazy(endpoint));
        let reply = tokio::time::timeout(self.connect_timeout, client.probe(link::full_size_probe())).await;
        reply.is_ok_and(|reply| reply.err().is_none_or(|status| link::is_answer(&status)))
    }

    fn through(&self, relay: Channel, address: &str) -> Connector {
        let (tasks, stop) = (self.tasks.clone(), self.stop.clone());
        self.connector.clone().through(Arc::new(Relay {
            channel: relay,
            to: address.to_owned(),
            tasks,
            stop,
        }))
    }
}

/// Opens tunnels at one node.
#[derive(Debug, Clone)]
struct Relay {
    channel: Channel,
    to: String,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Tunnel for Relay {
    fn open(&self) -> BoxFuture<DuplexStream, StdError> {
        let Relay { channel, to, tasks, stop } = self.clone();
        Box::pin(async move {
            let (outgoing, queued) = mpsc::channel(TUNNEL_QUEUE);
            let mut request = tonic::Request::new(ReceiverStream::new(queued));
            request.metadata_mut().insert(RELAY_METADATA, to.parse()?);
            // Only the text: the relay's status code must not pass for that of the node behind it.
            let refused = |status: tonic::Status| format!("the relay failed: {}", status.message());
            let incoming = LinkServiceClient::new(channel).tunnel(request).await.map_err(refused)?;
            let (near, far) = tokio::io::duplex(TUNNEL_BUFFER_BYTES);
            tasks.spawn(stop.run_until_cancelled_owned(link::carry(far, incoming.into_inner(), outgoing)));
            Ok(near)
        })
    }
}
