//! Exports the health verdict. It takes a call to every node, so it is computed only for `/metrics`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_api::dashboard::survey_nodes;
use evershard_health::{META_GROUP, Report, Verdict, judge};
use evershard_node::peer::PeerClients;
use evershard_node::replica::MetaView;
use evershard_telemetry::metric_definitions as metric;
use metrics::gauge;
use tokio::sync::Mutex;

/// A slower survey finishes in the background, and the scrape gets the previous values.
const SAMPLE_WITHIN: Duration = Duration::from_millis(250);
/// Limits a node to about seven status calls a second, however large the cluster is.
const FRESH_PER_NODE: Duration = Duration::from_millis(150);

#[derive(Clone, new)]
pub(super) struct HealthGauges {
    peers: Arc<PeerClients>,
    view: Arc<MetaView>,
    #[new(default)]
    sampled_at: Arc<Mutex<Option<Instant>>>,
}

impl HealthGauges {
    pub(super) async fn sample(self) {
        let Ok(mut sampled_at) = Arc::clone(&self.sampled_at).try_lock_owned() else { return };
        let state = self.view.meta_state();
        if sampled_at.is_some_and(|at| at.elapsed() < FRESH_PER_NODE * state.nodes.len() as u32) {
            return;
        }
        let sampled = tokio::spawn(async move {
            record(&judge(&survey_nodes(&self.peers, &self.view, &state).await));
            *sampled_at = Some(Instant::now());
        });
        let _ = tokio::time::timeout(SAMPLE_WITHIN, sampled).await;
    }
}

fn record(report: &Report) {
    let shards = || report.groups.iter().filter(|(group, _)| **group != META_GROUP).map(|(_, health)| health);
    gauge!(metric::UNDER_REPLICATED_SHARDS)
        .set(shards().filter(|shard| shard.is_under_replicated()).count() as f64);
    gauge!(metric::LEADERLESS_SHARDS).set(shards().filter(|shard| shard.leader.is_none()).count() as f64);
    gauge!(metric::CLUSTER_HEALTH).set(match report.health.status {
        Verdict::Healthy => 0.0,
        Verdict::Degraded => 1.0,
        Verdict::Denied | Verdict::Unavailable => 3.0,
    });
}
