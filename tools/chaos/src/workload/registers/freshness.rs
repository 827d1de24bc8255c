//! What reads must show at least that followers may answer: their promise is a bound, not an order.
//!
//! A read may miss what was acknowledged less than the bound before it began, and nothing that was acknowledged earlier, nor anything that was
//! acknowledged to the client itself.
//!
//! Invariant: an assignment is noted before it is sent, and as acknowledged after the answer came. So of two of which the first was answered
//! before the second was noted, the second is the newer one, whatever the cluster says.
//!
//! Not here: reads that leaders answer (`record`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// How old an answer may be.
pub(super) const BOUND: Duration = Duration::from_millis(500);
/// Clocks of two processors do not tick alike.
const SLACK: Duration = Duration::from_millis(50);
/// No read takes as long: what was replaced earlier is forgotten.
const KEPT: Duration = Duration::from_mins(5);

/// Of all registers.
#[derive(Debug)]
pub(super) struct Freshness {
    registers: Vec<Mutex<Assignments>>,
}

/// Of one register, by value.
#[derive(Debug, Default)]
struct Assignments {
    /// Sent and not acknowledged: they may take effect at any time.
    open: BTreeSet<u64>,
    acknowledged: BTreeMap<u64, Acknowledged>,
}

/// An assignment that took effect between two moments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Acknowledged {
    client: u64,
    pub(super) value: u64,
    called: Instant,
    answered: Instant,
}

impl Freshness {
    pub(super) fn new(registers: usize) -> Self {
        Freshness { registers: std::iter::repeat_with(Mutex::default).take(registers).collect() }
    }

    /// An assignment is about to be sent; the moment is for [`Freshness::acknowledge`].
    pub(super) fn begin(&self, register: usize, value: u64) -> Instant {
        self.registers[register].lock().open.insert(value);
        Instant::now()
    }

    pub(super) fn acknowledge(&self, register: usize, client: u64, value: u64, called: Instant) {
        let answered = Instant::now();
        self.registers[register].lock().note(Acknowledged { client, value, called, answered });
    }

    /// What a client must be shown at least that begins to read now; nothing as long as nothing was acknowledged.
    pub(super) fn least(&self, register: usize, client: u64) -> Option<Acknowledged> {
        self.registers[register].lock().least(client, Instant::now())
    }

    /// Whether a value had been replaced by `least` for certain.
    pub(super) fn is_older(&self, register: usize, value: u64, least: &Acknowledged) -> bool {
        self.registers[register].lock().is_older(value, least)
    }
}

impl Assignments {
    fn note(&mut self, assignment: Acknowledged) {
        self.open.remove(&assignment.value);
        self.acknowledged.insert(assignment.value, assignment);
        if let Some(long_ago) = self.latest(|known| assignment.answered.duration_since(known.answered) > KEPT)
        {
            self.acknowledged.retain(|_, known| known.answered >= long_ago.called);
        }
    }

    fn least(&self, client: u64, now: Instant) -> Option<Acknowledged> {
        let is_due = |known: &Acknowledged| now.duration_since(known.answered) > BOUND + SLACK;
        self.latest(|known| known.client == client || is_due(known))
    }

    fn latest(&self, counts: impl Fn(&Acknowledged) -> bool) -> Option<Acknowledged> {
        self.acknowledged.values().copied().filter(counts).max_by_key(|known| known.called)
    }

    /// What nobody knows was there at first, or was replaced long ago.
    fn is_older(&self, value: u64, least: &Acknowledged) -> bool {
        let is_replaced = self.acknowledged.get(&value).is_none_or(|known| known.answered < least.called);
        is_replaced && !self.open.contains(&value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Client 1 assigns 10, 20 and so on, a second each; nothing for a second between them.
    fn assigned(times: u64, since: Instant) -> Assignments {
        let mut assignments = Assignments::default();
        for at in 0..times {
            let called = since + Duration::from_secs(2 * at);
            let answered = called + Duration::from_secs(1);
            assignments.note(Acknowledged { client: 1, value: (at + 1) * 10, called, answered });
        }
        assignments
    }

    #[test]
    fn what_was_acknowledged_before_the_bound_must_be_seen() {
        let since = Instant::now();
        let assignments = assigned(3, since);
        let least = |client, seconds| {
            let known = assignments.least(client, since + Duration::from_secs_f64(seconds));
            known.map(|known| known.value)
        };
        // The third was answered 5 seconds after the beginning.
        assert_eq!(least(2, 5.4), Some(20));
        assert_eq!(least(2, 5.7), Some(30));
        assert_eq!(least(1, 5.1), Some(30), "its own");
        let least = assignments.least(2, since + Duration::from_secs(4)).unwrap();
        assert_eq!(
            [0, 10, 20, 30].map(|value| assignments.is_older(value, &least)),
            [true, true, false, false]
        );
        assert_eq!(Assignments::default().least(1, since), None);
    }

    #[test]
    fn what_may_still_take_effect_is_never_old() {
        let since = Instant::now();
        let mut assignments = assigned(3, since);
        assignments.open.insert(7);
        // At the same time as the third.
        let (called, answered) = (since + Duration::from_secs(3), since + Duration::from_secs(5));
        assignments.note(Acknowledged { client: 2, value: 8, called, answered });
        let least = assignments.least(1, since + Duration::from_mins(1)).unwrap();
        assert_eq!(least.value, 30);
        assert_eq!([7, 8, 9].map(|value| assignments.is_older(value, &least)), [false, false, true]);
    }

    #[test]
    fn however_long_a_run_is_little_is_remembered() {
        let since = Instant::now();
        let assignments = assigned(10_000, since);
        assert!(assignments.acknowledged.len() < 200, "{}", assignments.acknowledged.len());
        let least = assignments.least(2, since + Duration::from_secs(20_000)).unwrap();
        assert_eq!(least.value, 100_000);
        assert!(assignments.is_older(10, &least), "forgotten, and old all the same");
    }

    #[test]
    fn a_value_is_open_until_it_is_acknowledged() {
        let freshness = Freshness::new(2);
        let called = freshness.begin(1, 5);
        assert_eq!(freshness.least(1, 3), None);
        freshness.acknowledge(1, 3, 5, called);
        let least = freshness.least(1, 3).unwrap();
        assert_eq!((least.value, freshness.least(0, 3)), (5, None));
        assert!(freshness.is_older(1, 0, &least) && !freshness.is_older(1, 5, &least));
    }
}
