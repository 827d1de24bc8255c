//! The fault-injecting proxy of `evershard-chaos`, which the server's cluster tests also use. It is not a stable interface.

#[allow(missing_docs)]
pub mod proxy;
