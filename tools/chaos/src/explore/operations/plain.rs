//! Calls through plain gRPC, without the client.

use std::time::Duration;

use evershard_proto::namespace::METADATA;
use evershard_proto::v1::table_service_client::TableServiceClient;
use evershard_proto::v1::{TablePushRequest, table_push_request};
use rand::seq::IndexedRandom;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::explore::world::World;

pub(super) type Service = TableServiceClient<Channel>;

/// Calls are cancelled after one of these.
const PATIENCES: [Duration; 4] =
    [Duration::from_millis(2), Duration::from_millis(10), Duration::from_secs(1), Duration::from_secs(5)];

pub(super) async fn connect(world: &World, node: u64) -> Result<Service, Status> {
    world.connections.update(|count| count + 1);
    Service::connect(world.cluster.endpoint(node))
        .await
        .map_err(|error| Status::unavailable(error.to_string()))
}

pub(super) fn request<Q>(namespace: &str, message: Q) -> Request<Q> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(METADATA, namespace.parse().expect("a namespace is ASCII"));
    request
}

pub(super) fn assignment(table: &str, id: u64, values: Vec<f32>) -> TablePushRequest {
    let operation = table_push_request::Operation::Assign.into();
    TablePushRequest {
        table: table.to_owned(),
        ids: vec![id],
        values,
        operation,
        ..TablePushRequest::default()
    }
}

/// Calls any node, and may cancel the call.
pub(super) async fn call<Q, R>(
    world: &World,
    request: Request<Q>,
    send: impl AsyncFnOnce(Service, Request<Q>) -> tonic::Result<Response<R>>,
) -> tonic::Result<R> {
    let node = world.cluster.nodes().choose(&mut rand::rng()).copied().unwrap_or_default();
    let patience = PATIENCES.choose(&mut rand::rng()).copied().unwrap_or_default();
    let call = async { send(connect(world, node).await?, request).await };
    Ok(timeout(patience, call).await.map_err(|_| Status::cancelled("no patience"))??.into_inner())
}
