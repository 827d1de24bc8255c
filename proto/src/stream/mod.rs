//! gRPC framing for the two streams that carry training data: `Exchange` and `Lane`.
//!
//! The bytes on the wire are ordinary gRPC, so either end may be a generated stub. This module replaces tonic's codec
//! on these streams for two reasons. It sends all messages that are ready as one HTTP/2 frame, so a step costs one
//! write per node instead of one per shard. And it decodes messages in place, where tonic first copies every frame.

mod chunks;
mod incoming;
mod outgoing;
mod pieces;
#[cfg(test)]
mod tests;

use tonic::Status;
use tonic::body::Body;
use tonic::codegen::tokio_stream::{Stream, StreamExt};
use tonic::codegen::{Service, StdError, http};
use tonic::metadata::MetadataMap;

pub use incoming::{Decode, Incoming};
pub use outgoing::{BATCH_BYTES, Encode};
use outgoing::{Outgoing, Side};
pub use pieces::{Piece, Pieces};

/// The method path of `ParameterService.Exchange`.
pub const EXCHANGE_PATH: &str = "/evershard.v1.ParameterService/Exchange";
/// The method path of `RaftService.Lane`.
pub const LANE_PATH: &str = "/evershard.v1.RaftService/Lane";
/// The HTTP/2 frame size to accept. A payload that is split over frames costs the receiver a copy.
pub const FRAME_BYTES: u32 = 2 << 20;

/// gRPC's message prefix: a compression flag and a big-endian length.
const PREFIX_BYTES: usize = 5;
const CONTENT_TYPE: http::HeaderValue = http::HeaderValue::from_static("application/grpc");

/// Opens a bidirectional stream and returns its replies.
///
/// # Errors
/// The connection failed, or the server refused the call.
pub async fn call<M: Encode, R>(
    mut channel: impl Service<http::Request<Body>, Response = http::Response<Body>, Error: Into<StdError>>,
    path: &'static str,
    metadata: MetadataMap,
    requests: impl Stream<Item = M> + Send + Unpin + 'static,
) -> Result<Incoming<R>, Status> {
    let mut request = http::Request::new(Body::new(Outgoing::new(requests.map(Ok), Side::Client)));
    *request.method_mut() = http::Method::POST;
    *request.version_mut() = http::Version::HTTP_2;
    *request.uri_mut() = http::Uri::from_static(path);
    *request.headers_mut() = metadata.into_headers();
    request.headers_mut().insert(http::header::CONTENT_TYPE, CONTENT_TYPE);
    request.headers_mut().insert(http::header::TE, http::HeaderValue::from_static("trailers"));

    std::future::poll_fn(|context| channel.poll_ready(context)).await.map_err(failed)?;
    let response = channel.call(request).await.map_err(failed)?;
    check_status(response.headers())?;
    if !response.status().is_success() {
        return Err(Status::unavailable(format!("the server replied with HTTP {}", response.status())));
    }
    Ok(Incoming::new(response.into_body()))
}

fn failed(error: impl Into<StdError>) -> Status {
    Status::from_error(error.into())
}

/// The server's half of a stream. An error among `replies` ends the call with that status.
pub fn respond<M: Encode>(
    replies: impl Stream<Item = Result<M, Status>> + Send + Unpin + 'static,
) -> http::Response<Body> {
    let mut response = http::Response::new(Body::new(Outgoing::new(replies, Side::Server)));
    response.headers_mut().insert(http::header::CONTENT_TYPE, CONTENT_TYPE);
    response
}

fn check_status(headers: &http::HeaderMap) -> Result<(), Status> {
    Status::from_header_map(headers).filter(|status| status.code() != tonic::Code::Ok).map_or(Ok(()), Err)
}

fn check_length(length: usize) -> Result<(), Status> {
    let limit = crate::limits::MESSAGE_BYTES_MAX;
    if length > limit {
        return Err(Status::out_of_range(format!("message too large: {length} bytes, the limit is {limit}")));
    }
    Ok(())
}
