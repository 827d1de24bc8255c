//! Creating a cluster, exactly once: its id, the meta group on its nodes, and the first entry of the meta group.
//!
//! The walk: every meta node makes its (empty) meta replica and so belongs to the cluster; this node initialises the meta
//! group; the first entry places the shards; the agents make them.
//!
//! Invariant: the replicas of the meta group exist on disk before the group is initialised, so none of them is ever made
//! twice. Asking again, of any node that took part, ends in the same cluster or is refused.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::state::{META_GROUP, META_SHARD, plan_cluster, renumber_groups};
use evershard_node::error::RequestError;
use evershard_node::group::{ADDRESS_BYTES_MAX, Proposer, VersionGate, expect_short};
use evershard_node::peer::PeerClients;
use evershard_node::replica::{IdentityStore, ListedReplica, MetaView, NodeError, ReplicaManager, Replicas};
use evershard_process::random_id;
use evershard_proto::cluster_version::{CLUSTER_VERSION_MAX, CLUSTER_VERSION_MIN};
use evershard_proto::limits::{REPLICAS_MAX, SHARDS_MAX};
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    CreateReplicaRequest, ErrorKind, InitClusterRequest, MetaCommand, NodeAddress, NodeStatus,
    RaiseClusterVersion, ReplicaStatus,
};
use evershard_raft::Peer;
use evershard_storage::mutants::Mutant;
use futures_util::future::join_all;

const DEADLINE: Duration = Duration::from_secs(30);
/// For another node's answer before anything is begun.
const ASK_WITHIN: Duration = Duration::from_secs(3);

/// Creates a cluster.
#[derive(new)]
#[allow(clippy::too_many_arguments)] // One per handle.
pub struct Bootstrap {
    config: Arc<ServerConfig>,
    replicas: Arc<Replicas>,
    peers: Arc<PeerClients>,
    identity: Arc<IdentityStore>,
    view: Arc<MetaView>,
    manager: Arc<ReplicaManager>,
    proposer: Arc<Proposer>,
    versions: Arc<VersionGate>,
}

impl Bootstrap {
    /// Creates a cluster of `request.nodes`, of which this is one; answers its id.
    ///
    /// # Errors
    /// INVALID for a request that makes no sense, CONFLICT when there is a cluster already, UNAVAILABLE naming a node
    /// that does not answer (ask again once it does).
    pub async fn init_cluster(self: &Arc<Self>, request: InitClusterRequest) -> Result<String, RequestError> {
        check(&request, self.config.node_id)?;
        let deadline = Instant::now() + DEADLINE;
        let existing = self.view.meta_state().cluster_id.clone();
        if !existing.is_empty() {
            return Err(RequestError::new(
                ErrorKind::Conflict,
                format!("the cluster exists already: {existing}"),
            ));
        }
        // Asked again after a crash half-way: the id this node has is gone on with.
        let mut cluster_id = self.identity.cluster_id();
        if cluster_id.is_empty() {
            cluster_id = if self.config.cluster_id.is_empty() {
                uuid::Uuid::new_v4().to_string()
            } else {
                self.config.cluster_id.clone()
            };
        }
        if self.replicas.meta().is_none() {
            self.expect_no_cluster(&request.nodes).await?;
        }
        let version = request.cluster_version.unwrap_or(CLUSTER_VERSION_MAX);
        self.versions.expect_support(request.nodes.iter(), version).await?;
        let mut init = plan_cluster(cluster_id.clone(), request.nodes, request.shards, request.replicas);
        let mut members = BTreeMap::new();
        for placed in &init.groups[0].replicas {
            let Some(node) = init.nodes.iter().find(|n| n.id == placed.node) else { continue };
            self.make_meta_replica(&cluster_id, node, placed.replica).await?;
            members.insert(placed.replica, Peer { node: node.id, address: node.address.clone() });
        }
        let meta = self.replicas.meta().ok_or_else(|| {
            RequestError::new(ErrorKind::Unavailable, "the meta group did not start on this node")
        })?;
        if !meta.raft.is_initialized() {
            meta.raft.initialize(members).await.map_err(|e| RequestError::from_group(META_GROUP, &e))?;
        }
        if !Mutant::AnyClusterAnswers.is_on() {
            renumber_groups(&mut init, random_id());
        }
        let first = self.proposer.identify(MetaCommand { command: Some(Command::Init(init)) });
        self.proposer.propose_meta(first, deadline).await?;
        self.proposer.propose_meta(Command::RaiseVersion(RaiseClusterVersion { version }), deadline).await?;
        self.view.wait_for_meta(deadline, |state| state.cluster_version >= version).await;
        Ok(cluster_id)
    }

    /// A node that holds nothing may have lost its disk: to begin anew, under the ids of then, would make a voter that
    /// forgot its log. So the others are asked whether there is a cluster, before anything is made; and so are its `--peers`, which the
    /// request may leave out: the one that has all that is left may be among them.
    async fn expect_no_cluster(self: &Arc<Self>, nodes: &[NodeAddress]) -> Result<(), RequestError> {
        for other in nodes.iter().filter(|n| n.id != self.config.node_id) {
            let status = self.peers.status_of(&other.address, ASK_WITHIN).await.map_err(|error| {
                match error.kind() {
                    // It is no address.
                    ErrorKind::Invalid => error,
                    _ => {
                        let what = format!("node {} at {}: {error}", other.id, other.address);
                        RequestError::new(ErrorKind::Unavailable, what)
                    }
                }
            })?;
            expect_not_begun(&status, &other.address)?;
        }
        let mut others = self.config.peers.clone();
        others.retain(|peer| {
            *peer != self.config.advertise && nodes.iter().all(|asked| asked.address != *peer)
        });
        let asked = others
            .into_iter()
            .map(|peer| async move { (self.peers.status_of(&peer, ASK_WITHIN).await, peer) });
        for (status, peer) in join_all(asked).await {
            // Who does not answer may be one that is still to come.
            if let Ok(status) = status {
                expect_not_begun(&status, &peer)?;
            }
        }
        Ok(())
    }

    async fn make_meta_replica(
        self: &Arc<Self>,
        cluster_id: &str,
        node: &NodeAddress,
        replica: u64,
    ) -> Result<(), RequestError> {
        let request = CreateReplicaRequest {
            cluster_id: cluster_id.into(),
            node: node.id,
            group: META_GROUP,
            shard: META_SHARD,
            replica,
        };
        if node.id == self.config.node_id {
            return self.hold_replica(request).await.map_err(RequestError::from);
        }
        let mut client = self.peers.node(&node.address)?;
        match client.create_replica(request).await {
            Ok(_) => Ok(()),
            Err(status) => {
                let mut error = RequestError::from_status(&status);
                error.0.message = format!("node {} at {}: {}", node.id, node.address, error.0.message);
                Err(error)
            }
        }
    }

    /// Makes and starts a replica of the meta group that a new cluster wants here.
    ///
    /// # Errors
    /// [`NodeError::WrongCluster`], [`NodeError::WrongNode`], [`NodeError::AlreadyHeld`].
    pub async fn hold_replica(self: &Arc<Self>, request: CreateReplicaRequest) -> Result<(), NodeError> {
        if request.node != self.config.node_id {
            return Err(NodeError::WrongNode { own: self.config.node_id, asked: request.node });
        }
        let this = self.clone();
        let cluster_id = request.cluster_id.clone();
        tokio::task::spawn_blocking(move || this.identity.adopt(&cluster_id))
            .await
            .map_err(|_| NodeError::Unfinished { what: "joining the cluster" })??;
        let new = ListedReplica {
            group: request.group,
            shard: request.shard,
            replica: request.replica,
            range_start: 0,
            range_end: 0,
            started: false,
            making: 0,
            damaged: false,
        };
        self.manager.create_replica(new).await?;
        let listed = self.identity.listed().into_iter().find(|r| r.replica == request.replica).unwrap_or(new);
        self.manager.start_replica(listed).await
    }
}

/// The node that answered with `status` belongs to no cluster that was begun.
fn expect_not_begun(status: &NodeStatus, address: &str) -> Result<(), RequestError> {
    // A meta replica that an attempt of before left behind has heard of nothing yet.
    let is_begun = |r: &ReplicaStatus| r.group == META_GROUP && (r.term > 0 || r.last_index > 0);
    if !status.replicas.iter().any(is_begun) {
        return Ok(());
    }
    let what = format!(
        "node {} belongs to cluster {} already; if the data of this node is lost, start it with --peers {address}: it joins, and gets \
         new replicas",
        status.node, status.cluster_id
    );
    Err(RequestError::new(ErrorKind::Conflict, what))
}

fn check(request: &InitClusterRequest, own: u64) -> Result<(), RequestError> {
    let invalid = |what: String| Err(RequestError::new(ErrorKind::Invalid, what));
    if request.shards == 0 || request.shards > SHARDS_MAX {
        return invalid(format!("{} shards: from 1 to {SHARDS_MAX} are possible", request.shards));
    }
    if request.replicas == 0 || request.replicas as usize > request.nodes.len() {
        return invalid(format!(
            "{} replicas on {} nodes: from 1 to the number of nodes are possible",
            request.replicas,
            request.nodes.len()
        ));
    }
    if request.replicas > REPLICAS_MAX {
        // Each has a place in the first entry.
        return invalid(format!("{} replicas: at most {REPLICAS_MAX} are possible", request.replicas));
    }
    let served = CLUSTER_VERSION_MIN..=CLUSTER_VERSION_MAX;
    if let Some(version) = request.cluster_version.filter(|version| !served.contains(version)) {
        return invalid(format!(
            "cluster version {version}: this build serves at least {CLUSTER_VERSION_MIN} and at most {CLUSTER_VERSION_MAX}"
        ));
    }
    for node in &request.nodes {
        expect_short("a node's address", node.address.len(), ADDRESS_BYTES_MAX)?;
    }
    let mut ids: Vec<u64> = request.nodes.iter().map(|n| n.id).collect();
    ids.sort_unstable();
    ids.dedup();
    if ids.len() != request.nodes.len() || ids.first() == Some(&0) {
        return invalid("node ids must be different, and from 1".into());
    }
    if !ids.contains(&own) {
        return invalid(format!("node {own}, which was asked, is not among the nodes of the new cluster"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use evershard_formats::frugal;
    use proptest::prelude::*;

    use super::*;

    fn request() -> impl Strategy<Value = InitClusterRequest> {
        let id = prop_oneof![9 => 1..9_u64, 1 => any::<u64>()];
        let nodes = prop_oneof![
            1 => prop::collection::vec(id, 0..4),
            2 => (0..5000_u64).prop_map(|count| (1..=count).collect::<Vec<u64>>()),
        ];
        let shards = prop_oneof![3 => 0..5000_u32, 1 => any::<u32>()];
        let replicas = prop_oneof![3 => 0..20_u32, 1 => any::<u32>()];
        (nodes, shards, replicas, prop::option::weighted(0.2, 0..20_u32)).prop_map(
            |(nodes, shards, replicas, cluster_version)| {
                let nodes = nodes.into_iter().map(|id| NodeAddress { id, address: String::new() }).collect();
                InitClusterRequest { nodes, shards, replicas, cluster_version }
            },
        )
    }

    proptest! {
        /// Whatever is asked for, its first entry can be laid out, and is no longer than an entry may be.
        #[test]
        fn fuzz_init_cluster(request in request()) {
            if check(&request, 1).is_ok() {
                let nodes = request.nodes.len();
                let init = frugal(1 << 15, || plan_cluster(String::new(), request.nodes, request.shards, request.replicas));
                let placed = init.groups.iter().map(|group| group.replicas.len()).sum::<usize>();
                prop_assert_eq!(placed, nodes.min(5) + request.shards as usize * request.replicas as usize);
            }
        }
    }

    #[test]
    fn replicas_on_ever_so_many_nodes_are_refused() {
        let nodes: Vec<_> = (1..=100_000).map(|id| NodeAddress { id, address: String::new() }).collect();
        let request = InitClusterRequest { nodes, shards: 4096, replicas: 100_000, ..Default::default() };
        let refused = check(&request, 1).expect_err("more places than memory");
        assert!(refused.to_string().contains("at most 15"), "{refused}");
    }

    #[test]
    fn a_new_cluster_has_a_version_that_this_build_serves() {
        let at = |version| {
            let nodes = vec![NodeAddress { id: 1, address: String::new() }];
            check(&InitClusterRequest { nodes, shards: 1, replicas: 1, cluster_version: Some(version) }, 1)
        };
        assert!(at(CLUSTER_VERSION_MIN).is_ok() && at(CLUSTER_VERSION_MAX).is_ok());
        assert!(at(CLUSTER_VERSION_MIN - 1).is_err() && at(CLUSTER_VERSION_MAX + 1).is_err());
    }

    #[test]
    fn an_address_that_every_node_would_keep_is_short() {
        let of_length = |bytes| {
            let nodes = vec![NodeAddress { id: 1, address: "a".repeat(bytes) }];
            check(&InitClusterRequest { nodes, shards: 1, replicas: 1, ..Default::default() }, 1)
        };
        assert!(of_length(ADDRESS_BYTES_MAX).is_ok());
        let refused = of_length(1 << 20).expect_err("too long");
        assert_eq!(refused.kind(), ErrorKind::Invalid);
        assert_eq!(refused.to_string(), "a node's address has at most 512 bytes, not 1048576");
    }
}
