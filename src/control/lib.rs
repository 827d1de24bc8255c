//! The coordinators of the cluster: tables, jobs and their mirrors, membership, placement, scrubs and backups.
//!
//! Each folder builds its own parts, and gives the server one handle and its background tasks. A request or a
//! task reads the meta state, and proposes commands to the meta group and the shards through `evershard_node`.
//!
//! Invariants:
//! - every node runs every task, and a task that decides for a group acts only while this node leads it;
//! - a coordinator starts only once the cluster has a version that this build serves (`membership/upgrade.rs`);
//! - each step of a change can be repeated, so a new leader can finish or abort it from the meta state.
//!
//! It may use `evershard_node` and the crates below it, but knows nothing of callers or their permissions.

#![allow(missing_docs, reason = "only the server uses this crate, and many items are plain handles")]
// The futures that write a checkpoint nest deeper than the default allows.
#![recursion_limit = "256"]

pub mod backup;
pub mod catalog;
pub mod job;
pub mod membership;
pub mod mirror;
mod phases;
pub mod placement;
pub mod router;
pub mod scrub;

use std::sync::Arc;

use evershard_node::NodeParts;
use evershard_node::replica::NodeError;
use evershard_process::wiring::Tasks;

/// The handle of each folder.
pub struct Control {
    pub membership: Arc<membership::Membership>,
    pub catalog: Arc<catalog::Catalog>,
    pub table_repair: Arc<catalog::TableRepair>,
    pub jobs: Arc<job::Jobs>,
    pub scrubs: Arc<scrub::Scrubs>,
    pub backups: Arc<backup::Backups>,
    pub placement: Arc<placement::Placement>,
}

impl Control {
    pub fn new(node: &NodeParts, tasks: &mut Tasks) -> Result<Self, NodeError> {
        let membership = membership::Membership::new(node, tasks);
        let mut coordinators = Tasks { stop: tasks.stop.clone(), futures: Vec::new() };
        let (catalog, table_repair) = catalog::build(node, &mut coordinators);
        let jobs = job::Jobs::new(node, &mut coordinators);
        let scrubs = scrub::Scrubs::new(node, &mut coordinators);
        let backups = backup::Backups::new(node, &catalog, &jobs, &mut coordinators)?;
        let placement = placement::Placement::new(
            node,
            &membership.joiner,
            &backups.retention,
            &jobs.mirrors,
            &mut coordinators,
        );
        placement::keep_disk(node, tasks);
        for coordinator in coordinators.futures {
            let upgrade = membership.upgrade.clone();
            tasks.add(|stop| async move {
                if stop.run_until_cancelled(upgrade.await_served()).await.is_some() {
                    coordinator.await;
                }
            });
        }
        Ok(Control { membership, catalog, table_repair, jobs, scrubs, backups, placement })
    }
}

#[cfg(test)]
evershard_formats::count_allocations!();
