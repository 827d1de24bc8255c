//! Closes connections that were meant for another node.
//!
//! A stale DNS answer, or a reused IP address, connects a client to the wrong node, and a channel resolves its name again only
//! when it reconnects. Every request carries the address that was dialled, so this works for any gRPC client.

use std::sync::Arc;

use axum::Router;
use axum::extract::{ConnectInfo, Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use tonic::Status;

use super::listener::Origin;

/// Whether `host:port` is the address of another node of the cluster, and not this node's.
pub type IsElsewhere = Arc<dyn Fn(&str) -> bool + Send + Sync>;

/// Serve `router` from a [`super::Listener`].
pub fn refuse_misdirected(router: Router, is_elsewhere: IsElsewhere) -> Router {
    router.layer(middleware::from_fn_with_state(is_elsewhere, check))
}

async fn check(
    State(is_elsewhere): State<IsElsewhere>,
    ConnectInfo(origin): ConnectInfo<Origin>,
    request: Request,
    next: Next,
) -> Response {
    let Some(dialled) = request.uri().authority().filter(|dialled| is_elsewhere(dialled.as_str())) else {
        return next.run(request).await;
    };
    tracing::warn!(from = %origin.address, %dialled, "closing a connection that was meant for another node; check DNS");
    origin.close();
    Status::unavailable(format!("{dialled} is the address of another node")).into_http()
}
