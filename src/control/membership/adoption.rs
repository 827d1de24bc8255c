//! Gives the meta state of a clone its new cluster id and addresses.
//!
//! Until then, the node's view has only those addresses. So no client is served and no schedule runs.

use std::sync::Arc;
use std::time::Duration;

use derive_new::new;
use evershard_meta::state::META_GROUP;
use evershard_node::group::Proposer;
use evershard_node::replica::{IdentityStore, MetaView};
use evershard_process::ticker::sleep_unless;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{AdoptClone, MetaCommand, MetaState};
use prost::Message;
use tokio_util::sync::CancellationToken;

const CHECK_EVERY: Duration = Duration::from_millis(100);
const LOGGED_WITHIN: Duration = Duration::from_secs(5);

#[derive(new)]
pub(super) struct Adoption {
    identity: Arc<IdentityStore>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
}

impl Adoption {
    /// Puts the clone's addresses into the view. Returns whether this node is part of a clone.
    pub(super) fn prepare(&self) -> bool {
        let nodes = self.identity.cloned();
        let is_clone = !nodes.is_empty();
        self.view.mirror(Arc::new(MetaState { nodes, ..MetaState::default() }));
        is_clone
    }

    pub(super) async fn run(self, stop: CancellationToken) {
        let clone = AdoptClone { cluster_id: self.identity.cluster_id(), nodes: self.identity.cloned() };
        let command = MetaCommand { command: Some(Command::AdoptClone(clone)) }.encode_to_vec();
        while sleep_unless(&stop, CHECK_EVERY).await && self.view.require_cluster().is_err() {
            if self.view.leads_meta() {
                let logged = self.proposer.propose_here(META_GROUP, command.clone().into());
                if let Ok(Err(error)) = tokio::time::timeout(LOGGED_WITHIN, logged).await {
                    tracing::warn!(%error, "cannot log the clone's cluster id; retrying");
                }
            }
        }
    }
}
