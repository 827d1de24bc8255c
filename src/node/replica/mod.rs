//! The replicas on this node: their storage, identity and lifecycle.

pub mod clone;
mod data_directory;
mod error;
mod held_log;
mod identity;
mod identity_store;
mod manager;
mod meta_view;
mod open_checks;
mod orphans;
mod quarantine;
mod raft_host;
mod registry;
mod retries;
mod status;
mod storage;
mod witness;

pub use error::NodeError;
pub use error::blocking;
pub(crate) use held_log::LogHolder;
pub use identity::{Identity, IdentityError, ListedReplica};
pub use identity_store::GIVEN_UP;
pub use identity_store::IdentityStore;
pub use manager::ReplicaManager;
pub use meta_view::MetaView;
pub use quarantine::Quarantine;
pub use raft_host::RaftHost;
pub use registry::{MetaReplica, Replicas, ShardReplica};
pub use status::StatusReporter;
pub use storage::REPLAYS_FOLDER;
pub use storage::Storage;
pub(crate) use witness::Witnesses;
