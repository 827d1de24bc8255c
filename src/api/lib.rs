//! What clients and other nodes can call.
//!
//! A call passes `access`, which identifies its caller and its namespace, and reaches a handler in `service`. Pushes and
//! pulls go from there to a replica in `node`, and everything else to `control`. `gateway` translates plain gRPC into such
//! calls, and `dashboard` serves the web page.
//!
//! Invariants:
//! - on a secured node, a method that `access::policy` does not list is open to nodes only;
//! - handlers change replicated state only by proposing log entries.

pub(crate) mod access;
pub(crate) mod dashboard;
mod gateway;
pub(crate) mod service;

pub(crate) use service::routes;
