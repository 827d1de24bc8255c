//! Refuses calls from another cluster, from a history that a rollback has undone, or from a copy of a node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::middleware::{self, Next};
use axum::response::Response;
use evershard_node::error::RequestError;
use evershard_node::incarnation::Incarnations;
use evershard_node::replica::MetaView;
use evershard_proto::ancestry::Relation;
use evershard_proto::stream::{EXCHANGE_PATH, LANE_PATH};
use evershard_proto::v1::{Ancestry, ErrorKind, HistoryPoint, MetaState};
use evershard_proto::{CLUSTER_METADATA, HISTORY_METADATA};
use evershard_storage::mutants::Mutant;
use futures_util::StreamExt;
use tonic::Status;
use tonic::service::Routes;

/// For this node's meta state to reach the client's.
const CATCH_UP_WITHIN: Duration = Duration::from_millis(200);

type Node = (Arc<Incarnations>, Arc<MetaView>);

pub(crate) fn refuse_strangers(
    routes: Routes,
    incarnations: Arc<Incarnations>,
    view: Arc<MetaView>,
) -> Routes {
    routes.into_axum_router().layer(middleware::from_fn_with_state((incarnations, view), check)).into()
}

async fn check(State(node): State<Node>, request: Request, next: Next) -> Response {
    if !request.headers().contains_key(CLUSTER_METADATA) || Mutant::AnyClusterAnswers.is_on() {
        return next.run(request).await;
    }
    answer(node, request, next).await.unwrap_or_else(|error| Status::from(error).into_http())
}

async fn answer((incarnations, view): Node, request: Request, next: Next) -> Result<Response, RequestError> {
    let (head, mut body) = request.into_parts();
    check_cluster(&incarnations, &head.headers)?;
    let sender = Incarnations::sender(&head.headers);
    if sender.is_none() && head.uri.path() == LANE_PATH {
        // No node of this cluster runs such a build, but a copy from before the upgrade may.
        return Err(RequestError::new(ErrorKind::Conflict, "the caller's build is too old for this cluster"));
    }
    if let Some(sender) = sender {
        incarnations.admit(sender)?;
        if head.uri.path() == LANE_PATH {
            // A frozen node can wake up, with its connections, after a successor was admitted.
            let known = incarnations.clone();
            let is_admitted = move |_: &_| std::future::ready(known.admit(sender).is_ok());
            body = Body::from_stream(body.into_data_stream().take_while(is_admitted));
        }
    }
    if let Some(seen) =
        head.headers.get(HISTORY_METADATA).and_then(|it| HistoryPoint::from_text(it.to_str().ok()?))
    {
        let uses_rows = head.uri.path() == EXCHANGE_PATH || head.uri.path().ends_with("/SearchShard");
        check_history(&view, seen, uses_rows).await?;
    }
    let mut response = next.run(Request::from_parts(head, body)).await;
    if sender.is_some() {
        incarnations.sign(response.headers_mut());
    } else if let Some(latest) = view.meta_state().ancestry.as_ref().and_then(Ancestry::latest)
        && let Ok(latest) = latest.to_text().try_into()
    {
        response.headers_mut().insert(HISTORY_METADATA, latest);
    }
    Ok(response)
}

fn check_cluster(own: &Incarnations, headers: &HeaderMap) -> Result<(), RequestError> {
    let (node, asked) = (own.node, String::from_utf8_lossy(headers[CLUSTER_METADATA].as_bytes()));
    match own.cluster_id.get() {
        Some(own) if *own == asked => Ok(()),
        Some(own) => {
            let what =
                format!("node {node} belongs to cluster {own}, the caller to another cluster, {asked}");
            Err(RequestError::new(ErrorKind::WrongCluster, what))
        }
        None => {
            let what = format!("node {node} has an empty disk and has not joined cluster {asked}");
            Err(RequestError::new(ErrorKind::Unavailable, what))
        }
    }
}

async fn check_history(view: &MetaView, seen: HistoryPoint, uses_rows: bool) -> Result<(), RequestError> {
    let relation =
        |state: &MetaState| state.ancestry.as_ref().map_or(Relation::Ahead, |it| it.relation(seen));
    let mut is_current = false;
    if relation(&view.meta_state()) == Relation::Ahead {
        // Only the leader can tell a rollback from its own lag.
        let confirmed = tokio::time::timeout(CATCH_UP_WITHIN, Box::pin(view.confirm_meta_state())).await;
        is_current = matches!(confirmed, Ok(Ok(())));
        if uses_rows && !is_current {
            view.wait_for_meta(Instant::now() + CATCH_UP_WITHIN, |state| relation(state) != Relation::Ahead)
                .await;
        }
    }
    match relation(&view.meta_state()) {
        Relation::Ancestor | Relation::Forgotten => Ok(()),
        Relation::Ahead if !is_current && !uses_rows => Ok(()),
        Relation::Ahead if !is_current => {
            let what = "this node lacks tables or jobs that the client has seen: it lags, or the cluster was rolled back";
            Err(RequestError::new(ErrorKind::Unavailable, what).retry_soon())
        }
        Relation::Ahead | Relation::Abandoned => {
            let what = "the cluster's disks were rolled back to before a state that this client has seen: connect again";
            Err(RequestError::new(ErrorKind::WrongCluster, what))
        }
    }
}
