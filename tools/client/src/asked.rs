//! The metadata that every unary call carries.

use evershard_proto::limits::MESSAGE_BYTES_MAX;
use evershard_proto::v1::admin_service_client::AdminServiceClient;
use evershard_proto::{ATTEMPT_METADATA, RECOVERY_METADATA, SPLITS_METADATA};
use evershard_security::Channel;
use tonic::metadata::MetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Status};

use crate::retry::Attempt;

/// A channel whose calls say under which recovery epoch they are made.
pub type Asked = InterceptedService<Channel, AskUnder>;

/// Says the recovery epoch that a call is made under: a node that has not heard of it refuses. Also declares that
/// this client follows splits.
#[derive(Debug, Clone, Copy)]
pub struct AskUnder {
    pub(crate) epoch: u64,
    pub(crate) attempt: Option<Attempt>,
}

impl AskUnder {
    pub(crate) fn epoch(epoch: u64) -> Self {
        AskUnder { epoch, attempt: None }
    }
}

impl Interceptor for AskUnder {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.metadata_mut().insert(RECOVERY_METADATA, MetadataValue::from(self.epoch));
        if let Some(Ok(attempt)) = self.attempt.map(|it| format!("{}:{}", it.call, it.abandoned).parse()) {
            request.metadata_mut().insert(ATTEMPT_METADATA, attempt);
        }
        request.metadata_mut().insert(SPLITS_METADATA, MetadataValue::from_static("1"));
        Ok(request)
    }
}

/// The admin service behind `channel`, asked under `recovery_epoch`.
pub(crate) fn admin_under(channel: Channel, recovery_epoch: u64) -> AdminServiceClient<Asked> {
    admin(InterceptedService::new(channel, AskUnder::epoch(recovery_epoch)))
}

pub(crate) fn admin(channel: Asked) -> AdminServiceClient<Asked> {
    AdminServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}
