//! Histories that are known to be linearizable or not, and many that are made up.

use std::assert_matches;
use std::time::Duration;

use proptest::prelude::*;

use super::Effect::{Create, Read, Replace, Write};
use super::excerpt::smallest;
use super::search::Possible;
use super::{Effect, Flaw, MISSING, Operation, Register, check, pieces};

/// Times are in milliseconds.
fn assign(client: u64, value: u64, called: u64, answered: u64) -> Operation {
    let answered = Some(Duration::from_millis(answered));
    Operation {
        client: Some(client),
        how: "",
        effect: Write(value),
        called: Duration::from_millis(called),
        answered,
    }
}

fn lost(client: u64, value: u64, called: u64) -> Operation {
    Operation { answered: None, ..assign(client, value, called, 0) }
}

fn read(client: u64, value: u64, called: u64, answered: u64) -> Operation {
    Operation { how: "linearizable", effect: Read(value), ..assign(client, value, called, answered) }
}

/// Of a register that held 0.
fn judge(history: &[Operation]) -> Result<(), Flaw> {
    check(0, history.to_vec())
}

/// An end of 0 is an unknown outcome.
fn timed(&(effect, from, to): &(Effect, u64, u64)) -> Operation {
    let operation = if to == 0 { lost(0, 0, from) } else { assign(0, 0, from, to) };
    Operation { effect, ..operation }
}

/// Whether the calls on a row without a table are linearizable. The check must be conclusive.
fn holds(calls: &[(Effect, u64, u64)]) -> bool {
    let verdict = check(MISSING, calls.iter().map(timed).collect());
    assert!(!matches!(verdict, Err(Flaw::Unknown(_))), "{verdict:?}");
    verdict.is_ok()
}

fn expect_broken(history: &[Operation]) -> String {
    match judge(history) {
        Err(Flaw::Broken(what)) => what,
        other => panic!("{other:?}: {history:?}"),
    }
}

#[test]
fn one_after_the_other_every_read_names_the_last_assignment() {
    assert_eq!(judge(&[]), Ok(()));
    assert_eq!(judge(&[read(1, 0, 0, 1), assign(1, 7, 2, 3), read(2, 7, 4, 5), read(1, 7, 6, 7)]), Ok(()));
}

#[test]
fn while_an_assignment_is_under_way_both_values_are_right_in_this_order() {
    let assignment = assign(1, 7, 0, 10);
    assert_eq!(judge(&[assignment, read(2, 0, 1, 2), read(2, 7, 3, 4), read(3, 7, 5, 6)]), Ok(()));
    expect_broken(&[assignment, read(2, 7, 1, 2), read(3, 0, 3, 4)]);
}

#[test]
fn a_read_of_what_was_overwritten_before_it_began_is_refused() {
    let what = expect_broken(&[assign(1, 7, 0, 1), assign(1, 8, 2, 5), read(2, 7, 4, 6), read(3, 7, 6, 7)]);
    let first = "it held 7 (client 1 assigns 7 from 0.0000 to 0.0010 s), and then no order explains\n";
    assert!(what.starts_with(first), "{what}");
    assert!(what.contains("client 1 assigns 8 from 0.0020 to 0.0050 s"), "{what}");
    assert!(what.contains("client 3 reads 7 (linearizable) from 0.0060 to 0.0070 s"), "{what}");
}

#[test]
fn an_assignment_that_was_acknowledged_and_is_not_there_is_refused() {
    expect_broken(&[assign(1, 7, 0, 1), read(2, 0, 2, 3)]);
}

#[test]
fn a_value_that_nobody_assigned_is_refused() {
    expect_broken(&[assign(1, 7, 0, 10), read(2, 9, 1, 2)]);
    expect_broken(&[read(2, 7, 0, 1), assign(1, 7, 2, 3)]);
}

#[test]
fn two_clients_that_see_two_assignments_in_opposite_order_are_refused() {
    let assignments = [assign(1, 7, 0, 20), assign(2, 8, 0, 20)];
    let one = [read(3, 7, 1, 2), read(3, 8, 5, 6)];
    let same = [read(4, 7, 1, 3), read(4, 8, 4, 7)];
    let opposite = [read(4, 8, 1, 3), read(4, 7, 4, 7)];
    assert_eq!(judge(&[&assignments[..], &one, &same].concat()), Ok(()));
    expect_broken(&[&assignments[..], &one, &opposite].concat());
}

#[test]
fn an_assignment_that_was_never_answered_may_never_take_effect() {
    let later = [assign(2, 8, 4, 5), read(2, 8, 6, 7), read(3, 8, 60, 70)];
    assert_eq!(judge(&[&[lost(1, 7, 0), read(2, 0, 2, 3)][..], &later].concat()), Ok(()));
}

#[test]
fn an_assignment_that_was_never_answered_takes_effect_late_and_once() {
    let before = [lost(1, 7, 0), assign(2, 8, 4, 5), read(2, 8, 6, 7)];
    assert_eq!(judge(&[&before[..], &[read(3, 7, 60, 70), read(3, 7, 80, 90)]].concat()), Ok(()));
    // Seen by one read, and not by a later one.
    expect_broken(&[&before[..], &[read(3, 7, 60, 70), read(3, 8, 80, 90)]].concat());
    // Overwritten, and there again.
    let overwritten = [read(3, 7, 60, 70), assign(2, 9, 80, 90), read(3, 7, 95, 99)];
    expect_broken(&[&before[..], &overwritten].concat());
}

#[test]
fn which_of_two_assignments_came_last_is_open_until_somebody_reads() {
    let both = [assign(1, 7, 0, 5), assign(2, 8, 1, 4)];
    for (first, second) in [(7, 8), (8, 7)] {
        let reads = [read(3, first, 10, 11), read(3, first, 20, 21)];
        assert_eq!(judge(&[&both[..], &reads].concat()), Ok(()));
        expect_broken(&[&both[..], &reads, &[read(4, second, 30, 31)]].concat());
    }
}

#[test]
fn what_is_too_much_to_search_is_unknown_and_later_pieces_are_judged_all_the_same() {
    let mut register = Register::new(0);
    // Any subset of them may have had its turn, with any of it last.
    let at_once: Vec<Operation> = (1..=40).map(|value| assign(value, value, 0, 100)).collect();
    match register.check(&at_once) {
        Err(Flaw::Unknown(what)) => assert!(what.starts_with("40 operations"), "{what}"),
        other => panic!("{other:?}"),
    }
    assert_eq!(register.check(&[read(1, 17, 200, 201)]), Ok(()));
    assert_matches!(register.check(&[read(1, 18, 300, 301)]), Err(Flaw::Broken(_)));
}

#[test]
fn a_row_with_an_unknown_piece_is_unknown_unless_another_is_broken() {
    let at_once = Vec::from_iter((1..=200).map(|value| assign(value, value, 0, 100)));
    let then = |value| judge(&[&at_once[..], &[read(1, value, 200, 201)]].concat());
    assert_matches!(then(17), Err(Flaw::Unknown(_)));
    assert_matches!(then(0), Err(Flaw::Broken(_)));
}

#[test]
fn a_write_after_a_restore_was_seen_must_stay() {
    let start =
        [(Create, 1, 2), (Write(1), 3, 4), (Replace(0), 5, 20), (Write(2), 10, 11), (Read(0), 21, 22)];
    assert!(holds(&start));
    assert!(!holds(&[&start[..], &[(Read(0), 6, 7)]].concat()));
}

#[test]
fn an_unknown_call_takes_effect_once_at_most() {
    let start =
        [(Create, 1, 2), (Replace(MISSING), 3, 0), (Read(0), 4, 5), (Read(MISSING), 6, 7), (Create, 8, 9)];
    assert!(holds(&start));
    assert!(!holds(&[&start[..], &[(Read(MISSING), 10, 11)]].concat()));
    assert!(!holds(&[(Write(1), 1, 2)]), "there is no table");
}

#[test]
fn hundreds_of_unknown_outcomes_hide_no_stale_read() {
    let mut calls = vec![(Create, 1, 2)];
    for value in 1..=200 {
        calls.extend(
            [Write(value), Replace(1000 + value % 20), Replace(MISSING), Create].map(|one| (one, 3, 0)),
        );
    }
    // Each lost write is seen late, between answered ones. Every tenth round also sees a restore and a drop.
    for value in 1..=200 {
        let at = 20 * value;
        calls.extend([(Write(2000 + value), at, at + 1), (Read(value), at + 2, at + 3)]);
        if value % 10 == 0 {
            calls.extend([(Read(1000 + value / 10 % 20), at + 4, at + 5), (Read(MISSING), at + 6, at + 7)]);
            calls.push((Read(0), at + 8, at + 9));
        }
    }
    assert!(holds(&calls));
    assert!(!holds(&[&calls[..], &[(Read(150), 5000, 5001)]].concat()));
}

#[test]
fn of_a_long_history_only_what_contradicts_itself_is_told() {
    // One assignment that takes long keeps all of it in one piece.
    let mut history = vec![assign(9, 1000, 0, 10_000)];
    for value in 1..=200 {
        let at = value * 20;
        history.extend([
            assign(1, value, at, at + 5),
            read(2, value, at + 4, at + 12),
            read(3, value, at + 8, at + 15),
        ]);
    }
    assert_eq!(pieces(history.clone()).len(), 1);
    assert_eq!(judge(&history), Ok(()));
    history.push(read(4, 150, 3500, 3501));
    history.sort_by_key(|operation| operation.called);
    let excerpt = smallest(&history, &Possible::new([0].into(), []));
    assert_eq!(excerpt.len(), 3, "{excerpt:?}");
    assert_eq!((excerpt[0].effect, excerpt[2].effect), (Write(150), Read(150)), "{excerpt:?}");
    assert!(excerpt[1].effect.value() > 150, "{excerpt:?}");
}

/// A call as it is drawn: the client, whether it assigns, the time before the call, until it takes effect, and until the answer, and what
/// becomes of the answer.
type Call = (usize, bool, u64, u64, u64, u8);

const CLIENTS: usize = 4;

fn calls() -> impl Strategy<Value = Vec<Call>> {
    let call = (0..CLIENTS, any::<bool>(), 0..20_u64, 0..10_u64, 0..10_u64, 0..16_u8);
    proptest::collection::vec(call, 16..80)
}

/// What clients see of a register that does one thing after the other.
fn execute(calls: &[Call]) -> Vec<Operation> {
    let (mut clocks, mut effects) = ([0_u64; CLIENTS], Vec::new());
    let mut history = Vec::new();
    for (at, &(client, is_assignment, pause, until_effect, until_answer, fate)) in calls.iter().enumerate() {
        let called = clocks[client] + pause;
        let effect = called + until_effect;
        clocks[client] = effect + until_answer;
        let value = at as u64 + 1;
        let is_lost = is_assignment && fate < 2;
        history.push(match (is_assignment, is_lost) {
            (true, true) => lost(client as u64, value, called),
            (true, false) => assign(client as u64, value, called, clocks[client]),
            (false, _) => read(client as u64, 0, called, clocks[client]),
        });
        // Of those that are lost one half takes effect, long after the client has given up.
        match (is_lost, fate) {
            (true, 0) => {}
            (true, _) => effects.push((effect + 10 * until_answer, at)),
            (false, _) => effects.push((effect, at)),
        }
    }
    effects.sort_unstable();
    let mut register = 0;
    for (_, at) in effects {
        match &mut history[at].effect {
            Read(value) => *value = register,
            write => register = write.value(),
        }
    }
    history
}

/// Reads, each with a value that was overwritten for good before it began.
fn stale_reads(history: &[Operation]) -> Vec<(usize, u64)> {
    let mut stale = Vec::new();
    for old in history.iter().filter(|operation| !operation.effect.is_read()) {
        let newer = history.iter().filter(|newer| !newer.effect.is_read() && newer.called > old.until());
        let Some(overwritten) = newer.map(Operation::until).min() else { continue };
        let later = |(_, read): &(usize, &Operation)| read.effect.is_read() && read.called > overwritten;
        stale.extend(history.iter().enumerate().filter(later).map(|(at, _)| (at, old.effect.value())));
    }
    stale
}

/// Tries all orders, with nothing remembered and nothing known of registers.
fn has_order(left: &[Operation], value: u64) -> bool {
    let may_come = |next: &Operation| left.iter().all(|other| other.until() >= next.called);
    left.iter().all(|operation| operation.answered.is_none())
        || left.iter().enumerate().any(|(at, next)| {
            let mut rest = left.to_vec();
            rest.remove(at);
            may_come(next) && next.effect.on(value).is_some_and(|value| has_order(&rest, value))
        })
}

/// Few operations at any times, which read anything.
fn anything() -> impl Strategy<Value = Vec<Operation>> {
    let drawn = (0..3_u8, 0..12_u64, 0..6_u64, 0..7_u64);
    proptest::collection::vec(drawn, 0..7).prop_map(|drawn| {
        let operation = |(at, (kind, called, takes, seen)): (usize, (u8, u64, u64, u64))| match kind {
            0 => assign(at as u64, at as u64 + 1, called, called + takes),
            1 if takes == 0 => lost(at as u64, at as u64 + 1, called),
            _ => read(at as u64, seen, called, called + takes),
        };
        drawn.into_iter().enumerate().map(operation).collect::<Vec<Operation>>()
    })
}

/// Few operations of every kind, on so few values that these return.
fn anything_with_tables() -> impl Strategy<Value = Vec<Operation>> {
    let drawn = (0..8_u8, 0..4_usize, 1..14_u64, 0..6_u64, 0..3_u8);
    let operation = |(kind, value, from, takes, fate): (u8, usize, u64, u64, u8)| {
        let value = [0, 1, 2, MISSING][value];
        let effect = match kind {
            0 => Create,
            1 | 2 => Replace(value),
            3 | 4 => Write(value % 3),
            _ => Read(value),
        };
        timed(&(effect, from, if fate == 0 { 0 } else { from + takes }))
    };
    proptest::collection::vec(drawn.prop_map(operation), 0..8)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(5000))]

    #[test]
    fn with_tables_too_the_search_finds_what_trying_all_orders_finds(history in anything_with_tables(), first in 0..2_u64) {
        let first = first * MISSING;
        let verdict = check(first, history.clone());
        prop_assert_eq!(matches!(verdict, Err(Flaw::Broken(_))), !has_order(&history, first), "{:?}", verdict);
        prop_assert!(!matches!(verdict, Err(Flaw::Unknown(_))));
    }
}

proptest! {
    #[test]
    fn what_clients_see_of_a_register_is_always_accepted(drawn in calls()) {
        let history = execute(&drawn);
        prop_assert_eq!(judge(&history), Ok(()), "{:?}", history);
    }

    #[test]
    fn a_read_that_is_made_stale_is_always_refused(drawn in calls(), which in any::<prop::sample::Index>()) {
        let mut history = execute(&drawn);
        let stale = stale_reads(&history);
        prop_assume!(!stale.is_empty());
        let (at, value) = stale[which.index(stale.len())];
        history[at].effect = Read(value);
        prop_assert!(matches!(judge(&history), Err(Flaw::Broken(_))), "read {}: {:?}", at, history);
    }

    #[test]
    fn the_search_finds_what_trying_all_orders_finds(history in anything()) {
        prop_assert_eq!(judge(&history).is_ok(), has_order(&history, 0), "{:?}", history);
    }
}
