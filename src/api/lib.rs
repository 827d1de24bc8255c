//! What clients and other nodes can call.
//!
//! A call passes `access`, which identifies its caller and its namespace, and reaches a handler in `service`. Pushes and
//! pulls go from there to a replica in `evershard_node`, and everything else to `evershard_control`.
//! `gateway` translates plain gRPC into such calls, and `dashboard` serves the web page.
//!
//! Invariants:
//! - on a secured node, a method that `access::policy` does not list is open to nodes only;
//! - handlers change replicated state only by proposing log entries.
//!
//! It may use every crate of the server except the top one, which starts it.

#![allow(missing_docs, reason = "only the server uses this crate, and many items are plain handles")]

pub mod access;
pub mod dashboard;
mod gateway;
pub(crate) mod service;
mod service_macro;

pub use service::routes;

#[cfg(test)]
evershard_formats::count_allocations!();
