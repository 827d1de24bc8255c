//! Whether the calls on one row are linearizable, when values can return and the row's table can be missing.
//!
//! It goes through the answers in time, and keeps every state that some order of the calls so far leads to.

use std::collections::{BTreeSet, HashSet};
use std::fmt;

use super::{NEVER, Time, Window};

/// The value of a row whose table does not exist.
pub(crate) const MISSING: u64 = u64::MAX;
/// Beyond this many states at once, the rest of a row's calls is not checked.
const STATES_MAX: usize = 20_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    Read(u64),
    /// Needs the table. No other write has the same value.
    Write(u64),
    /// A restore, a drop or a step.
    Replace(u64),
    /// Leaves an existing table as it is.
    Create,
    /// It was refused.
    Nothing,
}

impl Effect {
    fn on(self, value: u64) -> Option<u64> {
        match self {
            Effect::Read(read) => (read == value).then_some(value),
            Effect::Write(new) => (value != MISSING).then_some(new),
            Effect::Replace(new) => Some(new),
            Effect::Create => Some(if value == MISSING { 0 } else { value }),
            Effect::Nothing => Some(value),
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Call {
    pub(crate) by: &'static str,
    pub(crate) effect: Effect,
    /// It ends with `NEVER` if the outcome is unknown. The call may then take effect at any later time.
    pub(crate) window: Window,
}

impl fmt::Debug for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Call { by, effect, window: Window { from, to } } = self;
        write!(f, "{effect:?} by {by} from {from:.4?} to {:.4?}", (*to != NEVER).then_some(to))
    }
}

/// The row's value, and the open calls that have taken effect.
type State = (u64, BTreeSet<usize>);

/// Checks a row that is missing at first.
pub(crate) fn check(calls: &[Call]) -> Result<(), String> {
    let is_read = |value| calls.iter().any(|call| call.effect == Effect::Read(value));
    let matters = |call: &&Call| match call.effect {
        Effect::Write(value) => call.window.to != NEVER || is_read(value),
        effect => effect != Effect::Nothing,
    };
    let calls: Vec<Call> = calls.iter().filter(matters).copied().collect();
    let edges = |(at, call): (usize, &Call)| [(call.window.from, false, at), (call.window.to, true, at)];
    let mut events: Vec<(Time, bool, usize)> = calls.iter().enumerate().flat_map(edges).collect();
    events.sort_unstable();
    let (mut open, mut states) = (BTreeSet::new(), HashSet::from([(MISSING, BTreeSet::new())]));
    for (_, is_answer, at) in events.into_iter().take_while(|(time, ..)| *time != NEVER) {
        if !is_answer {
            open.insert(at);
            continue;
        }
        let Some(next) = after_answer(&calls, &open, &states, at) else { break };
        if next.is_empty() {
            let values = BTreeSet::from_iter(states.iter().map(|(value, _)| *value));
            let others = Vec::from_iter(open.iter().filter(|other| **other != at).map(|other| calls[*other]));
            return Err(format!(
                "no order explains {:.3?}: it held {values:?}, during {others:.3?}",
                calls[at]
            ));
        }
        open.remove(&at);
        states = next;
    }
    Ok(())
}

/// The states once call `answered` has taken effect, after any of the other open calls. `None` if there are too many.
fn after_answer(
    calls: &[Call],
    open: &BTreeSet<usize>,
    states: &HashSet<State>,
    answered: usize,
) -> Option<HashSet<State>> {
    let (mut left, mut seen, mut ends) =
        (Vec::from_iter(states.iter().cloned()), HashSet::new(), HashSet::new());
    while let Some((value, mut done)) = left.pop() {
        // A read that fits now loses nothing by taking effect now.
        done.extend(open.iter().filter(|at| calls[**at].effect == Effect::Read(value)));
        if done.remove(&answered) {
            ends.insert((value, done));
        } else if seen.insert((value, done.clone())) {
            for at in open.difference(&done) {
                left.extend(
                    calls[*at].effect.on(value).map(|new| (new, done.iter().chain([at]).copied().collect())),
                );
            }
        }
        if seen.len() > STATES_MAX {
            return None;
        }
    }
    Some(ends)
}

#[cfg(test)]
mod tests {
    use super::Effect::{Create, Read, Replace, Write};
    use super::*;

    /// An end of 0 is unknown.
    fn holds(calls: &[(Effect, u64, u64)]) -> bool {
        let time = |seconds| if seconds == 0 { NEVER } else { Time::from_secs(seconds) };
        let call = |&(effect, from, to): &_| Call {
            by: "",
            effect,
            window: Window { from: time(from), to: time(to) },
        };
        check(&calls.iter().map(call).collect::<Vec<_>>()).is_ok()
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
        let start = [
            (Create, 1, 2),
            (Replace(MISSING), 3, 0),
            (Read(0), 4, 5),
            (Read(MISSING), 6, 7),
            (Create, 8, 9),
        ];
        assert!(holds(&start));
        assert!(!holds(&[&start[..], &[(Read(MISSING), 10, 11)]].concat()));
        assert!(!holds(&[(Write(1), 1, 2)]), "there is no table");
    }
}
