//! The Evershard server: what a push and a pull mean, and the node that serves them.
//!
//! Each module imports only from those after it: `server` starts the node, `api` takes requests, `control` coordinates the
//! cluster, `node` hosts the replicas, and `shard` and `meta` are their state machines. The rest are shared definitions.
//! docs/internals/architecture.md follows a request through them.
//!
//! This library is not a stable interface. What is public is used by the binary, the doctor or a test.

// The futures that write a checkpoint nest deeper than the default allows.
#![recursion_limit = "256"]

mod api;
pub mod config;
mod control;
mod error;
pub mod meta;
pub mod model;
pub mod node;
mod optimizer;
pub mod process;
pub mod server;
pub mod shard;
pub mod telemetry;

#[cfg(test)]
fn golden(name: &str, encoded: &[u8]) -> Vec<u8> {
    use evershard_formats::golden::{golden_in, package};
    golden_in(&package(env!("CARGO_MANIFEST_DIR")).join("tests/golden"), name, encoded)
}

#[cfg(test)]
evershard_formats::count_allocations!();
