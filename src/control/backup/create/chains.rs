//! The cuts that each namespace's next checkpoint can build upon.
//!
//! A shard retains removals back to one cut, which every new cut moves. With several namespaces, a cut must not move it past
//! what the others need. This is only in the meta leader's memory: after a failover, they may write a base once.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use evershard_proto::namespace::Scope;
use parking_lot::Mutex;

/// A namespace that makes no checkpoint for this long starts a new chain.
const KEPT_FOR: Duration = Duration::from_secs(48 * 3600);

/// By group and scope: the cut, and when it was recorded.
#[derive(Default)]
pub(super) struct Chains(Mutex<HashMap<(u64, Scope), (u64, Instant)>>);

impl Chains {
    pub(super) fn record(&self, scope: &Scope, cuts: impl Iterator<Item = (u64, u64)>) {
        let mut chains = self.0.lock();
        chains.retain(|_, (_, at)| at.elapsed() < KEPT_FOR);
        chains.extend(cuts.map(|(group, cut)| ((group, scope.clone()), (cut, Instant::now()))));
    }

    /// Drops all chains, whose indexes a shard may no longer accept.
    pub(super) fn forget(&self) {
        self.0.lock().clear();
    }

    /// The oldest cut of another scope, among those that the group still has the removals for.
    pub(super) fn oldest_of_others(&self, scope: &Scope, group: u64, retained: u64) -> Option<u64> {
        let chains = self.0.lock();
        let others = chains.iter().filter(|((of, other), _)| *of == group && other != scope);
        others.map(|(_, (cut, _))| *cut).filter(|cut| *cut >= retained).min()
    }
}
