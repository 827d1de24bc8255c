//! Why no order explains a history: a few of its operations that contradict each other.
//!
//! Invariant: an order for the whole history would be one for the excerpt. So a read is left out alone, or a value with the calls
//! that set and read it. Where the table may be missing, the calls that create, replace or drop it all stay.

use std::collections::BTreeSet;

use super::operation::shown;
use super::search::Possible;
use super::{Effect, MISSING, Operation};

/// When it is used up, the excerpt is longer than it need be.
const WORK_MAX: usize = 2_000_000;
/// More values at the beginning say nothing.
const VALUES_TOLD_MAX: usize = 5;

/// The message for `history`, which no order explains. `earlier` has the calls that `before` comes from.
pub(super) fn tell(history: &[Operation], before: &Possible, earlier: &[Operation]) -> String {
    let (excerpt, held) = (smallest(history, before), before.values());
    let value = |value: &u64| match earlier.iter().rfind(|operation| operation.effect.value() == *value) {
        Some(operation) => format!("{} ({operation})", shown(*value)),
        None => shown(*value),
    };
    let mut values: Vec<String> = held.iter().take(VALUES_TOLD_MAX).map(value).collect();
    if held.len() > VALUES_TOLD_MAX {
        values.push(format!("{} others", held.len() - VALUES_TOLD_MAX));
    }
    let matters = |effect: Effect| match effect {
        Effect::Write(value) => excerpt.iter().any(|operation| operation.effect == Effect::Read(value)),
        _ => true,
    };
    let unsettled = earlier
        .iter()
        .filter(|one| one.answered.is_none() && before.is_unsettled(one.effect) && matters(one.effect));
    let lines = Vec::from_iter(unsettled.chain(&excerpt).map(Operation::to_string));
    format!("it held {}, and then no order explains\n  {}", values.join(" or "), lines.join("\n  "))
}

/// Leaves out whatever can be left out, in the order of the calls.
pub(super) fn smallest(history: &[Operation], before: &Possible) -> Vec<Operation> {
    let mut work = WORK_MAX;
    let mut is_wrong = |rest: &[Operation]| {
        work = work.saturating_sub(rest.len());
        work > 0 && before.after(rest, &mut work).is_some_and(|after| after.values().is_empty())
    };
    let effects = history.iter().map(|operation| operation.effect);
    let may_be_missing = before.values().contains(&MISSING)
        || before.unsettled().chain(effects.clone()).any(|effect| effect == Effect::Replace(MISSING));
    let mut excerpt = history.to_vec();
    for value in BTreeSet::from_iter(effects.map(Effect::value)) {
        let stays = |effect: Effect| {
            effect.value() != value
                || (may_be_missing && matches!(effect, Effect::Create | Effect::Replace(_)))
        };
        let rest = Vec::from_iter(excerpt.iter().copied().filter(|operation| stays(operation.effect)));
        if is_wrong(&rest) {
            excerpt = rest;
        }
    }
    for at in (0..excerpt.len()).rev() {
        let mut rest = excerpt.clone();
        if rest.remove(at).effect.is_read() && is_wrong(&rest) {
            excerpt = rest;
        }
    }
    excerpt
}
