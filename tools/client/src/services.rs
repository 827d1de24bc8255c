//! The generated clients of one node, without retries. For the tools; not a stable interface.

use evershard_proto::limits::{JOBS_REPLY_BYTES_MAX, MESSAGE_BYTES_MAX};
use evershard_proto::v1;
use evershard_security::Channel;

#[derive(Debug, Clone)]
pub struct Services(pub Channel);

macro_rules! clients {
    ($($name:ident: $module:ident::$client:ident,)*) => {$(
        pub fn $name(&self) -> v1::$module::$client<Channel> {
            v1::$module::$client::new(self.0.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
        }
    )*};
}

impl Services {
    pub fn jobs(&self) -> v1::job_service_client::JobServiceClient<Channel> {
        v1::job_service_client::JobServiceClient::new(self.0.clone())
            .max_decoding_message_size(JOBS_REPLY_BYTES_MAX)
    }

    clients! {
        admin: admin_service_client::AdminServiceClient,
        checkpoints: checkpoint_service_client::CheckpointServiceClient,
        cluster: cluster_service_client::ClusterServiceClient,
        imports: import_service_client::ImportServiceClient,
        monitor: monitor_service_client::MonitorServiceClient,
        namespaces: namespace_service_client::NamespaceServiceClient,
        parameters: parameter_service_client::ParameterServiceClient,
        streams: stream_service_client::StreamServiceClient,
    }
}
