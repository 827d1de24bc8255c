//! When the meta leader last heard from each host of a launch, and whose lease has ended.
//!
//! A host cannot renew its lease while the meta group has no quorum, or while its leader is frozen. So all leases begin again
//! after a gap in the leader's checks.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use evershard_proto::v1::MetaState;

/// Checks that are further apart than this mean that the node has not served meanwhile.
const GAP: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct HostLeases {
    /// The leader's term and the time, at the last check.
    checked: Option<(u64, Instant)>,
    /// By launch and host.
    heard: HashMap<(u64, u64), Instant>,
}

impl HostLeases {
    pub(super) fn renew(&mut self, launch: u64, host: u64, now: Instant) {
        self.heard.insert((launch, host), now);
    }

    /// Each launch that has hosts whose lease has ended, with those hosts. Call it often, but only while the node serves as the
    /// meta leader.
    pub(super) fn expired(&mut self, term: u64, state: &MetaState, now: Instant) -> Vec<(u64, Vec<u64>)> {
        let last = self.checked.replace((term, now));
        let mut known = std::mem::take(&mut self.heard);
        if last.is_none_or(|(last_term, at)| last_term != term || now.duration_since(at) > GAP) {
            known.clear();
        }
        let mut expired = Vec::new();
        for launch in &state.launches {
            let mut silent = Vec::new();
            for host in &launch.hosts {
                let key = (launch.number, host.id);
                let at = known.get(&key).copied().unwrap_or(now);
                self.heard.insert(key, at);
                if now.duration_since(at) > Duration::from_millis(launch.lease_ms.into()) {
                    silent.push(host.id);
                }
            }
            if !silent.is_empty() {
                expired.push((launch.number, silent));
            }
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use evershard_proto::v1::{Launch, LaunchHost};

    use super::*;

    /// Checks at these times, with a lease of 1,000 ms. Host 1 renews each time, and host 2 never does.
    fn expired_after(checks: &[(u64, u64)]) -> Vec<(u64, Vec<u64>)> {
        let hosts = Vec::from_iter([1, 2].map(|id| LaunchHost { id, ..LaunchHost::default() }));
        let launch = Launch { number: 7, lease_ms: 1000, hosts, ..Launch::default() };
        let state = MetaState { launches: vec![launch].into(), ..MetaState::default() };
        let began = Instant::now();
        let mut leases = HostLeases::default();
        let mut expired = Vec::new();
        for (term, ms) in checks {
            let now = began + Duration::from_millis(*ms);
            leases.renew(7, 1, now);
            expired = leases.expired(*term, &state, now);
        }
        expired
    }

    #[test]
    fn a_lease_ends_only_if_the_leader_has_served_for_all_of_it() {
        assert_eq!(expired_after(&[(1, 0), (1, 400), (1, 800), (1, 1200)]), [(7, vec![2])]);
        assert_eq!(expired_after(&[(1, 0), (1, 400), (1, 800)]), []);
        assert_eq!(expired_after(&[(1, 0), (1, 400), (2, 800), (2, 1200)]), [], "a new term");
        assert_eq!(expired_after(&[(1, 0), (1, 400), (1, 5000), (1, 5400)]), [], "a lost quorum");
    }
}
