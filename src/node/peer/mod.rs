//! Connections to other nodes, and what is known of them.

mod clients;
mod epoch;
mod late_raft;
mod link_map;
mod links;
mod liveness;
mod loss;
mod tcp_counters;

pub(crate) use clients::BRIEF_METADATA;
pub(crate) use clients::PeerClients;
pub(crate) use epoch::RecoveryEpoch;
pub(crate) use late_raft::LateRaftService;
pub(crate) use link_map::LinkMap;
pub(crate) use links::{Links, PeerReport};
pub(crate) use liveness::Liveness;
pub(crate) use tcp_counters::TcpCounters;
