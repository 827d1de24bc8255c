//! The parts of `evershard-chaos` that the server's cluster tests also use. They are not a stable interface.

pub mod ports;
#[allow(missing_docs)]
pub mod proxy;
