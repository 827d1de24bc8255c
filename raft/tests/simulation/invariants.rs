//! The invariants themselves: each one says so when its property is broken, and whoever looks at them is called after every event. One that never
//! says anything would look like replicas without a fault, and so would one that nobody asks.
//!
//! Not here: the properties (`support/invariants/`), replicas that run.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::support::invariants::Invariants;
use crate::support::invariants::sight::{Entries, Sight};
use crate::support::watched_runtime::{Watched, Watcher, event, watch};
use evershard_raft::{LogPosition, Runtime};
use evershard_storage::log::{EntryId, GroupLogState};
use evershard_test_runtime::SimRuntime;

/// The term and the leader of each entry, from index 0 on. All of them are durable.
struct Written(Vec<(u64, u64)>);

impl Entries for Written {
    fn state(&self) -> GroupLogState {
        let last = self.0.len().checked_sub(1).map(|last| last as u64);
        GroupLogState {
            last_purged: None,
            first: 0,
            last: last.and_then(|last| self.entry_id(last)),
            durable_index: last,
        }
    }

    fn entry_id(&self, index: u64) -> Option<EntryId> {
        let (term, leader) = *self.0.get(index as usize)?;
        Some(EntryId { index, term, leader })
    }
}

/// A follower in term 3 that has applied all that it has.
fn follower(replica: u64, log: &Written) -> Sight<'_> {
    Sight {
        replica,
        life: 1,
        term: 3,
        vote: Some((3, 12)),
        is_synced: true,
        leads: None,
        serves: false,
        applied: log.state().last,
        flushed: None,
        log,
    }
}

fn assert_told(outcome: Result<(), String>, what: &str) {
    let told = outcome.expect_err(what);
    assert!(told.contains(what), "{told}");
}

#[test]
fn a_term_that_is_led_again_after_a_restart_is_told() {
    let log = Written(vec![(0, 11), (3, 12)]);
    let leader = |life| Sight { leads: Some(3), life, ..follower(12, &log) };
    let mut invariants = Invariants::default();
    invariants.look(&[leader(1)]).expect("it leads");
    invariants.look(&[leader(1)]).expect("it goes on");
    assert_told(invariants.look(&[leader(2)]), "leads term 3 again");
}

#[test]
fn two_that_serve_at_once_are_told() {
    let log = Written(vec![(0, 11), (3, 12)]);
    let serving = |replica| Sight { serves: true, ..follower(replica, &log) };
    let mut invariants = Invariants::default();
    invariants.look(&[serving(11), follower(12, &log)]).expect("one serves");
    invariants.look(&[follower(11, &log), serving(12)]).expect("then another");
    assert_told(invariants.look(&[serving(11), serving(12)]), "serve at the same moment");
}

#[test]
fn logs_that_have_one_entry_after_different_ones_are_told() {
    let (one, other) = (Written(vec![(0, 11), (1, 11), (3, 12)]), Written(vec![(0, 11), (1, 13), (3, 12)]));
    let shorter = Written(vec![(0, 11), (1, 13)]);
    let mut invariants = Invariants::default();
    invariants.look(&[follower(11, &one)]).expect("the first log");
    invariants.look(&[follower(12, &shorter)]).expect("ends that differ will be replaced");
    assert_told(invariants.look(&[follower(12, &other)]), "follows");
}

#[test]
fn a_leader_without_a_committed_entry_is_told() {
    let (whole, shorter) = (Written(vec![(0, 11), (1, 11), (3, 12)]), Written(vec![(0, 11), (1, 11)]));
    let leader = |term| Sight { leads: Some(term), term, vote: Some((term, 13)), ..follower(13, &shorter) };
    let mut invariants = Invariants::default();
    invariants.look(&[follower(11, &whole), leader(2)]).expect("it was deposed before that was committed");
    assert_told(invariants.look(&[leader(4)]), "without an entry that was committed before");
}

#[test]
fn what_goes_back_is_told() {
    let (whole, shorter) = (Written(vec![(0, 11), (1, 11), (3, 12)]), Written(vec![(0, 11), (1, 11)]));
    let before = || Sight { flushed: Some(1), ..follower(11, &whole) };
    let restarted = || Sight { life: 2, ..before() };
    let cases = [
        ("the term", Sight { term: 2, ..before() }),
        ("the vote", Sight { vote: Some((3, 11)), ..before() }),
        ("what it applied", Sight { applied: shorter.state().last, ..before() }),
        ("a synced vote, over a restart", Sight { vote: None, ..restarted() }),
        ("a durable entry, over a restart", Sight { log: &shorter, ..restarted() }),
        ("a flushed state, over a restart", Sight { applied: whole.entry_id(0), ..restarted() }),
    ];
    for (what, after) in cases {
        let mut invariants = Invariants::default();
        invariants.look(&[before()]).expect("the first look");
        let told = invariants.look(&[after]).expect_err(what);
        assert!(told.contains("went back"), "{what}: {told}");
    }
    let mut invariants = Invariants::default();
    invariants.look(&[Sight { is_synced: false, ..before() }]).expect("the first look");
    let lost = Sight { vote: None, term: 0, applied: whole.entry_id(1), ..restarted() };
    invariants.look(&[lost]).expect("what was not durable may be gone");
}

#[test]
fn different_entries_at_one_index_are_told() {
    let mut invariants = Invariants::default();
    let at = LogPosition { term: 1, leader: 11, index: 5 };
    invariants.applied(at, 7).expect("the first to apply it");
    invariants.applied(at, 7).expect("another, or once more");
    assert_told(invariants.applied(at, 8), "different entries at 5");
}

/// How often it was called.
#[derive(Default)]
struct Calls(AtomicU64);

impl Watcher for Calls {
    fn look(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn whoever_watches_is_called_after_every_event() {
    let calls = Arc::new(Calls::default());
    let watcher: Weak<Calls> = Arc::downgrade(&calls);
    watch(watcher);
    SimRuntime::with_seed(1).block_on(async {
        let task = Watched::spawn(async {
            for _ in 0..3 {
                SimRuntime::sleep(Duration::from_nanos(1)).await;
            }
        });
        task.await.expect("it ends");
    });
    assert_eq!(calls.0.load(Ordering::Relaxed), 4, "when it began, and each time that it went on");
    event();
    assert_eq!(calls.0.load(Ordering::Relaxed), 5, "when it was told");
}
