//! When a quorum last acknowledged this replica as the leader of its term, counted from when it sent what was acknowledged.
//!
//! openraft counts this too, and sometimes too much: it finds the request that an answer belongs to by the entry it ends with. One without
//! entries, which only says what is committed, ends with the same entry as the one before it, so the answer to the first counts as one to
//! both. After a pause of the process, or over a slow connection, that would renew the lease of a leader that was replaced long ago, and
//! confirm its read points. Here an answer is one to its own request, and nothing is served unless both agree.
//!
//! Invariant: whoever acknowledged did so after the time that is noted for it. All times are [`real_now`].
//!
//! Not here: how long a lease is, and who may serve (`leadership`).

use std::collections::BTreeSet;

use parking_lot::RwLock;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

use crate::stretch::real_now;
use crate::type_config::{Runtime, StoredMembership};

/// See the module.
pub(crate) struct QuorumClock<RT: Runtime> {
    /// Read for every pull.
    heard: RwLock<Heard<RT::Instant>>,
    changed: Notify,
}

/// Of one term; of those before it nothing counts any more.
struct Heard<T> {
    term: u64,
    /// By replica, when the latest request was sent that it acknowledged.
    sent_at: Vec<(u64, T)>,
}

impl<RT: Runtime> Default for QuorumClock<RT> {
    fn default() -> Self {
        QuorumClock { heard: RwLock::new(Heard { term: 0, sent_at: Vec::new() }), changed: Notify::new() }
    }
}

impl<RT: Runtime> QuorumClock<RT> {
    /// `replica` took this one for the leader of `term` when it got what was sent at `sent_at`, or later.
    pub(crate) fn note(&self, term: u64, replica: u64, sent_at: RT::Instant) {
        self.heard.write().note(term, replica, sent_at);
        self.changed.notify_waiters();
    }

    /// The latest time since which a quorum of `membership` has acknowledged `own` as the leader of `term`.
    pub(crate) fn quorum_at(
        &self,
        term: u64,
        own: u64,
        membership: &StoredMembership,
    ) -> Option<RT::Instant> {
        let heard = self.heard.read();
        let configs = membership.membership().get_joint_config().iter();
        // Each of two, while members change.
        let own_time = |voters: &BTreeSet<u64>| voters.iter().eq([&own]).then(real_now::<RT>);
        configs.map(|voters| own_time(voters).or_else(|| heard.quorum_of(term, own, voters))).min().flatten()
    }

    /// Resolves at the next [`QuorumClock::note`].
    pub(crate) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }
}

impl<T: openraft::Instant> Heard<T> {
    fn note(&mut self, term: u64, replica: u64, sent_at: T) {
        if term < self.term {
            return;
        }
        if term > self.term {
            *self = Heard { term, sent_at: Vec::new() };
        }
        match self.sent_at.iter_mut().find(|(known, _)| *known == replica) {
            Some((_, latest)) => *latest = sent_at.max(*latest),
            None => self.sent_at.push((replica, sent_at)),
        }
    }

    fn quorum_of(&self, term: u64, own: u64, voters: &BTreeSet<u64>) -> Option<T> {
        let others_needed = voters.len() / 2 + 1 - usize::from(voters.contains(&own));
        let others = || {
            let counts = |replica: &u64| term == self.term && *replica != own && voters.contains(replica);
            self.sent_at.iter().filter(move |(replica, _)| counts(replica)).map(|(_, at)| *at)
        };
        // There are few of them: nothing is sorted, or allocated.
        others().filter(|at| others().filter(|other| other >= at).count() >= others_needed).max()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use openraft::Instant as _;
    use openraft::async_runtime::AsyncRuntime;

    use super::*;
    use crate::type_config::Tokio;

    type Time = <Tokio as AsyncRuntime>::Instant;

    #[test]
    fn the_time_is_that_of_the_majoritys_slowest() {
        let start = Time::now();
        let at = |second: u64| start + Duration::from_secs(second);
        let mut heard = Heard { term: 0, sent_at: Vec::new() };
        let voters = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<u64>>();
        let five = voters(&[1, 2, 3, 4, 5]);
        heard.note(3, 2, at(20));
        assert_eq!(heard.quorum_of(3, 1, &five), None, "two of five");
        heard.note(3, 3, at(30));
        heard.note(3, 9, at(90));
        assert_eq!(heard.quorum_of(3, 1, &five), Some(at(20)), "9 has no vote");
        heard.note(3, 4, at(25));
        heard.note(3, 4, at(5));
        assert_eq!(heard.quorum_of(3, 1, &five), Some(at(25)));
        assert_eq!(heard.quorum_of(3, 8, &five), Some(at(20)), "it has no vote itself, and needs three");
    }

    #[test]
    fn what_another_term_was_acknowledged_does_not_count() {
        let now = Time::now();
        let mut heard = Heard { term: 0, sent_at: Vec::new() };
        let voters = BTreeSet::from([1, 2, 3]);
        heard.note(3, 2, now);
        assert_eq!((heard.quorum_of(3, 1, &voters), heard.quorum_of(4, 1, &voters)), (Some(now), None));
        heard.note(5, 3, now);
        heard.note(3, 2, now);
        assert_eq!((heard.quorum_of(3, 1, &voters), heard.quorum_of(5, 1, &voters)), (None, Some(now)));
    }
}
