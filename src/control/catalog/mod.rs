//! Table definitions and row eviction.

mod evictions;
mod repair;
mod replacing;
mod tables;

use std::sync::Arc;

use evershard_node::NodeParts;
use evershard_process::wiring::{Tasks, shared};
use evictions::Evictor;
pub use repair::TableRepair;
pub use tables::Catalog;

pub(super) fn build(node: &NodeParts, tasks: &mut Tasks) -> (Arc<Catalog>, Arc<TableRepair>) {
    let NodeParts { config, replicas, view, proposer, .. } = node;
    let catalog = shared!(Catalog(config, view, proposer));
    tasks.add(|stop| catalog.clone().run(stop));
    tasks.add(|stop| shared!(Evictor(config, replicas, view, proposer)).run(stop));
    let repair = shared!(TableRepair(replicas, node.recovery, view, proposer));
    tasks.add(|stop| repair.clone().run(stop));
    (catalog, repair)
}
