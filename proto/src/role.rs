//! The role of a replica, which is a string on the wire.

use crate::v1::ReplicaStatus;

/// What a replica does in its Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs)] // Raft's own terms.
pub enum ReplicaRole {
    Leader,
    Follower,
    Learner,
    Candidate,
    /// Its node has not opened it yet.
    Starting,
    /// It halted, and its node will open it again.
    Stopped,
    /// Its data is lost, and it will be replaced.
    Quarantined,
    /// Any other string.
    Unknown,
}

use ReplicaRole::*;

const NAMES: [(ReplicaRole, &str); 7] = [
    (Leader, "leader"),
    (Follower, "follower"),
    (Learner, "learner"),
    (Candidate, "candidate"),
    (Starting, "starting"),
    (Stopped, "stopped"),
    (Quarantined, "quarantined"),
];

impl ReplicaRole {
    /// The role with this name on the wire.
    #[must_use]
    pub fn of(name: &str) -> Self {
        NAMES.iter().find(|(_, known)| *known == name).map_or(Unknown, |(role, _)| *role)
    }

    /// Whether the replica runs and has a vote.
    #[must_use]
    pub fn votes(self) -> bool {
        matches!(self, Leader | Follower | Candidate)
    }
}

impl From<ReplicaRole> for String {
    fn from(role: ReplicaRole) -> String {
        NAMES.iter().find(|(known, _)| *known == role).map_or("unknown", |(_, name)| name).into()
    }
}

impl ReplicaStatus {
    /// The `role` field, parsed.
    #[must_use]
    pub fn role(&self) -> ReplicaRole {
        ReplicaRole::of(&self.role)
    }

    /// Whether the replica serves nothing because its store is corrupt, but still votes.
    #[must_use]
    pub fn is_witness(&self) -> bool {
        self.role() == Stopped && !self.corruption.is_empty()
    }
}
