//! The generated clients of one node, without retries. For the tools; not a stable interface.

use evershard_proto::limits::{JOBS_REPLY_BYTES_MAX, MESSAGE_BYTES_MAX};
use evershard_proto::v1;
use evershard_security::{Channel, Connector};
use tonic::client::GrpcService;
use tonic::codegen::{Body, Bytes, StdError};
use tonic::service::interceptor::InterceptedService;

pub use crate::asked::{AskUnder, Asked};
use crate::cluster_pin::ClusterPin;
use crate::retry::Attempt;

#[derive(Debug, Clone)]
pub struct Services<C = Channel>(pub C);

impl Services<Asked> {
    /// Services whose calls carry the number of `attempt`, if there is one.
    pub fn for_attempt(channel: Channel, attempt: Option<Attempt>) -> Self {
        Services(InterceptedService::new(channel, AskUnder { epoch: 0, attempt }))
    }
}

/// A connector whose calls only the cluster with this id accepts.
pub fn pinned(connector: Connector, cluster_id: &str) -> Connector {
    let pin = ClusterPin::default();
    pin.set(cluster_id);
    connector.checked_by(std::sync::Arc::new(pin))
}

macro_rules! clients {
    ($($name:ident: $module:ident::$client:ident, $limit:ident;)*) => {
        impl<C> Services<C>
        where
            C: GrpcService<tonic::body::Body> + Clone,
            C::Error: Into<StdError>,
            C::ResponseBody: Body<Data = Bytes> + Send + 'static,
            <C::ResponseBody as Body>::Error: Into<StdError> + Send,
        {$(
            pub fn $name(&self) -> v1::$module::$client<C> {
                v1::$module::$client::new(self.0.clone()).max_decoding_message_size($limit)
            }
        )*}
    };
}

clients! {
    admin: admin_service_client::AdminServiceClient, MESSAGE_BYTES_MAX;
    checkpoints: checkpoint_service_client::CheckpointServiceClient, MESSAGE_BYTES_MAX;
    cluster: cluster_service_client::ClusterServiceClient, MESSAGE_BYTES_MAX;
    imports: import_service_client::ImportServiceClient, MESSAGE_BYTES_MAX;
    jobs: job_service_client::JobServiceClient, JOBS_REPLY_BYTES_MAX;
    monitor: monitor_service_client::MonitorServiceClient, MESSAGE_BYTES_MAX;
    namespaces: namespace_service_client::NamespaceServiceClient, MESSAGE_BYTES_MAX;
    parameters: parameter_service_client::ParameterServiceClient, MESSAGE_BYTES_MAX;
    streams: stream_service_client::StreamServiceClient, MESSAGE_BYTES_MAX;
}
