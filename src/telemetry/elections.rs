//! The latest elections that this node won.

use std::collections::VecDeque;

use evershard_proto::v1::Election;
use parking_lot::Mutex;

use super::metric_definitions as metric;

pub const ELECTIONS_KEPT: usize = 256;

/// See the module.
#[derive(Debug, Default)]
pub struct Elections(Mutex<VecDeque<Election>>);

impl Elections {
    pub fn record(&self, election: Election) {
        let cause = if election.failover { "failover" } else { "other" };
        metrics::counter!(metric::ELECTIONS_TOTAL, "cause" => cause).increment(1);
        let mut kept = self.0.lock();
        if kept.len() == ELECTIONS_KEPT {
            // Balancing follows every failover, and must not push it out.
            let oldest = kept.iter().position(|election| !election.failover);
            kept.remove(oldest.unwrap_or(0));
        }
        kept.push_back(election);
    }

    pub fn latest(&self) -> Vec<Election> {
        self.0.lock().iter().copied().collect()
    }
}
