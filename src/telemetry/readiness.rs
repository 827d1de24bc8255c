//! Whether the node is ready.
//!
//! Invariant: health cannot get stuck: readiness is read from a value that the node keeps up to date, never computed
//! by asking a group.

use std::sync::Arc;
use std::time::SystemTime;

use arc_swap::ArcSwap;

use super::metric_definitions;

/// Whether the node is ready, and why not. The upkeep loop, the disk monitor and the keyring update it independently.
#[derive(Debug, Clone, Default)]
pub struct Readiness(Arc<Reasons>);

#[derive(Debug, Default)]
struct Reasons {
    node: ArcSwap<Option<String>>,
    disk: ArcSwap<Option<String>>,
    note: ArcSwap<Option<String>>,
    expiry: ArcSwap<Expiry>,
}

/// When the node's certificate and its CA expire, in Unix seconds; 0 without TLS.
#[derive(Debug, Clone, Copy, Default)]
pub struct Expiry {
    pub certificate: u64,
    pub authority: u64,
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

    pub fn set_expiry(&self, expiry: Expiry) {
        self.0.expiry.store(Arc::new(expiry));
        self.measure();
    }

    pub fn expiry(&self) -> Expiry {
        **self.0.expiry.load()
    }

    /// Whether the node's certificate has expired, so that no client can connect.
    pub fn has_expired(&self) -> bool {
        evershard_health::has_expired(self.expiry().certificate, SystemTime::now())
    }

    fn measure(&self) {
        let is_ready = self.problem().is_none();
        metrics::gauge!(metric_definitions::NODE_READY).set(if is_ready { 1.0 } else { 0.0 });
    }

    /// The reason why the node is not ready.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        if self.has_expired() {
            return Some("the certificate has expired".into());
        }
        self.0.disk.load().as_ref().clone().or_else(|| self.0.node.load().as_ref().clone())
    }

    /// What people should know of a node that is ready.
    #[must_use]
    pub fn note(&self) -> Option<String> {
        self.0.note.load().as_ref().clone()
    }
}
