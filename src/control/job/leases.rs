//! The leases of sessions, workers and the hosts of launches, on the meta leader.
//!
//! A holder cannot renew while the meta group has no leader that serves. So a lease runs only while this node serves, and it
//! ends late, never early:
//! - a new leader starts every lease again;
//! - a leader that was frozen or cut off does not count that time, and allows [`GRACE`] for the holders to return;
//! - a lease has ended only once a quorum has confirmed that this node still leads.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_node::replica::MetaView;
use evershard_process::ticker::sleep_unless;
use evershard_proto::v1::{MetaState, WorkerIdentity};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

const CHECK_EVERY: Duration = Duration::from_millis(100);
/// Checks that are further apart than this mean that the node has not served meanwhile.
const GAP: Duration = Duration::from_millis(500);
/// For holders to reconnect after a gap.
const GRACE: Duration = Duration::from_secs(5);

/// The term in which this node served, and when.
type Served = (u64, Instant);

#[derive(new)]
pub(crate) struct Leases {
    view: Arc<MetaView>,
    #[new(default)]
    pub(super) sessions: Table<u64>,
    #[new(default)]
    pub(super) workers: Table<WorkerIdentity>,
    /// By launch and host.
    #[new(default)]
    pub(super) hosts: Table<(u64, u64)>,
}

impl Leases {
    /// Runs until `stop`, and records when this node serves as the meta leader.
    pub(super) async fn run(self: Arc<Self>, stop: CancellationToken) {
        while sleep_unless(&stop, CHECK_EVERY).await {
            let Ok(term) = self.view.leading_meta() else { continue };
            if let Ok(Ok(())) = tokio::time::timeout(GAP, self.view.expect_current()).await {
                let served = (term, Instant::now());
                self.sessions.note_served(served);
                self.workers.note_served(served);
                self.hosts.note_served(served);
            }
        }
    }

    /// The holders in `table` whose leases have ended. `holders` lists all that exist, each with the length of its lease.
    pub(super) async fn expired<K: Copy + Eq + Hash>(
        &self,
        table: &Table<K>,
        holders: impl Fn(&MetaState) -> Vec<(K, Duration)>,
    ) -> Vec<K> {
        let find = || match self.view.leading_meta() {
            Ok(term) => table.expired(term, holders(&self.view.meta_state()), Instant::now()),
            Err(_) => Vec::new(),
        };
        if find().is_empty() || self.view.confirm_meta_state().await.is_err() {
            return Vec::new();
        }
        // Some may have renewed while the quorum answered.
        find()
    }
}

/// The leases of one kind of holder.
pub(super) struct Table<K>(Mutex<Renewals<K>>);

struct Renewals<K> {
    served: Option<Served>,
    /// `None` once the holder has released its lease.
    renewed: HashMap<K, Option<Instant>>,
}

impl<K> Default for Table<K> {
    fn default() -> Self {
        Table(Mutex::new(Renewals { served: None, renewed: HashMap::new() }))
    }
}

impl<K: Copy + Eq + Hash> Table<K> {
    pub(super) fn renew(&self, holder: K) {
        self.renew_at(holder, Instant::now());
    }

    /// Ends a lease at once. A late renewal does not revive it.
    pub(super) fn release(&self, holder: K) {
        self.0.lock().renewed.insert(holder, None);
    }

    fn renew_at(&self, holder: K, now: Instant) {
        let mut table = self.0.lock();
        if let Some(renewed) = table.renewed.entry(holder).or_insert(Some(now)) {
            *renewed = now;
        }
    }

    fn note_served(&self, (term, now): Served) {
        let mut table = self.0.lock();
        let last = table.served.replace((term, now));
        let gap = last.filter(|(last_term, _)| *last_term == term).map(|(_, at)| now - at);
        if gap.is_some_and(|gap| gap <= GAP) {
            return;
        }
        for renewed in table.renewed.values_mut().flatten() {
            *renewed = gap.map_or(now, |gap| now.min(*renewed + gap + GRACE));
        }
    }

    /// Also forgets the holders that no longer exist, and starts the leases of new ones.
    fn expired(&self, term: u64, holders: Vec<(K, Duration)>, now: Instant) -> Vec<K> {
        let mut table = self.0.lock();
        let Some((_, served_at)) = table.served.filter(|(served_term, _)| *served_term == term) else {
            return Vec::new();
        };
        let known = std::mem::replace(&mut table.renewed, HashMap::with_capacity(holders.len()));
        let mut expired = Vec::new();
        for (holder, lease) in holders {
            let renewed = known.get(&holder).copied().unwrap_or(Some(now));
            table.renewed.insert(holder, renewed);
            if renewed.is_none_or(|renewed| served_at.saturating_duration_since(renewed) > lease) {
                expired.push(holder);
            }
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Serves in these terms, every 400 ms of these ranges of milliseconds. Holder 1 renews each time, and holder 2 never does.
    fn expired_after(lease_ms: u64, spans: &[(u64, std::ops::RangeInclusive<u64>)]) -> Vec<u64> {
        let began = Instant::now();
        let table = Table::default();
        let mut expired = Vec::new();
        for (term, span) in spans {
            for ms in span.clone().step_by(400) {
                let now = began + Duration::from_millis(ms);
                table.renew_at(1, now);
                table.note_served((*term, now));
                expired =
                    table.expired(*term, [1, 2].map(|id| (id, Duration::from_millis(lease_ms))).into(), now);
            }
        }
        expired
    }

    #[test]
    fn a_lease_ends_only_if_the_leader_has_served_for_all_of_it() {
        assert_eq!(expired_after(1000, &[(1, 0..=1200)]), [2]);
        assert_eq!(expired_after(1000, &[(1, 0..=800)]), [0; 0]);
        assert_eq!(expired_after(1000, &[(1, 0..=400), (2, 800..=1200)]), [0; 0], "a new term");
        assert_eq!(expired_after(1000, &[(1, 0..=800), (1, 5000..=5800)]), [0; 0], "a lost quorum");
        assert_eq!(expired_after(1000, &[(1, 0..=800), (1, 5000..=6200)]), [2]);
    }

    #[test]
    fn occasional_gaps_do_not_keep_a_long_lease_forever() {
        let spans = Vec::from_iter((0..5).map(|span| (1, span * 21_000..=span * 21_000 + 20_000)));
        assert_eq!(expired_after(60_000, &spans[..3]), [0; 0]);
        assert_eq!(expired_after(60_000, &spans), [2]);
    }

    #[test]
    fn a_leader_that_has_just_woken_up_ends_no_lease() {
        let began = Instant::now();
        let table = Table::default();
        table.renew_at(1, began);
        table.note_served((1, began));
        let woken = began + Duration::from_mins(1);
        assert!(table.expired(1, vec![(1, Duration::from_secs(1))], woken).is_empty());
    }

    #[test]
    fn a_released_lease_stays_ended_and_is_forgotten_with_its_holder() {
        let now = Instant::now();
        let table = Table::default();
        table.release(1);
        table.renew(1);
        table.note_served((1, now));
        assert_eq!(table.expired(1, vec![(1, Duration::MAX)], now), [1]);
        assert!(table.expired(1, Vec::new(), now).is_empty());
        assert!(table.0.lock().renewed.is_empty());
    }
}
