//! What time a leader gives to what it proposes.
//!
//! Invariants:
//! - what it gives out never falls;
//! - the replicated clock grows by the time that leaders measured and at most a second for each of them, whatever their wall clocks say.
//!
//! Not here: the replicated clock itself (the state machine's).

use std::collections::BTreeMap;

use openraft::Instant as _;
use parking_lot::Mutex;

use crate::options::WallClock;
use crate::stretch::real_elapsed;
use crate::type_config::Runtime;

const TERMS_KEPT: usize = 64;

/// How far the times of the latest terms' entries are behind the wall clock, where this replica saw them being proposed.
pub(crate) struct Lags {
    wall: WallClock,
    by_term: Mutex<BTreeMap<u64, u64>>,
}

impl Lags {
    pub(crate) fn new(wall: WallClock) -> Self {
        Lags { wall, by_term: Mutex::default() }
    }

    pub(crate) fn of_term(&self, term: u64) -> Option<u64> {
        self.by_term.lock().get(&term).copied()
    }

    pub(crate) fn note_proposed(&self, term: u64, time_ms: u64) {
        self.note(term, time_ms, |_, new| new);
    }

    /// Of an entry that is not committed yet, and so is recent. The one that came fastest says the most.
    pub(crate) fn note_received(&self, term: u64, time_ms: u64) {
        self.note(term, time_ms, u64::min);
    }

    fn note(&self, term: u64, time_ms: u64, merge: fn(u64, u64) -> u64) {
        let (lag, mut by_term) = ((self.wall)().saturating_sub(time_ms), self.by_term.lock());
        by_term.entry(term).and_modify(|known| *known = merge(*known, lag)).or_insert(lag);
        if by_term.len() > TERMS_KEPT {
            by_term.pop_first();
        }
    }
}

/// The leader's clock for entries: never behind what it gave out before, and ahead of the group's replicated clock, as it was
/// when this replica first led, by at most the time that passed since plus a second, whatever the wall clock says.
/// Otherwise one wrong clock could expire every row.
///
/// So the time while nobody leads the group does not pass, and the replicated clock may stay behind the wall's. Only a group
/// that has no time yet takes the wall's as it is.
pub(crate) struct LeaderClock<RT: Runtime> {
    wall: WallClock,
    /// The latest time that it could give out at some moment.
    base: Option<(u64, RT::Instant)>,
    last: u64,
}

impl<RT: Runtime> LeaderClock<RT> {
    pub(crate) fn new(wall: WallClock) -> Self {
        Self { wall, base: None, last: 0 }
    }

    /// Gives out the time of a proposal.
    fn give(&mut self, time_ms: u64) -> u64 {
        self.last = time_ms;
        time_ms
    }

    /// `replicated` is the group's clock, `None` while this replica has not applied what came before its term: what it gives out
    /// then moves no clock.
    pub(crate) fn now_ms(&mut self, replicated: Option<u64>) -> u64 {
        let wall = (self.wall)();
        let Some(replicated) = replicated else { return self.last };
        if replicated == 0 {
            // Nothing has happened in the group that could be long ago.
            return self.give(wall.max(self.last));
        }
        let now = RT::Instant::now();
        let latest = |(base, at): (u64, RT::Instant)| {
            let passed = u64::try_from(real_elapsed(at).as_millis()).unwrap_or(u64::MAX);
            base.saturating_add(passed)
        };
        // Not from one to the next: each would gain its second. What another leader gave out since is where this one goes on.
        if self.base.is_none() || replicated > self.last {
            // A clock that is further behind gains nothing: a part of its lag would age the rows that were just written.
            let gain = if wall.saturating_sub(replicated) <= 1000 { 1000 } else { 0 };
            self.base = Some((replicated.saturating_add(gain), now));
        }
        let latest = self.base.map_or(replicated, latest);
        self.give(wall.clamp(self.last, latest.max(self.last)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;
    use crate::type_config::Tokio;

    const DAY: u64 = 86_400_000;
    const THEN: u64 = 5_000_000;
    /// A minute for a test to run.
    const MINUTE: u64 = 60_000;

    fn clock() -> (LeaderClock<Tokio>, Arc<AtomicU64>) {
        let wall = Arc::new(AtomicU64::new(THEN));
        let read = Arc::clone(&wall);
        (LeaderClock::new(Arc::new(move || read.load(Ordering::Relaxed))), wall)
    }

    #[test]
    fn a_clock_that_is_set_ahead_gains_a_second_in_all() {
        let (mut clock, wall) = clock();
        let mut replicated = 0;
        replicated = clock.now_ms(Some(replicated));
        assert_eq!(replicated, THEN);
        assert_eq!(clock.now_ms(Some(replicated)), THEN);
        wall.fetch_add(DAY, Ordering::Relaxed);
        for _ in 0..1000 {
            let now = clock.now_ms(Some(replicated));
            assert!(now >= replicated);
            replicated = now;
        }
        assert!(replicated < THEN + 1000 + MINUTE, "{replicated}");
        wall.store(1, Ordering::Relaxed);
        assert_eq!(clock.now_ms(Some(replicated)), replicated, "it never goes back");
    }

    /// A group that stood still for a day, and goes on under a new leader.
    #[test]
    fn how_far_it_is_behind_the_wall_is_known() {
        let (mut clock, wall) = clock();
        assert_eq!(clock.now_ms(None), 0);
        wall.fetch_add(DAY, Ordering::Relaxed);
        let (time, lags) = (clock.now_ms(Some(THEN)), Lags::new(Arc::clone(&clock.wall)));
        lags.note_proposed(2, time);
        lags.note_received(3, time);
        wall.fetch_add(MINUTE, Ordering::Relaxed);
        lags.note_received(3, time);
        let lag = Some(THEN + DAY - time);
        assert_eq!([1, 2, 3].map(|term| lags.of_term(term)), [None, lag, lag]);
        assert!(time < THEN + 1000 + MINUTE);
    }

    /// Rows that the other leader wrote would age by that time at once.
    #[test]
    fn a_returning_leader_does_not_add_the_time_without_a_leader() {
        let (mut clock, wall) = clock();
        assert_eq!(clock.now_ms(Some(THEN)), THEN);
        // A day passes without a leader, and then another one gives out a time.
        wall.fetch_add(DAY, Ordering::Relaxed);
        clock.base = clock.base.map(|(base, at)| (base + DAY, at));
        let time = clock.now_ms(Some(THEN + 500));
        assert_eq!(time, THEN + 500);
    }

    /// A node that was started with a wrong clock, and leads from its first moment on.
    #[test]
    fn a_clock_that_was_always_ahead_gains_a_second_too() {
        let (mut clock, wall) = clock();
        wall.fetch_add(DAY, Ordering::Relaxed);
        assert_eq!(clock.now_ms(None), 0, "it does not know yet what time the group has");
        let first = clock.now_ms(Some(THEN));
        assert!((THEN..=THEN + 1000 + MINUTE).contains(&first), "{first}");
        // Another leader was further meanwhile: no reason to stay behind, nor to run ahead.
        let next = clock.now_ms(Some(THEN + DAY / 2));
        assert!((THEN + DAY / 2..=THEN + DAY / 2 + 1000 + MINUTE).contains(&next), "{next}");
    }
}
