//! This node's replicas, and its connections to the other nodes.
//!
//! `replica` opens the data directory and runs the local replicas, and `disk` watches their disk. A command or a read from
//! above goes through `group`, which finds the group's leader here or through `peer`.
//!
//! Invariants:
//! - the local copy of the meta state may lag, so only the meta group's log decides;
//! - `group` retries proposals of unknown outcome, so their commands must be idempotent. Pushes do not go through it.

pub(crate) mod disk;
pub(crate) mod group;
pub(crate) mod peer;
pub mod replica;
pub(crate) mod routing;
