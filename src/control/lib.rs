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
mod phases;
pub(crate) mod placement;
pub(crate) mod scrub;

use std::sync::Arc;

use crate::node::NodeParts;
use crate::node::replica::NodeError;
use crate::process::wiring::Tasks;

/// The handle of each folder.
pub(crate) struct Control {
    pub(crate) membership: Arc<membership::Membership>,
    pub(crate) catalog: Arc<catalog::Catalog>,
    pub(crate) table_repair: Arc<catalog::TableRepair>,
    pub(crate) jobs: Arc<job::Jobs>,
    pub(crate) scrubs: Arc<scrub::Scrubs>,
    pub(crate) backups: Arc<backup::Backups>,
    pub(crate) placement: Arc<placement::Placement>,
}

impl Control {
    pub(crate) fn new(node: &NodeParts, tasks: &mut Tasks) -> Result<Self, NodeError> {
        let membership = membership::Membership::new(node, tasks);
        let (catalog, table_repair) = catalog::build(node, tasks);
        let jobs = job::Jobs::new(node, tasks);
        let scrubs = scrub::Scrubs::new(node, tasks);
        let backups = backup::Backups::new(node, &catalog, &jobs, tasks)?;
        let placement = placement::Placement::new(node, &membership.joiner, &backups.retention, tasks);
        Ok(Control { membership, catalog, table_repair, jobs, scrubs, backups, placement })
    }
}
