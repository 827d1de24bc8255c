//! The plain gRPC service. It translates table names, ids and floats into calls of the fast protocol, as a client would.

mod request;
mod service;
mod sessions;
mod tables;

pub(super) use service::Gateway;
