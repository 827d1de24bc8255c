//! The read-only dashboard: static files from `assets/`, and the JSON that they poll.

mod health;
mod json;
mod survey;

use axum::Router;
use axum::http::HeaderName;
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::routing::get;
use evershard_node::NodeParts;
use evershard_process::wiring::shared;
pub use health::survey_nodes;
use survey::Dashboard;

const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";

macro_rules! asset {
    ($file:literal, $kind:expr) => {
        (concat!("/", $file), $kind, include_str!(concat!("assets/", $file)))
    };
}

/// Path, content type and content.
const ASSETS: [(&str, &str, &str); 12] = [
    ("/", "text/html; charset=utf-8", include_str!("assets/index.html")),
    asset!("dashboard.css", STYLE),
    asset!("main.js", SCRIPT),
    asset!("health.js", SCRIPT),
    asset!("charts.js", SCRIPT),
    asset!("shards.js", SCRIPT),
    asset!("panels.js", SCRIPT),
    asset!("timeline.js", SCRIPT),
    asset!("hosts.js", SCRIPT),
    asset!("format.js", SCRIPT),
    asset!("vendor/uPlot.iife.min.js", SCRIPT),
    asset!("vendor/uPlot.min.css", STYLE),
];

pub fn routes(node: &NodeParts) -> Router {
    let dashboard = shared!(Dashboard(node.config, node.peers, node.liveness, node.view));
    let cluster = move || async move { (headers("application/json"), dashboard.cluster().await) };
    ASSETS.into_iter().fold(
        Router::new().route("/api/cluster", get(cluster)),
        |router, (path, kind, content)| {
            router.route(path, get(move || async move { (headers(kind), content) }))
        },
    )
}

fn headers(content_type: &'static str) -> [(HeaderName, &'static str); 4] {
    [
        (CONTENT_TYPE, content_type),
        (CONTENT_SECURITY_POLICY, "default-src 'self'; img-src 'self' data:; frame-ancestors 'none'"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (CACHE_CONTROL, "no-store"),
    ]
}
