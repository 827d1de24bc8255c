//! Detects and repairs replicas that differ.

mod coordinator;
mod repair;
mod schedule;

use std::sync::Arc;

use coordinator::ScrubCoordinator;
use evershard_node::NodeParts;
use evershard_process::wiring::{Tasks, shared};
use repair::Repairer;

pub struct Scrubs {
    pub coordinator: Arc<ScrubCoordinator>,
    pub repairer: Arc<Repairer>,
}

impl Scrubs {
    pub(super) fn new(node: &NodeParts, tasks: &mut Tasks) -> Arc<Self> {
        let NodeParts { config, peers, identity, view, manager, reporter, proposer, .. } = node;
        let repairer = shared!(Repairer(config, peers, identity, view, manager));
        let coordinator = shared!(ScrubCoordinator(config, peers, view, reporter, proposer, repairer));
        tasks.add(|stop| schedule::run(config.clone(), view.clone(), coordinator.clone(), stop));
        Arc::new(Scrubs { coordinator, repairer })
    }
}
