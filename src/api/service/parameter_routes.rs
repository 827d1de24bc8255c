//! Routes `ParameterService`: `Exchange` goes through the batching framer, all other methods through tonic's codec.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use derive_new::new;
use evershard_proto::limits::MESSAGE_BYTES_MAX;
use evershard_proto::stream::{self, Incoming};
use evershard_proto::v1::parameter_service_server::{ParameterServiceServer, SERVICE_NAME};
use tokio_stream::StreamExt;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::NamedService;

use super::ParameterHandler;
use super::exchange::{self, Streams};
use crate::access::{Tenant, policy};

#[derive(Clone, new)]
pub(super) struct ParameterRoutes {
    shards: ParameterHandler,
    streams: Arc<Streams>,
}

impl NamedService for ParameterRoutes {
    const NAME: &'static str = SERVICE_NAME;
}

impl Service<http::Request<Body>> for ParameterRoutes {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let mut shards = self.shards.clone();
        shards.tenant = request.extensions().get::<Tenant>().cloned().unwrap_or_default();
        if request.uri().path() == stream::EXCHANGE_PATH {
            // The guard admitted the stream for reading. Each message is checked again, for its kind and for revocation.
            let tenant = shards.tenant.clone();
            let requests = Incoming::new(request.into_body()).map(move |message| {
                if let Ok(message) = &message {
                    tenant.authorize(policy::of_exchange(message), &tenant.scope)?;
                }
                message
            });
            let replies = exchange::serve(Arc::clone(&self.streams), shards, requests);
            return Box::pin(std::future::ready(Ok(stream::respond(replies))));
        }
        ParameterServiceServer::new(shards)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
            .call(request)
    }
}
