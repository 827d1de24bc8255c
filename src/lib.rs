//! The Evershard server: what a push and a pull mean, and the node that serves them.
//!
//! `server` builds the components in order and shuts them down in reverse. A push walks `service` -> `ingest` -> the raft
//! crate -> `apply`; a pull walks `service` -> `read`. docs/internals/architecture.md walks through each.

pub mod access;
pub mod apply;
pub mod backup;
pub mod catalog;
pub mod checkpoint;
pub mod config;
mod dashboard;
pub mod dev;
pub mod disk;
pub mod error;
mod eviction;
pub mod failpoints;
pub mod flush;
pub mod gateway;
pub mod group;
pub mod ingest;
pub mod job;
pub mod membership;
pub mod memory;
pub mod meta;
pub mod model;
pub mod open_files;
pub mod optimizer;
pub mod peer;
pub mod placement;
pub mod read;
pub mod replica;
pub mod routing;
pub mod scrub;
pub mod server;
pub mod service;
pub mod shard;
pub mod state;
pub mod telemetry;
mod ticker;
pub mod vital_threads;

/// Counts what decoders take.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: evershard_formats::Counting = evershard_formats::Counting;

#[cfg(test)]
#[test]
fn allocations_are_counted() {
    assert!(evershard_formats::allocation::is_counting());
}
