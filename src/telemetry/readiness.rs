//! Whether the node is ready.
//!
//! Invariant: health cannot get stuck: readiness is read from a value that the node keeps up to date, never computed
//! by asking a group.

use std::sync::Arc;

use arc_swap::ArcSwap;

use super::metric_definitions;

/// Whether the node is ready, and why not. The upkeep loop and the disk monitor update it independently.
#[derive(Debug, Clone, Default)]
pub struct Readiness(Arc<Reasons>);

#[derive(Debug, Default)]
struct Reasons {
    node: ArcSwap<Option<String>>,
    disk: ArcSwap<Option<String>>,
    note: ArcSwap<Option<String>>,
}

impl Readiness {
    /// A node that is starting.
    #[must_use]
    pub fn starting() -> Self {
        let reasons = Reasons { node: ArcSwap::from_pointee(Some("starting".into())), ..Reasons::default() };
        Readiness(Arc::new(reasons))
    }

    /// `None`: ready. Otherwise the reason why not.
    pub fn set(&self, not_ready: Option<String>) {
        self.0.node.store(Arc::new(not_ready));
        self.measure();
    }

    /// `problem`: the disk keeps the node from being ready. `note`: it does not, but people should know.
    pub fn set_disk(&self, problem: Option<String>, note: Option<String>) {
        self.0.disk.store(Arc::new(problem));
        self.0.note.store(Arc::new(note));
        self.measure();
    }

    fn measure(&self) {
        let is_ready = self.0.node.load().is_none() && self.0.disk.load().is_none();
        metrics::gauge!(metric_definitions::NODE_READY).set(if is_ready { 1.0 } else { 0.0 });
    }

    /// The reason why the node is not ready.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        self.0.disk.load().as_ref().clone().or_else(|| self.0.node.load().as_ref().clone())
    }

    /// What people should know of a node that is ready.
    #[must_use]
    pub fn note(&self) -> Option<String> {
        self.0.note.load().as_ref().clone()
    }
}
