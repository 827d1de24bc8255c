//! Connections to other nodes, and what is known of them.

mod clients;
mod epoch;
mod late_raft;
mod link_map;
mod links;
mod liveness;
mod loss;
mod pinged;
mod tcp_counters;

pub use clients::BRIEF_METADATA;
pub use clients::PeerClients;
pub use epoch::RecoveryEpoch;
pub(crate) use late_raft::LateRaftService;
pub use link_map::LinkMap;
pub use links::{Links, PeerReport};
pub use liveness::Liveness;
pub use tcp_counters::TcpCounters;
