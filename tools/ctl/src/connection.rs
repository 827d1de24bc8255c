//! Talks to the nodes of a cluster: finds one that answers, asks each, and tries again elsewhere while time is left.

use std::future::Future;
use std::time::Duration;

use evershard::services::Services;
use evershard_proto::shard_command::CLUSTER_VERSION_NAMESPACES;
use evershard_proto::v1::{GetRoutingRequest, Routing};
use evershard_security::Connector;
use futures_util::future::select_all;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::transport::Endpoint;
use tonic::{Code, Response, Status};

use crate::cli::Global;
use crate::error::{CtlError, is_not_initialized, is_transient, words};

const CONNECT_MAX: Duration = Duration::from_secs(2);
/// A process that stands still accepts connections and answers nothing: then the next node is asked.
const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(3);
const KEEP_ALIVE_WITHIN: Duration = Duration::from_secs(5);
const NEXT_ENDPOINT_AFTER: Duration = Duration::from_millis(500);
const BACKOFF_FIRST: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// One node's services.
#[derive(Debug, Clone)]
pub(crate) struct Node {
    pub(crate) address: String,
    services: Services,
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
        Ok(Node { address: address.to_owned(), services: Services(connector.lazy(&endpoint)) })
    }
}

impl std::ops::Deref for Node {
    type Target = Services;

    fn deref(&self) -> &Services {
        &self.services
    }
}

/// A cluster, through those of its nodes that answer.
#[derive(Debug)]
pub(crate) struct Connection {
    /// The cluster as the first node that answered knows it.
    pub(crate) routing: Routing,
    nodes: Vec<Node>,
    connector: Connector,
    deadline: Instant,
    seconds: u64,
}

impl Connection {
    /// Asks the endpoints, in turn and again, until one answers.
    pub(crate) async fn open(global: &Global) -> Result<Self, CtlError> {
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
            async move {
                sleep(NEXT_ENDPOINT_AFTER * skipped as u32).await;
                first(&endpoints, deadline, global.timeout, "return its routing table", routing_of).await
            }
        };
        let attempts = (0..endpoints.len().max(1)).map(|skipped| Box::pin(ask(skipped)));
        let (routing, _) = select_all(attempts).await.0?;
        // The node that answered stands for its own address; the cluster knows the others.
        let mut nodes = Vec::with_capacity(routing.nodes.len());
        for node in &routing.nodes {
            nodes.push(Node::new(&node.address, &connector)?);
        }
        Ok(Connection { routing, nodes, connector, deadline, seconds: global.timeout })
    }

    /// Guards requests whose namespace an older server would ignore.
    pub(crate) fn require_namespaces(&self) -> Result<(), CtlError> {
        let version = self.routing.cluster_version;
        if version < CLUSTER_VERSION_NAMESPACES { Err(CtlError::NoNamespaces { version }) } else { Ok(()) }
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
        self.nodes = routing.nodes.iter().map(|node| connect(&node.address)).collect::<Result<_, _>>()?;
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
        first(&nodes, self.deadline, self.seconds, action, ask).await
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
        first(&nodes, self.deadline, self.seconds, action, ask).await
    }
}

async fn routing_of(node: Node) -> Result<Response<Routing>, Status> {
    let routing = node.admin().get_routing(GetRoutingRequest::default()).await?;
    if routing.get_ref().cluster_id.is_empty() { Err(not_initialized()) } else { Ok(routing) }
}

fn not_initialized() -> Status {
    use evershard_proto::v1::{ErrorDetail, ErrorKind};
    let detail = ErrorDetail { kind: ErrorKind::NotInitialized.into(), ..Default::default() };
    let bytes = prost::Message::encode_to_vec(&detail);
    Status::with_details(tonic::Code::FailedPrecondition, "no cluster yet", bytes.into())
}

async fn first<T, F>(
    nodes: &[Node],
    deadline: Instant,
    seconds: u64,
    action: &'static str,
    ask: impl Fn(Node) -> F,
) -> Result<(T, String), CtlError>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let mut backoff = BACKOFF_FIRST;
    let mut tried: Vec<(String, String)> = Vec::new();
    loop {
        let (mut empty, mut denied) = (None, None);
        let mut transient = 0;
        for node in nodes {
            let problem = match timeout_at(deadline, ask(node.clone())).await {
                Ok(Ok(reply)) => return Ok((reply.into_inner(), node.address.clone())),
                Ok(Err(status)) if is_not_initialized(&status) => {
                    empty.get_or_insert_with(|| node.address.clone());
                    continue;
                }
                // Another node may have a good certificate.
                Ok(Err(status)) if status.code() == Code::Unauthenticated => {
                    denied = Some((node.address.clone(), words(&status)));
                    continue;
                }
                Ok(Err(status)) if is_transient(&status) => words(&status),
                Ok(Err(status)) => {
                    return Err(CtlError::Refused {
                        address: node.address.clone(),
                        action,
                        message: words(&status),
                    });
                }
                Err(_) => "no answer".to_owned(),
            };
            transient += 1;
            tried.retain(|(address, _)| *address != node.address);
            tried.push((node.address.clone(), problem));
        }
        if let Some((address, message)) = denied {
            return Err(CtlError::Refused { address, action, message });
        }
        // Nodes that are not up yet may know a cluster; one that answers and knows none is the best there is.
        if let Some(address) = empty
            && (transient == 0 || Instant::now() >= deadline)
        {
            return Err(CtlError::NotInitialized { address });
        }
        if Instant::now() + backoff >= deadline {
            let tried: Vec<String> =
                tried.iter().map(|(address, problem)| format!("  {address}: {problem}")).collect();
            return Err(CtlError::Unavailable { seconds, tried: tried.join("\n") });
        }
        sleep(backoff).await;
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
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
