//! The HTTP port: health, metrics and the dashboard.

use std::sync::Arc;

use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use evershard_api::access::{Keyring, Listener, Origin, guarded};
use evershard_security::Protocol;
use evershard_telemetry::{Exporter, Readiness};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::health_gauges::HealthGauges;

pub(super) fn routes(readiness: Readiness, exporter: Exporter, health: HealthGauges) -> Router {
    let metrics = move || async move {
        health.sample().await;
        exporter.scrape().await
    };
    Router::new()
        .route("/livez", get(|| async { "alive\n" }))
        .route("/readyz", get(move || std::future::ready(readyz(&readiness))))
        .route("/metrics", get(metrics))
}

fn readyz(readiness: &Readiness) -> (StatusCode, String) {
    match readiness.problem() {
        None => {
            let note = readiness.note().map(|note| format!("note: {note}\n"));
            (StatusCode::OK, format!("ready\n{}", note.unwrap_or_default()))
        }
        Some(problem) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {problem}\n")),
    }
}

pub(super) async fn serve(
    routes: Router,
    socket: TcpListener,
    keyring: Option<Arc<Keyring>>,
    stop: CancellationToken,
) -> std::io::Result<()> {
    let listener = Listener::new(socket, keyring.as_deref(), Protocol::Http);
    let service = guarded(routes, keyring, Protocol::Http).into_make_service_with_connect_info::<Origin>();
    axum::serve(listener, service).with_graceful_shutdown(stop.cancelled_owned()).await
}
