//! The gRPC doors: each call is decoded, given to one room, and its answer encoded.
//!
//! Not here: what a call means.

mod admin;
mod checkpoint;
mod cluster;
mod consistency;
mod decided_step;

mod cold_reads;
mod exchange;
#[cfg(test)]
mod fuzz;
mod import;
mod job;

mod monitor;
mod namespace;
mod node;
mod non_finite;
mod parameter;
mod parameter_routes;
mod pull_reply;
mod read_pool;
mod relayed_step;
mod replies;
mod scan;
mod search;
mod step;
mod summed;
mod write_access;

pub use crate::error::RequestError;
pub use crate::node::peer::LateRaftService;
pub use admin::AdminDoor;
pub use checkpoint::CheckpointDoor;
pub(crate) use cluster::ClusterHandler;
pub(crate) use import::ImportHandler;
pub use job::JobDoor;
pub(crate) use monitor::MonitorHandler;
pub use namespace::NamespaceHandler;
pub use node::NodeDoor;
pub use parameter::{ClientBounds, ParameterDoor};
pub(crate) use parameter_routes::ParameterRoutes;
pub use read_pool::{ReadPool, ReadPoolError};
pub(crate) use relayed_step::RelayedSteps;
pub(crate) use search::SearchHandler;
