//! The gRPC doors: each call is decoded, given to one room, and its answer encoded.
//!
//! Not here: what a call means.

mod admin;
mod checkpoint;
mod client_budget;
mod cluster;
mod consistency;
mod copy_rows;
mod decided_step;

mod cold_reads;
mod early_pull;
mod early_rows;
mod exchange;
#[cfg(test)]
mod fuzz;
mod hold;
mod import;
mod job;
mod launch;
mod link;
mod local_state;
mod mirror;
mod monitor;
mod namespace;
mod node;
mod non_finite;
mod parameter;
mod parameter_routes;
mod pull;
mod pull_reply;
mod push_order;
mod read_pool;
mod record_pull;
mod relayed_step;
mod replies;
mod routes;
mod run;
mod scan;
mod search;
mod span_parts;
mod status;
mod step;
mod stream;
mod summary;
mod summed;
#[cfg(test)]
mod unapplied;
mod write_access;

pub(crate) use client_budget::{ClientBounds, ClientBudget};
pub(crate) use consistency::ReadConsistency;
use evershard_node::error::RequestError;
pub(crate) use parameter::ParameterHandler;
pub(crate) use pull::Puller;
pub(crate) use read_pool::{ReadPool, ReadPoolError};
pub use routes::routes;
pub(crate) use write_access::WriteAccess;
