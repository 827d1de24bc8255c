//! What clients and other nodes can call.
//!
//! A call passes `access`, which identifies its caller and its namespace, and reaches a handler in `service`. Pushes and
//! pulls go from there to a replica in `node`, and everything else to `control`. `gateway` translates plain gRPC into such
//! calls, and `dashboard` serves the web page.
//!
//! Invariants:
//! - on a secured node, a method that `access::policy` does not list is open to nodes only;
//! - handlers change replicated state only by proposing log entries.

pub(crate) mod access;
pub(crate) mod dashboard;
mod gateway;
mod service;

use std::sync::Arc;

use evershard_proto::limits::MESSAGE_BYTES_MAX;
use evershard_proto::v1::table_service_server::TableServiceServer;
use evershard_raft::CallHandler;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;

use crate::control::Control;
use crate::node::NodeParts;
use crate::process::wiring::wire;
use crate::telemetry::Exporter;
use gateway::Gateway;

/// All gRPC services, and the handler of the calls that come over the Raft transport.
pub(crate) fn routes(
    node: &NodeParts,
    control: &Control,
    exporter: &Exporter,
    streams: TaskTracker,
    stop: CancellationToken,
) -> std::io::Result<(Routes, Arc<dyn CallHandler>)> {
    let view = node.view.clone();
    let gateway = TableServiceServer::new(wire!(Gateway(view, node.peers, node.liveness, node.usage)));
    let known: access::KnownCluster = Arc::new(move || view.meta_state());
    let (routes, calls) = service::routes(node, control, exporter, known.clone(), streams, stop)?;
    let routes = routes.add_service(gateway.max_decoding_message_size(MESSAGE_BYTES_MAX));
    Ok((access::with_tenants(routes, known, &node.config), calls))
}
