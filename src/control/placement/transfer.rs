//! Transfers a shard's leadership, from any node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_config::ServerConfig;
use evershard_meta::state::serving;
use evershard_node::error::RequestError;
use evershard_node::group::{Proposer, with_attempt};
use evershard_node::peer::PeerClients;
use evershard_node::replica::{MetaView, Replicas};
use evershard_process::now_ms;
use evershard_proto::v1::placement_command::Change;
use evershard_proto::v1::{ErrorKind, Pin, TransferLeaderRequest};

/// Marks a `TransferLeader` call that comes from another node.
pub const FORWARDED_METADATA: &str = "evershard-forwarded";
const TRANSFER_WITHIN: Duration = Duration::from_secs(5);
/// How long balancing leaves alone what an operator placed.
const PIN_FOR: Duration = Duration::from_mins(10);
/// A transfer goes ahead without its pin and the check of its attempt, because it may be needed while the meta group is down.
const PIN_WITHIN: Duration = Duration::from_secs(1);

/// Moves leaderships.
#[derive(new)]
pub struct LeaderMover {
    config: Arc<ServerConfig>,
    replicas: Arc<Replicas>,
    peers: Arc<PeerClients>,
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
}

impl LeaderMover {
    /// Returns once the node leads the shard. An operator's transfer is pinned; a forwarded one goes no further.
    pub async fn transfer(&self, request: TransferLeaderRequest, origin: Origin) -> Result<(), RequestError> {
        self.view.require_cluster()?;
        let (state, TransferLeaderRequest { shard, to_node }) = (self.view.meta_state(), request);
        let invalid = |what: String| RequestError::new(ErrorKind::Invalid, what);
        let group = serving(&state).find(|group| group.shard == shard);
        let group = group.ok_or_else(|| invalid(format!("there is no shard {shard}")))?;
        let to =
            group.replicas.iter().filter(|placed| placed.node == to_node).max_by_key(|placed| placed.replica);
        let to = to.ok_or_else(|| invalid(format!("shard {shard} has no replica on node {to_node}")))?;
        if origin == Origin::Operator && self.config.auto_balance {
            let pinned =
                self.proposer.change_placement(pin(group.group, to_node), Instant::now() + PIN_WITHIN);
            if !matches!(tokio::time::timeout(PIN_WITHIN, pinned).await, Ok(Ok(()))) {
                tracing::warn!(shard, "the leader is not pinned, so balancing may move it again");
            }
        }
        if let Some(raft) = self.replicas.raft(group.group).filter(|raft| raft.leadership().is_self) {
            let admitted = self.proposer.admit_attempt(Instant::now() + TRANSFER_WITHIN);
            tokio::time::timeout(PIN_WITHIN, admitted).await.unwrap_or(Ok(()))?;
            if raft.replica() == to.replica {
                return Ok(());
            }
            let moved = raft.transfer_leader(to.replica, TRANSFER_WITHIN).await;
            return moved.map_err(|error| RequestError::from_group(group.group, &error));
        }
        let leader = self.view.leaders().get(&group.group).copied().filter(|_| origin != Origin::Peer);
        let leader = state.nodes.iter().find(|node| Some(node.id) == leader);
        let leader = leader.ok_or_else(|| RequestError::not_leader(group.group, None))?;
        let mut forwarded = with_attempt(tonic::Request::new(request));
        forwarded.metadata_mut().insert(FORWARDED_METADATA, 1.into());
        let moved = self.peers.admin(&leader.address)?.transfer_leader(forwarded).await;
        moved.map(drop).map_err(|status| RequestError::from_status(&status))
    }
}

/// Who asks for a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    Operator,
    Balancer,
    Peer,
}

pub(super) fn pin(group: u64, node: u64) -> Change {
    Change::Pin(Pin { group, node, until_unix_ms: now_ms() + PIN_FOR.as_millis() as u64 })
}
