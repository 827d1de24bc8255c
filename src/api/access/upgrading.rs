//! Refuses clients while the cluster's version is below the lowest that this build serves.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use evershard_node::replica::MetaView;
use tonic::Status;
use tonic::service::Routes;

use super::policy::{Need, of_method};

/// What an operator needs to see why the raise is stuck, and to recover a lost quorum. `GetRouting` checks by itself.
const ALWAYS_SERVED: [&str; 7] = [
    "/GetNodeStatus",
    "/GetRouting",
    "/GetPlacement",
    "/GetActivity",
    "/Probe",
    "/InitCluster",
    "/UnsafeRecover",
];

pub(crate) fn refuse_while_upgrading(routes: Routes, view: Arc<MetaView>) -> Routes {
    routes.into_axum_router().layer(middleware::from_fn_with_state(view, check)).into()
}

async fn check(State(view): State<Arc<MetaView>>, request: Request, next: Next) -> Response {
    match view.expect_served_version() {
        Err(error) if !is_always_served(request.uri().path()) => Status::from(error).into_http(),
        _ => next.run(request).await,
    }
}

fn is_always_served(path: &str) -> bool {
    of_method(path) == Need::Node || ALWAYS_SERVED.iter().any(|method| path.ends_with(method))
}

#[cfg(test)]
mod tests {
    use evershard_proto::stream::{EXCHANGE_PATH, LANE_PATH};

    use super::*;

    #[test]
    fn only_nodes_and_status_calls_pass() {
        assert!(is_always_served(LANE_PATH));
        assert!(is_always_served("/evershard.v1.AdminService/UnsafeRecover"));
        assert!(!is_always_served(EXCHANGE_PATH));
        assert!(!is_always_served("/evershard.v1.CheckpointService/RestoreCheckpoint"));
    }
}
