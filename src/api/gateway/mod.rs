//! The plain gRPC service. It translates table names, ids and floats into calls of the fast protocol, as a client would.

mod request;
mod router;
mod service;
mod sessions;

pub(super) use router::Router;
pub(super) use service::Gateway;
