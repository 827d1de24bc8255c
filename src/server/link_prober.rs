//! Probes the link to each other node with full-size messages. Pings are small, and pass where entries may not.
//!
//! The probes are also a steady flow of packets, of which the kernel counts how many are lost.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_node::peer::{Links, PeerClients, PeerReport, TcpCounters};
use evershard_node::replica::MetaView;
use evershard_process::ticker::sleep_unless;
use evershard_proto::link::{full_size_probe, is_answer};
use evershard_proto::v1::link_service_client::LinkServiceClient;
use evershard_proto::v1::peer_link::State;
use evershard_proto::v1::{ProbeReply, ProbeRequest};
use evershard_security::Channel;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

const PROBE_EVERY: Duration = Duration::from_millis(400);

/// A peer that refuses this node's credentials gives none.
type Report = Option<PeerReport>;
type Connection = (LinkServiceClient<Channel>, Arc<TcpCounters>);

#[derive(new)]
pub(super) struct LinkProber {
    config: Arc<ServerConfig>,
    peers: Arc<PeerClients>,
    links: Arc<Links>,
    view: Arc<MetaView>,
}

impl LinkProber {
    /// Keeps one task for each other node, until `stop`.
    pub(super) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let (mut probed, mut tasks) = (BTreeSet::from([self.config.node_id]), JoinSet::new());
        while sleep_unless(&stop, PROBE_EVERY).await {
            while let Some(ended) = tasks.try_join_next() {
                probed.remove(&ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic())));
            }
            for node in self.view.meta_state().nodes.iter().filter(|node| probed.insert(node.id)) {
                tasks.spawn(Arc::clone(&self).watch(node.id, node.address.clone()));
            }
        }
    }

    /// Returns `node` once it has left the cluster or this address.
    async fn watch(self: Arc<Self>, node: u64, address: String) -> u64 {
        let is_listed =
            || self.view.meta_state().nodes.iter().any(|it| it.id == node && it.address == address);
        let mut connection = None;
        while is_listed() {
            let began = Instant::now();
            let (state, report) = match self.probe(&mut connection, &address, full_size_probe()).await {
                Some(report) => {
                    if let Some(segments) = connection.as_ref().and_then(|(_, counters)| counters.take()) {
                        self.links.record_segments(node, segments);
                    }
                    (State::Working, report)
                }
                None => {
                    self.links.record_failure(node);
                    match self.probe(&mut connection, &address, ProbeRequest::default()).await {
                        Some(report) => (State::SmallOnly, report),
                        None if self.view.reaches(node) => (State::Slow, None),
                        None => (State::Cut, None),
                    }
                }
            };
            self.links.record_round(node, state, report);
            sleep_until(began + PROBE_EVERY).await;
        }
        self.links.forget(node);
        node
    }

    /// `None` without an answer, which also ends the connection.
    async fn probe(
        &self,
        kept: &mut Option<Connection>,
        address: &str,
        request: ProbeRequest,
    ) -> Option<Report> {
        let (mut client, counters) = kept.take().or_else(|| self.peers.link(address).ok())?;
        let report = match timeout(self.links.probe_within(), client.probe(request)).await.ok()? {
            Ok(reply) => {
                let ProbeReply { unreached, lossy, .. } = reply.into_inner();
                Some(PeerReport { unreached, lossy })
            }
            Err(status) if is_answer(&status) => None,
            Err(_) => return None,
        };
        *kept = Some((client, counters));
        Some(report)
    }
}
