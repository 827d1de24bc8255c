//! Calls to other nodes' services: one channel per address, kept for the next call.
//!
//! Invariant: every call has a deadline; a node that does not answer is an error that names it, never a wait for ever.
//!
//! Not here: the lanes of the raft crate (they have connections of their own).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use derive_new::new;
use evershard_proto::limits::{JOBS_REPLY_BYTES_MAX, MESSAGE_BYTES_MAX};
use evershard_proto::v1::admin_service_client::AdminServiceClient;
use evershard_proto::v1::checkpoint_service_client::CheckpointServiceClient;
use evershard_proto::v1::cluster_service_client::ClusterServiceClient;
use evershard_proto::v1::job_service_client::JobServiceClient;
use evershard_proto::v1::link_service_client::LinkServiceClient;
use evershard_proto::v1::mirror_service_client::MirrorServiceClient;
use evershard_proto::v1::monitor_service_client::MonitorServiceClient;
use evershard_proto::v1::namespace_service_client::NamespaceServiceClient;
use evershard_proto::v1::node_service_client::NodeServiceClient;
use evershard_proto::v1::parameter_service_client::ParameterServiceClient;
use evershard_proto::v1::search_service_client::SearchServiceClient;
use evershard_proto::v1::{ErrorKind, GetNodeStatusRequest, NodeStatus};
use evershard_security::{Channel, Connector};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tonic::metadata::MetadataMap;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Endpoint;

use super::epoch::RecoveryEpoch;
use super::pinged::Pinged;
use super::tcp_counters::TcpCounters;
use crate::error::RequestError;

/// Asks `GetNodeStatus` to leave out the state of the replicas.
pub const BRIEF_METADATA: &str = "evershard-brief";
/// How long one call to another node may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Channels kept: whoever asks to join names an address, and is called back there.
const CHANNELS_MAX: usize = 1024;

/// The node service of another node, asked under this node's recovery epoch.
type NodeClient = NodeServiceClient<InterceptedService<Channel, RecoveryEpoch>>;

/// The checkpoint service of another node, asked under this node's recovery epoch.
type CheckpointClient = CheckpointServiceClient<InterceptedService<Channel, RecoveryEpoch>>;

/// Channels to other nodes.
#[derive(Debug, new)]
pub struct PeerClients {
    recovery: RecoveryEpoch,
    connector: Connector,
    #[new(default)]
    channels: Mutex<HashMap<String, Channel>>,
    #[new(default)]
    pinged: Pinged,
}

impl PeerClients {
    /// From now on, calls to a node end early if `is_down` says so of its address. Only the first call counts.
    pub(crate) fn detect_with(&self, is_down: impl Fn(&str) -> bool + Send + Sync + 'static) {
        self.pinged.is_down.get_or_init(|| Box::new(is_down));
    }

    /// The node service at `address`.
    ///
    /// # Errors
    /// INVALID when the address is no URI.
    pub fn node(&self, address: &str) -> Result<NodeClient, RequestError> {
        let channel = InterceptedService::new(self.channel(address)?, self.recovery.clone());
        Ok(NodeServiceClient::new(channel).max_decoding_message_size(64 << 20))
    }

    /// The checkpoint service at `address`, asked under this node's recovery epoch.
    ///
    /// # Errors
    /// INVALID when the address is no URI.
    pub fn checkpoints(&self, address: &str) -> Result<CheckpointClient, RequestError> {
        let channel = InterceptedService::new(self.channel(address)?, self.recovery.clone());
        Ok(CheckpointServiceClient::new(channel))
    }

    /// The admin service at `address`. Such calls say no epoch: they look at nodes of any.
    ///
    /// # Errors
    /// INVALID when the address is no URI.
    pub fn admin(&self, address: &str) -> Result<AdminServiceClient<Channel>, RequestError> {
        Ok(AdminServiceClient::new(self.channel(address)?).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// A client of the data service at `address`.
    ///
    /// # Errors
    /// The address is not a URL.
    pub fn parameters(
        &self,
        address: &str,
    ) -> Result<ParameterServiceClient<InterceptedService<Channel, RecoveryEpoch>>, RequestError> {
        Ok(ParameterServiceClient::with_interceptor(self.channel(address)?, self.recovery.clone()))
    }

    pub fn search(
        &self,
        address: &str,
    ) -> Result<SearchServiceClient<InterceptedService<Channel, RecoveryEpoch>>, RequestError> {
        Ok(SearchServiceClient::with_interceptor(self.channel(address)?, self.recovery.clone()))
    }

    pub fn jobs(&self, address: &str) -> Result<JobServiceClient<Channel>, RequestError> {
        Ok(JobServiceClient::new(self.channel(address)?).max_decoding_message_size(JOBS_REPLY_BYTES_MAX))
    }

    pub fn cluster(&self, address: &str) -> Result<ClusterServiceClient<Channel>, RequestError> {
        Ok(ClusterServiceClient::new(self.channel(address)?).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    pub(crate) fn namespaces(&self, address: &str) -> Result<NamespaceServiceClient<Channel>, RequestError> {
        Ok(NamespaceServiceClient::new(self.channel(address)?))
    }

    pub fn mirrors(&self, address: &str) -> Result<MirrorServiceClient<Channel>, RequestError> {
        Ok(MirrorServiceClient::new(self.channel(address)?))
    }

    pub fn monitor(&self, address: &str) -> Result<MonitorServiceClient<Channel>, RequestError> {
        Ok(MonitorServiceClient::new(self.channel(address)?))
    }

    /// On a new connection, which a lost probe may block without harm to other calls.
    pub fn link(
        &self,
        address: &str,
    ) -> Result<(LinkServiceClient<Channel>, Arc<TcpCounters>), RequestError> {
        let counters = Arc::new(TcpCounters::default());
        let connector = self.connector.clone().observed_by(counters.clone());
        Ok((LinkServiceClient::new(connector.lazy(&endpoint(address)?)), counters))
    }

    /// A bare connection to `address`.
    pub async fn socket(&self, address: &str) -> Result<TcpStream, RequestError> {
        let connecting = self.connector.socket(endpoint(address)?.uri().clone());
        let socket = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await;
        let failed = |error| RequestError::new(ErrorKind::Unavailable, format!("{address}: {error}"));
        socket.unwrap_or_else(|late| Err(late.into())).map_err(failed)
    }

    /// The status of the node at `address`.
    pub async fn status_of(&self, address: &str, within: Duration) -> Result<NodeStatus, RequestError> {
        self.ask_status(address, within, MetadataMap::new()).await
    }

    /// The same, with only the ids of its replicas.
    pub async fn brief_status_of(&self, address: &str, within: Duration) -> Result<NodeStatus, RequestError> {
        let mut metadata = MetadataMap::new();
        metadata.insert(BRIEF_METADATA, 1.into());
        self.ask_status(address, within, metadata).await
    }

    async fn ask_status(
        &self,
        address: &str,
        within: Duration,
        metadata: MetadataMap,
    ) -> Result<NodeStatus, RequestError> {
        let mut request =
            tonic::Request::from_parts(metadata, Default::default(), GetNodeStatusRequest::default());
        request.set_timeout(within);
        let status = self.admin(address)?.get_node_status(request).await;
        status.map(tonic::Response::into_inner).map_err(|status| RequestError::from_status(&status))
    }

    fn channel(&self, address: &str) -> Result<Channel, RequestError> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        let endpoint = endpoint(address)?
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(CALL_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(Duration::from_secs(2))
            .keep_alive_timeout(Duration::from_secs(2));
        let channel = self.connector.lazy(&endpoint).watched_by(Arc::new(self.pinged.at(address)));
        if channels.len() >= CHANNELS_MAX {
            // Calls under way have their own handle.
            channels.clear();
        }
        channels.insert(address.to_string(), channel.clone());
        Ok(channel)
    }
}

fn endpoint(address: &str) -> Result<Endpoint, RequestError> {
    Endpoint::from_shared(address.to_string())
        .map_err(|e| RequestError::new(ErrorKind::Invalid, format!("address {address:?}: {e}")))
}
