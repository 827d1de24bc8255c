//! Collects the state of the cluster from its nodes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::state::META_GROUP;
use evershard_node::error::RequestError;
use evershard_node::group::call_leader;
use evershard_node::peer::{Liveness, PeerClients};
use evershard_node::replica::MetaView;
use evershard_process::now_ms;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::{
    GetActivityRequest, GetPlacementRequest, JobDescription, ListJobsRequest, NodeActivity, NodeAddress,
};
use futures_util::future::join_all;
use tokio::sync::Mutex;
use tonic::{Response, Status};

use super::health::{ANSWER_WITHIN, survey_nodes};
use super::json::Snapshot;
use crate::access::in_scope;

const RETRY_AFTER: Duration = Duration::from_millis(50);
/// Viewers share one answer for this long, so their number does not add load.
const FRESH_FOR: Duration = Duration::from_millis(500);

#[derive(new)]
pub(crate) struct Dashboard {
    config: Arc<ServerConfig>,
    peers: Arc<PeerClients>,
    liveness: Arc<Liveness>,
    view: Arc<MetaView>,
    #[new(default)]
    latest: Mutex<Option<(Instant, Bytes)>>,
}

impl Dashboard {
    /// The body of `/api/cluster`.
    pub(super) async fn cluster(&self) -> Bytes {
        let mut latest = self.latest.lock().await;
        if let Some((_, body)) = latest.as_ref().filter(|(at, _)| at.elapsed() < FRESH_FOR) {
            return body.clone();
        }
        let snapshot = self.take().await;
        let body = tokio::task::spawn_blocking(move || snapshot.to_json().to_string()).await;
        let body = Bytes::from(body.unwrap_or_default());
        *latest = Some((Instant::now(), body.clone()));
        body
    }

    async fn take(&self) -> Snapshot {
        let time_ms = now_ms();
        let state = self.view.meta_state();
        let leader = self.view.leader_address(META_GROUP).unwrap_or_default();
        let jobs = tokio::time::timeout(ANSWER_WITHIN, self.jobs());
        let placement =
            async { answer(self.peers.cluster(&leader).ok()?.get_placement(GetPlacementRequest {})).await };
        let activities = join_all(state.nodes.iter().map(|node| self.activity(node)));
        let survey = survey_nodes(&self.peers, &self.view, &state);
        let (survey, activities, jobs, placement) = tokio::join!(survey, activities, jobs, placement);
        // Another server may have taken over an address.
        let activities =
            activities.into_iter().flatten().filter(|(node, _)| survey.answers.contains_key(node)).collect();
        Snapshot {
            time_ms,
            node: self.config.node_id,
            report: evershard_health::judge(&survey),
            survey,
            activities,
            zones: state.nodes.iter().map(|node| (node.id, self.liveness.zone_of(node.id))).collect(),
            jobs: jobs.ok().flatten(),
            placement: placement.unwrap_or_default(),
            state,
        }
    }

    /// Retries, because a busy leader refuses while it renews its lease.
    async fn jobs(&self) -> Option<Vec<JobDescription>> {
        let call = |address: String| async move {
            let reply = self
                .peers
                .jobs(&address)?
                .list_jobs(in_scope(
                    &Scope::all(),
                    ListJobsRequest { with_history: true, ..Default::default() },
                ))
                .await;
            Ok(reply.map_err(|status| RequestError::from_status(&status))?.into_inner().jobs)
        };
        call_leader(META_GROUP, RETRY_AFTER, || self.view.leader_address(META_GROUP), call, || false)
            .await
            .ok()
    }

    async fn activity(&self, node: &NodeAddress) -> Option<(u64, NodeActivity)> {
        let mut monitor = self.peers.monitor(&node.address).ok()?;
        Some((node.id, answer(monitor.get_activity(GetActivityRequest::default())).await?))
    }
}

async fn answer<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Option<T> {
    Some(tokio::time::timeout(ANSWER_WITHIN, call).await.ok()?.ok()?.into_inner())
}
