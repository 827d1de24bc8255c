//! Forms the cluster without an operator, when `bootstrap_shards` is set.
//!
//! Only the peer with the lowest id acts, and only while every peer answers and none holds a shard. A node that
//! lost its disk therefore waits and joins, instead of forming a second cluster.

use std::sync::Arc;
use std::time::Duration;

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::state::META_GROUP;
use evershard_node::peer::PeerClients;
use evershard_node::replica::{IdentityStore, MetaView};
use evershard_process::ticker::sleep_unless;
use evershard_proto::v1::{InitClusterRequest, NodeAddress};
use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

use super::Bootstrap;

const RETRY_AFTER: Duration = Duration::from_millis(250);
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

#[derive(new)]
pub(crate) struct Founder {
    config: Arc<ServerConfig>,
    peers: Arc<PeerClients>,
    identity: Arc<IdentityStore>,
    view: Arc<MetaView>,
    bootstrap: Arc<Bootstrap>,
}

impl Founder {
    /// Runs until there is a cluster, or `stop`.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut reported = String::new();
        let is_needed = self.config.bootstrap_shards > 0 || !self.config.peers.is_empty();
        while is_needed && sleep_unless(&stop, RETRY_AFTER).await && !self.is_member() {
            match stop.run_until_cancelled(self.try_to_form()).await {
                Some(Ok(cluster)) => tracing::info!(cluster, "formed the cluster"),
                Some(Err(reason)) if reason != reported => {
                    tracing::info!(reason, "not forming a cluster now");
                    reported = reason;
                }
                _ => {}
            }
        }
    }

    /// An interrupted attempt leaves a cluster id and a meta replica, and is resumed. A cluster id without a meta
    /// replica means that this node joined an existing cluster.
    fn is_member(&self) -> bool {
        let has_joined = !self.identity.cluster_id().is_empty()
            && self.identity.listed().iter().all(|held| held.group != META_GROUP);
        has_joined || !self.view.meta_state().cluster_id.is_empty()
    }

    async fn try_to_form(&self) -> Result<String, String> {
        let own = &self.config.advertise;
        let addresses = || std::iter::once(own).chain(self.config.peers.iter().filter(|peer| *peer != own));
        let answers = join_all(addresses().map(|address| self.peers.brief_status_of(address, ANSWER_WITHIN)));
        let answers = answers.await;
        let member = addresses().zip(&answers).find_map(|(address, answer)| {
            let status = answer.as_ref().ok()?;
            let has_shards = status.replicas.iter().any(|held| held.group != META_GROUP);
            has_shards.then(|| format!("{address} already belongs to cluster {}", status.cluster_id))
        });
        if let Some(member) = member {
            *self.view.member_peer.write() = Some(member.clone());
            return Err(member);
        }
        if self.config.bootstrap_shards == 0 {
            return Err("bootstrap_shards is not set".to_owned());
        }
        let mut nodes: Vec<NodeAddress> = Vec::new();
        for (address, answer) in addresses().zip(answers) {
            let status = answer.map_err(|error| format!("waiting for {address}: {error}"))?;
            if let Some(twin) = nodes.iter().find(|node| node.id == status.node) {
                let hint = "give each node its own id, and list it in `peers` as it advertises itself";
                return Err(format!("{address} and {} are both node {}: {hint}", twin.address, twin.id));
            }
            nodes.push(NodeAddress { id: status.node, address: address.clone() });
        }
        nodes.sort_by_key(|node| node.id);
        if nodes[0].id != self.config.node_id {
            return Err(format!("waiting for node {} to form it", nodes[0].id));
        }
        if self.is_member() {
            return Err("this node has joined one".to_owned());
        }
        let (shards, replicas) = (self.config.bootstrap_shards, self.config.bootstrap_replicas);
        let request = InitClusterRequest { nodes, shards, replicas, cluster_version: None };
        self.bootstrap.init_cluster(request).await.map_err(|error| error.to_string())
    }
}
