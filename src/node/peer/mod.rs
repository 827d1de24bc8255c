//! Connections to other nodes, and what is known of them.

mod clients;
mod epoch;
mod late_raft;
mod liveness;

pub(crate) use clients::BRIEF_METADATA;
pub use clients::PeerClients;
pub use epoch::RecoveryEpoch;
pub use late_raft::LateRaftService;
pub use liveness::Liveness;
