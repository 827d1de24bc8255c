//! What the rules read: the routing table, and each node's answer or the reason why there is none.

use std::collections::BTreeMap;
use std::time::SystemTime;

use evershard_proto::namespace::Scope;
use evershard_proto::role::ReplicaRole;
use evershard_proto::v1::{NodeStatus, Placement, ReplicaDescription, ReplicaStatus, Routing};
use tonic::{Code, Status};

use crate::META_GROUP;

/// A failed TLS handshake reaches the caller as a gRPC status, in which only the message has the cause.
const EXPIRED: &str = "the certificate expired";

/// Why a node gave no status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Absence {
    /// The call failed, with this message.
    Down(String),
    /// The call timed out.
    Silent,
    /// The node's certificate has expired.
    Expired,
    /// A token or certificate was refused, with this message.
    Refused(String),
    /// This other server has the node's address.
    Replaced(String),
}

impl From<Status> for Absence {
    fn from(status: Status) -> Self {
        let message = status.message().to_owned();
        match status.code() {
            Code::Unauthenticated if message.contains(EXPIRED) => Absence::Expired,
            Code::Unauthenticated | Code::PermissionDenied => Absence::Refused(message),
            _ => Absence::Down(message),
        }
    }
}

/// Shows whether the meta leader has a majority. The routing table does not list the meta group's replicas.
#[derive(Debug, Clone)]
pub enum MetaEvidence {
    /// The replicas, which a server knows.
    Replicas(Vec<ReplicaDescription>),
    /// Whether a quorum confirmed a read at the leader.
    Confirmed(bool),
}

/// The answers of one round.
#[derive(Debug, Clone)]
pub struct Survey {
    /// The newest routing table seen.
    pub routing: Routing,
    /// By node.
    pub answers: BTreeMap<u64, NodeStatus>,
    /// By node.
    pub absences: BTreeMap<u64, Absence>,
    /// Only `replicas`, `draining` and `running` are read. `None` if the meta leader did not provide it.
    pub placement: Option<Placement>,
    /// About the meta group's majority.
    pub meta: MetaEvidence,
    /// The time against which certificates are checked.
    pub now: SystemTime,
    /// The runs that can degrade the verdict. Problems of other runs are warnings.
    pub counted_runs: Option<Scope>,
}

impl Survey {
    /// A survey without answers.
    #[must_use]
    pub fn new(routing: Routing, now: SystemTime) -> Self {
        let (answers, absences) = Default::default();
        let meta = MetaEvidence::Confirmed(false);
        Survey { routing, answers, absences, placement: None, meta, now, counted_runs: Some(Scope::all()) }
    }

    /// Records what came back from a node's address. Returns whether that node itself answered.
    pub fn record(&mut self, node: u64, reply: Result<NodeStatus, Absence>) -> bool {
        let absence = match reply {
            // A node that starts on an empty disk has no cluster id yet.
            Ok(status) if !status.cluster_id.is_empty() && status.cluster_id != self.routing.cluster_id => {
                Absence::Replaced(format!("a node of cluster {}", status.cluster_id))
            }
            Ok(status) if status.node != node => Absence::Replaced(format!("node {}", status.node)),
            Ok(status) => {
                self.absences.remove(&node);
                self.answers.insert(node, status);
                return true;
            }
            Err(absence) => absence,
        };
        self.answers.remove(&node);
        self.absences.insert(node, absence);
        false
    }

    /// Whether most nodes refused the caller's credentials and all others answered.
    pub(crate) fn is_only_refused(&self) -> bool {
        self.absences.len() > self.answers.len()
            && self.absences.values().all(|absence| matches!(absence, Absence::Refused(_)))
    }
}

/// The node that reports leading the meta group, in the highest term. A routing table can name a dead one.
#[must_use]
pub fn meta_leader(answers: &BTreeMap<u64, NodeStatus>) -> Option<u64> {
    let replicas =
        answers.iter().flat_map(|(node, status)| status.replicas.iter().map(move |replica| (*node, replica)));
    claimed_leader(replicas.filter(|(_, replica)| replica.group == META_GROUP)).map(|(node, _)| node)
}

/// Of one group's replicas and their nodes, the leader in the highest term. A deposed one may still claim to lead.
pub fn claimed_leader<'a>(
    replicas: impl Iterator<Item = (u64, &'a ReplicaStatus)>,
) -> Option<(u64, &'a ReplicaStatus)> {
    replicas.filter(|(_, status)| status.role() == ReplicaRole::Leader).max_by_key(|(_, status)| status.term)
}
