//! The Evershard server: starts a node from the crates in the folders beside this file, or a whole local cluster.
//!
//! Each crate may use only those below it:
//!
//! ```text
//! api                        gRPC handlers, access control and the dashboard
//! control                    coordinators of tables, jobs, membership, placement, scrubs and backups
//! node                       this node's replicas, and its connections to the others
//! shard   meta   config      the two state machines; settings
//! model   telemetry          definitions and optimizers; logs and metrics
//! process                    failpoints, essential threads and background tasks
//! ```
//!
//! docs/internals/architecture.md follows a request through them. None of them is a stable interface: what is public is
//! used by a crate above, the doctor, the simulator or a test.

pub mod server;
