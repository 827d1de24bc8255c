//! The coordinators of the cluster: tables, jobs, membership, placement, scrubs and backups.
//!
//! Each folder builds its own parts, and gives the server one handle and its background tasks. A request from `api` or a
//! task reads the meta state, and proposes commands to the meta group and the shards through `node`.
//!
//! Invariants:
//! - every node runs every task, and a task that decides for a group acts only while this node leads it;
//! - each step of a change can be repeated, so a new leader can finish or abort it from the meta state.

pub(crate) mod backup;
pub(crate) mod catalog;
pub(crate) mod job;
pub(crate) mod membership;
pub(crate) mod placement;
pub(crate) mod scrub;
