//! Polls the status of the other nodes.

use std::sync::Arc;
use std::time::Duration;

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_control::backup::Backups;
use evershard_control::membership::Fencing;
use evershard_node::Usage;
use evershard_node::peer::{Liveness, PeerClients};
use evershard_node::replica::{IdentityStore, MetaView};
use evershard_process::ticker::sleep_unless;
use tokio_util::sync::CancellationToken;

const HEARING_PAUSE: Duration = Duration::from_secs(1);

/// Passes the status of peers to the components that need it.
#[derive(new)]
#[allow(clippy::too_many_arguments)] // One per handle.
pub(super) struct PeerPoller {
    config: Arc<ServerConfig>,
    peers: Arc<PeerClients>,
    liveness: Arc<Liveness>,
    identity: Arc<IdentityStore>,
    view: Arc<MetaView>,
    fencing: Arc<Fencing>,
    backups: Arc<Backups>,
    usage: Arc<Usage>,
}

impl PeerPoller {
    /// Runs until `stop`: asks the other nodes whether they are there, for the routing table.
    pub(super) async fn run(self: Arc<Self>, stop: CancellationToken) {
        while sleep_unless(&stop, HEARING_PAUSE).await {
            let state = self.view.meta_state();
            let mut others: Vec<String> = state
                .nodes
                .iter()
                .filter(|n| n.id != self.config.node_id)
                .map(|n| n.address.clone())
                .collect();
            if others.is_empty() {
                // Its copy of the meta state is empty yet, and may be so for want of what a peer knows of recoveries.
                others
                    .extend(self.config.peers.iter().filter(|peer| **peer != self.config.advertise).cloned());
            }
            let this = &self;
            let asked = others.into_iter().map(|address| {
                async move {
                    match this.peers.brief_status_of(&address, HEARING_PAUSE).await {
                        Ok(status) => {
                            this.fencing.heed(&status).await;
                            // Another cluster's node may have the address by now, and the same number.
                            if status.cluster_id == this.identity.cluster_id() {
                                this.backups.archiver.hear_archived(&status);
                                this.liveness.hear(status);
                            }
                        }
                        Err(status) => tracing::trace!(address, %status, "cannot poll a peer's status"),
                    }
                }
            });
            let usage = tokio::time::timeout(HEARING_PAUSE, self.usage.refresh(&state));
            if let (_, Ok(Err(error))) = tokio::join!(futures_util::future::join_all(asked), usage) {
                tracing::trace!(%error, "cannot poll the usage of namespaces");
            }
        }
    }
}
