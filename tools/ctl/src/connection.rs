//! Talks to the nodes of a cluster, with the client's retry policy.

use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use evershard::retry::{Attempt, Retries, Round};
use evershard::services::{Asked, Services};
use evershard_proto::v1::{ErrorDetail, ErrorKind, GetRoutingRequest, Routing};
use evershard_security::{Channel, Connector};
use futures_util::future::select_all;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Endpoint;
use tonic::{Code, Response, Status};

use crate::cli::Global;
use crate::error::{CtlError, detail_of, is_transient, words};
use crate::witnesses::Witnesses;

const CONNECT_MAX: Duration = Duration::from_secs(2);
/// A process that stands still accepts connections and answers nothing: then the next node is asked.
const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(3);
const KEEP_ALIVE_WITHIN: Duration = Duration::from_secs(5);
const NEXT_ENDPOINT_AFTER: Duration = Duration::from_millis(200);
/// How long a command waits for the meta leader's routing table before it uses a follower's.
const LEADER_WITHIN: Duration = Duration::from_secs(2);
const NO_ANSWER: &str = "no answer";

/// One node's services.
#[derive(Debug, Clone)]
pub(crate) struct Node {
    pub(crate) address: String,
    channel: Channel,
    /// The same connection, for the questions whether another node is down.
    unwatched: Channel,
    services: Services<Asked>,
}

impl Node {
    /// Connects on first use.
    pub(crate) fn new(address: &str, connector: &Connector) -> Result<Self, CtlError> {
        let bad = |reason: String| CtlError::Endpoint { endpoint: address.to_owned(), reason };
        let endpoint = Endpoint::from_shared(address.to_owned()).map_err(|error| bad(error.to_string()))?;
        let uri = endpoint.uri();
        if !matches!(uri.scheme_str(), Some("http" | "https")) || uri.host().is_none() {
            return Err(bad("it must begin with http:// or https:// and name a host".to_owned()));
        }
        let endpoint = endpoint
            .connect_timeout(CONNECT_MAX)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(KEEP_ALIVE_EVERY)
            .keep_alive_timeout(KEEP_ALIVE_WITHIN);
        let channel = connector.lazy(&endpoint);
        Ok(Node {
            address: address.to_owned(),
            services: Services::for_attempt(channel.clone(), None),
            unwatched: channel.clone(),
            channel,
        })
    }

    fn watched_by(self, witnesses: Witnesses) -> Self {
        let channel = self.unwatched.clone().watched_by(Arc::new(witnesses));
        Node { services: Services::for_attempt(channel.clone(), None), channel, ..self }
    }

    fn for_attempt(self, attempt: Attempt) -> Self {
        Node { services: Services::for_attempt(self.channel.clone(), Some(attempt)), ..self }
    }
}

impl std::ops::Deref for Node {
    type Target = Services<Asked>;

    fn deref(&self) -> &Services<Asked> {
        &self.services
    }
}

/// A cluster, through those of its nodes that answer.
#[derive(Debug)]
pub(crate) struct Connection {
    /// The cluster as the meta leader knows it. Without a leader, as the first node that answered knows it.
    pub(crate) routing: Routing,
    nodes: Vec<Node>,
    connector: Connector,
    deadline: Instant,
    seconds: u64,
}

impl Connection {
    /// Asks the endpoints, in turn and again, until one answers. Refuses a cluster of an unsupported version.
    pub(crate) async fn open(global: &Global) -> Result<Self, CtlError> {
        let connection = Self::connect(global, false).await?;
        evershard::expect_supported(&connection.routing)?;
        Ok(connection)
    }

    /// For the commands that an upgrade needs.
    pub(crate) async fn open_at_any_version(global: &Global) -> Result<Self, CtlError> {
        Self::connect(global, true).await
    }

    async fn connect(global: &Global, any_version: bool) -> Result<Self, CtlError> {
        let deadline = Instant::now() + global.timeout();
        let connector = global.connector();
        let endpoints = global
            .endpoints
            .iter()
            .map(|address| Node::new(address.trim(), &connector))
            .collect::<Result<Vec<_>, _>>()?;
        // The request changes nothing, so a silent endpoint need not be waited for: each attempt starts one endpoint later.
        let ask = |skipped: usize| {
            let mut endpoints = endpoints.clone();
            endpoints.rotate_left(skipped);
            let connector = &connector;
            async move {
                sleep(NEXT_ENDPOINT_AFTER * skipped as u32).await;
                first(&endpoints, connector, (deadline, global.timeout), "return its routing table", |node| {
                    routing_of(node, any_version)
                })
                .await
            }
        };
        let attempts = (0..endpoints.len().max(1)).map(|skipped| Box::pin(ask(skipped)));
        let (routing, _) = select_all(attempts).await.0?;
        let connector = evershard::services::pinned(connector, &routing.cluster_id);
        let mut connection = Connection {
            routing: Routing::default(),
            nodes: Vec::new(),
            connector,
            deadline,
            seconds: global.timeout,
        };
        connection.adopt(routing)?;
        connection.catch_up().await?;
        Ok(connection)
    }

    /// Switches to the meta leader's routing table, because a follower's can lack changes that were already
    /// acknowledged. Some commands must work during an outage, so it is no error if no leader answers.
    async fn catch_up(&mut self) -> Result<(), CtlError> {
        let asked = self.call_meta_leader("return its routing table", |node| async move {
            node.admin().get_routing(GetRoutingRequest { confirmed: true, any_version: true }).await
        });
        // A short --timeout must leave time for the command itself.
        let patience = LEADER_WITHIN.min(self.deadline.saturating_duration_since(Instant::now()) / 4);
        match timeout(patience, asked).await {
            Ok(Ok((routing, _))) => self.adopt(routing),
            Ok(Err(_)) | Err(_) => Ok(()),
        }
    }

    /// Every node, by its number.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = (u64, &Node)> {
        self.routing.nodes.iter().map(|node| node.id).zip(&self.nodes)
    }

    /// A node, by its number.
    pub(crate) fn node(&self, id: u64) -> Option<&Node> {
        self.nodes().find(|(node, _)| *node == id).map(|(_, node)| node)
    }

    pub(crate) fn deadline(&self) -> Instant {
        self.deadline
    }

    pub(crate) fn seconds(&self) -> u64 {
        self.seconds
    }

    /// All of the time is there again: people were asked meanwhile, and may have thought about it.
    pub(crate) fn begin_anew(&mut self) {
        self.deadline = Instant::now() + Duration::from_secs(self.seconds);
    }

    /// The routing table now.
    pub(crate) async fn refresh(&mut self) -> Result<(), CtlError> {
        let (routing, _) = self
            .call("return its routing table", |node| async move {
                node.admin().get_routing(GetRoutingRequest::default()).await
            })
            .await?;
        self.adopt(routing)
    }

    /// Switches to another routing table and its nodes. Open channels are reused.
    pub(crate) fn adopt(&mut self, routing: Routing) -> Result<(), CtlError> {
        let connect = |address: &str| {
            let known = self.nodes.iter().find(|node| node.address == address);
            known.cloned().map_or_else(|| Node::new(address, &self.connector), Ok)
        };
        let nodes: Vec<Node> =
            routing.nodes.iter().map(|node| connect(&node.address)).collect::<Result<_, _>>()?;
        let ids = routing.nodes.iter().map(|node| node.id);
        let all: Arc<[_]> = ids.clone().zip(nodes.iter().map(|node| node.unwatched.clone())).collect();
        self.nodes = ids
            .zip(nodes)
            .map(|(id, node)| node.watched_by(Witnesses { node: id, all: all.clone() }))
            .collect();
        self.routing = routing;
        Ok(())
    }

    /// Like [`Connection::call`], but asks the last known meta leader first and nodes known to be down last.
    pub(crate) async fn call_meta_leader<T, F>(
        &self,
        action: &'static str,
        ask: impl Fn(Node) -> F,
    ) -> Result<(T, String), CtlError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut nodes: Vec<_> = self.routing.nodes.iter().zip(&self.nodes).collect();
        nodes.sort_by_key(|(node, _)| (node.state == "down", node.id != self.routing.meta_leader_node));
        let nodes: Vec<Node> = nodes.into_iter().map(|(_, node)| node.clone()).collect();
        first(&nodes, &self.connector, (self.deadline, self.seconds), action, ask).await
    }

    /// Asks any node, those known to be down last; on trouble that may pass the next one, until one answers or time is up.
    pub(crate) async fn call<T, F>(
        &self,
        action: &'static str,
        ask: impl Fn(Node) -> F,
    ) -> Result<(T, String), CtlError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut nodes = self.nodes.clone();
        let is_down = |own: &Node| {
            self.routing.nodes.iter().any(|node| node.address == own.address && node.state == "down")
        };
        nodes.sort_by_key(is_down);
        first(&nodes, &self.connector, (self.deadline, self.seconds), action, ask).await
    }
}

async fn routing_of(node: Node, any_version: bool) -> Result<Response<Routing>, Status> {
    let routing = node.admin().get_routing(GetRoutingRequest { confirmed: false, any_version }).await?;
    if routing.get_ref().cluster_id.is_empty() { Err(not_initialized()) } else { Ok(routing) }
}

fn not_initialized() -> Status {
    let detail = ErrorDetail { kind: ErrorKind::NotInitialized.into(), ..Default::default() };
    let bytes = prost::Message::encode_to_vec(&detail);
    Status::with_details(tonic::Code::FailedPrecondition, "no cluster yet", bytes.into())
}

/// What a failed attempt means for the retry policy.
fn failure_of(status: &Status) -> ErrorDetail {
    let detail = detail_of(status).unwrap_or_default();
    let kind = match detail.kind() {
        // Another node may have a good certificate.
        _ if status.code() == Code::Unauthenticated => ErrorKind::Unavailable,
        ErrorKind::Unspecified if is_transient(status) => ErrorKind::Unavailable,
        kind => kind,
    };
    ErrorDetail { kind: kind.into(), message: words(status), ..detail }
}

/// The first reply of any of `nodes`, or of a leader that they name, and its address.
async fn first<T, F>(
    nodes: &[Node],
    connector: &Connector,
    (deadline, seconds): (Instant, u64),
    action: &'static str,
    ask: impl Fn(Node) -> F,
) -> Result<(T, String), CtlError>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let (ask, denied) = (&ask, &OnceLock::new());
    let attempt = move |address: String, attempt: Attempt, left: Duration| async move {
        let unanswered =
            |message| ErrorDetail { kind: ErrorKind::Unavailable.into(), message, ..Default::default() };
        let known = nodes.iter().find(|node| node.address == address).cloned();
        let node = known.map_or_else(|| Node::new(&address, connector), Ok);
        let node = node.map_err(|error| unanswered(error.to_string()))?;
        let reply = timeout(left, ask(node.for_attempt(attempt))).await;
        reply.map_err(|_| unanswered(NO_ANSWER.into()))?.map_err(|status| {
            if status.code() == Code::Unauthenticated {
                denied.get_or_init(|| (address, words(&status)));
            }
            failure_of(&status)
        })
    };
    let addresses: Vec<String> = nodes.iter().map(|node| node.address.clone()).collect();
    let mut retries = Retries::until(deadline.into_std());
    loop {
        match retries.round(addresses.clone(), &attempt).await {
            Round::Answered(reply, address) => return Ok((reply.into_inner(), address)),
            Round::Refused(detail, address) => {
                return Err(CtlError::Refused { address, action, message: detail.message });
            }
            Round::Failed => {}
        }
        if let Some((address, message)) = denied.get().cloned() {
            return Err(CtlError::Refused { address, action, message });
        }
        // Nodes that are not up yet may know a cluster; one that answers and knows none is the best there is.
        let is_empty = |(_, detail): &(String, ErrorDetail)| detail.kind() == ErrorKind::NotInitialized;
        if let Some((address, detail)) = retries.failures().iter().find(|failure| is_empty(failure))
            && (retries.failures().iter().all(is_empty) || Instant::now() >= deadline)
        {
            let advice = detail
                .message
                .split_once("yet: ")
                .map_or("create one with `evershardctl cluster init`", |it| it.1);
            return Err(CtlError::NotInitialized { address: address.clone(), advice: advice.to_owned() });
        }
        let Some(pause) = retries.pause() else {
            return Err(CtlError::Unavailable {
                seconds,
                tried: list_failures(&addresses, retries.failures()),
            });
        };
        sleep(pause).await;
    }
}

/// A line for each address, also for those that there was no time to ask.
fn list_failures(addresses: &[String], failures: &[(String, ErrorDetail)]) -> String {
    let asked = failures.iter().map(|(address, detail)| format!("  {address}: {}", detail.message));
    let others = addresses.iter().filter(|address| failures.iter().all(|(asked, _)| asked != *address));
    asked.chain(others.map(|address| format!("  {address}: {NO_ANSWER}"))).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_thinks_about_an_answer_loses_no_time_by_it() {
        let asked = Instant::now();
        let mut connection = Connection {
            routing: Routing::default(),
            nodes: Vec::new(),
            connector: Connector::default(),
            deadline: asked,
            seconds: 30,
        };
        connection.begin_anew();
        assert!(connection.deadline() >= asked + Duration::from_secs(30));
    }
}
