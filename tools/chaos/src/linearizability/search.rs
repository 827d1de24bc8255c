//! The search for orders that explain a history.
//!
//! It goes through the answers in time, and keeps every state that some order of the calls so far leads to. A call takes effect
//! only when an answer forces it or a call that follows it. These rules keep the states few, and lose no order:
//!
//! - A read that fits the value takes effect at once.
//! - A value that will still be read is not overwritten, unless some call can set it again.
//! - Calls with an unknown outcome never expire, so they are only counted, by effect. Of two otherwise equal states, the one that
//!   has used fewer of them can do all that the other can.
//! - A write with an unknown outcome takes effect only directly before a read of its value.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{Effect, Operation};

/// Counts are never zero.
type Counts = BTreeMap<Effect, usize>;

/// What is possible after some calls.
#[derive(Debug, Clone)]
pub(super) struct Possible {
    /// Empty if no order explains the calls.
    states: Vec<State>,
    /// Calls with an unknown outcome, except those that every state has used.
    unsettled: Counts,
}

#[derive(Debug, Clone)]
struct State {
    value: u64,
    /// The open calls that have taken effect, as one bit for each slot.
    done: u128,
    /// The unsettled calls that have taken effect.
    used: Counts,
}

impl Possible {
    /// The row has one of `values`, and each of the `unsettled` effects may still happen.
    pub(super) fn new(values: BTreeSet<u64>, unsettled: impl IntoIterator<Item = Effect>) -> Self {
        let states = values.into_iter().map(|value| State { value, done: 0, used: Counts::new() }).collect();
        let mut possible = Possible { states, unsettled: Counts::new() };
        unsettled.into_iter().for_each(|effect| add(&mut possible.unsettled, effect));
        possible
    }

    pub(super) fn values(&self) -> BTreeSet<u64> {
        self.states.iter().map(|state| state.value).collect()
    }

    pub(super) fn is_unsettled(&self, effect: Effect) -> bool {
        self.unsettled.contains_key(&effect)
    }

    pub(super) fn unsettled(&self) -> impl Iterator<Item = Effect> {
        self.unsettled.iter().flat_map(|(effect, count)| std::iter::repeat_n(*effect, *count))
    }

    /// What is possible after `history`, which begins when all earlier answers are in. Each step costs one of `work`. `None` if
    /// that runs out, or if more than 128 calls await their answers at once.
    pub(super) fn after(&self, history: &[Operation], work: &mut usize) -> Option<Self> {
        let mut search = Search { possible: self.clone(), open: Vec::new(), to_come: Counts::new(), work };
        let mut events = Vec::new();
        for (at, operation) in history.iter().enumerate() {
            if operation.answered.is_some() || !operation.effect.is_read() {
                add(&mut search.to_come, operation.effect);
                events.push((operation.called, false, at));
                events.extend(operation.answered.map(|answered| (answered, true, at)));
            }
        }
        // Equal times are no order, so calls come before answers.
        events.sort_unstable();
        let mut slots = vec![0; history.len()];
        for (_, is_answer, at) in events {
            if is_answer {
                search.answer(slots[at])?;
                if search.possible.states.is_empty() {
                    break;
                }
                continue;
            }
            let Operation { effect, answered, .. } = history[at];
            remove(&mut search.to_come, effect);
            match answered {
                Some(_) => slots[at] = search.call(effect)?,
                None => add(&mut search.possible.unsettled, effect),
            }
        }
        Some(search.possible)
    }

    /// Forgets the unsettled calls that have taken effect in every state.
    fn settle(&mut self) {
        let Some(first) = self.states.first().map(|state| state.used.clone()) else { return };
        for effect in first.into_keys() {
            while self.states.iter().all(|state| state.used.contains_key(&effect)) {
                self.states.iter_mut().for_each(|state| remove(&mut state.used, effect));
                remove(&mut self.unsettled, effect);
            }
        }
    }
}

struct Search<'a> {
    possible: Possible,
    /// The calls that await their answers, by slot.
    open: Vec<Option<Effect>>,
    /// The calls that have not begun.
    to_come: Counts,
    work: &'a mut usize,
}

impl Search<'_> {
    /// Returns the call's slot.
    fn call(&mut self, effect: Effect) -> Option<usize> {
        let slot = self.open.iter().position(Option::is_none).unwrap_or(self.open.len());
        self.open.resize(self.open.len().max(slot + 1), None);
        self.open[slot] = Some(effect);
        (slot < u128::BITS as usize).then_some(slot)
    }

    /// Lets the call in `slot` take effect in each state, after any of the other calls that have begun.
    fn answer(&mut self, slot: usize) -> Option<()> {
        // Breadth first, so that a state comes before those that it makes redundant.
        let mut left = VecDeque::from(std::mem::take(&mut self.possible.states));
        let (mut seen, mut ends) = (States::default(), States::default());
        while let Some(mut state) = left.pop_front() {
            let reads = self.waiting(&state).filter(|(_, effect)| *effect == Effect::Read(state.value));
            state.done = reads.fold(state.done, |done, (read, _)| done | (1 << read));
            if state.done & (1 << slot) != 0 {
                state.done &= !(1 << slot);
                ends.insert(&state, self.work)?;
            } else if seen.insert(&state, self.work)? {
                let next = self.successors(&state);
                *self.work = self.work.checked_sub(next.len())?;
                left.extend(next);
            }
        }
        self.open[slot] = None;
        self.possible.states = ends.into_states();
        self.possible.settle();
        Some(())
    }

    /// The open calls that have not taken effect in `state`, with their slots.
    fn waiting(&self, state: &State) -> impl Iterator<Item = (usize, Effect)> {
        let slots = self.open.iter().enumerate().filter(|(slot, _)| state.done & (1 << slot) == 0);
        slots.filter_map(|(slot, effect)| Some((slot, (*effect)?)))
    }

    fn has_unused(&self, state: &State, effect: Effect) -> bool {
        self.possible.unsettled.get(&effect) > state.used.get(&effect)
    }

    /// Whether a later read needs the value, and no call is left that could set it again.
    fn must_keep_value(&self, state: &State) -> bool {
        let sources = [Effect::Write(state.value), Effect::Replace(state.value), Effect::Create];
        let is_left = |source: Effect| {
            self.to_come.contains_key(&source)
                || self.has_unused(state, source)
                || self.waiting(state).any(|(_, effect)| effect == source)
        };
        self.to_come.contains_key(&Effect::Read(state.value))
            && !sources.into_iter().filter(|source| source.value() == state.value).any(is_left)
    }

    fn successors(&self, state: &State) -> Vec<State> {
        let must_keep = self.must_keep_value(state);
        let after = |effect: Effect| {
            let value = effect.on(state.value).filter(|value| !must_keep || *value == state.value)?;
            Some(State { value, ..state.clone() })
        };
        let mut unsettled =
            Vec::from_iter(self.possible.unsettled.range(..Effect::Write(0)).map(|(effect, _)| *effect));
        let mut next = Vec::new();
        for (slot, effect) in self.waiting(state) {
            match effect {
                Effect::Read(value) => unsettled.push(Effect::Write(value)),
                _ => next.extend(after(effect).map(|new| State { done: new.done | (1 << slot), ..new })),
            }
        }
        for effect in unsettled.into_iter().filter(|effect| self.has_unused(state, *effect)) {
            if let Some(mut new) = after(effect) {
                add(&mut new.used, effect);
                next.push(new);
            }
        }
        next
    }
}

/// The `used` counts of states, by their `value` and `done`. None includes another.
#[derive(Default)]
struct States(BTreeMap<(u64, u128), Vec<Counts>>);

impl States {
    /// Returns whether the state allows anything new, or `None` if `work` runs out.
    fn insert(&mut self, state: &State, work: &mut usize) -> Option<bool> {
        let known = self.0.entry((state.value, state.done)).or_default();
        *work = work.checked_sub(known.len().saturating_sub(1))?;
        if known.iter().any(|used| includes(&state.used, used)) {
            return Some(false);
        }
        known.retain(|used| !includes(used, &state.used));
        known.push(state.used.clone());
        Some(true)
    }

    fn into_states(self) -> Vec<State> {
        let states = |((value, done), all): (_, Vec<Counts>)| {
            all.into_iter().map(move |used| State { value, done, used })
        };
        self.0.into_iter().flat_map(states).collect()
    }
}

fn includes(more: &Counts, fewer: &Counts) -> bool {
    fewer.iter().all(|(effect, count)| more.get(effect) >= Some(count))
}

fn add(counts: &mut Counts, effect: Effect) {
    *counts.entry(effect).or_default() += 1;
}

fn remove(counts: &mut Counts, effect: Effect) {
    if let Some(count) = counts.remove(&effect).filter(|count| *count > 1) {
        counts.insert(effect, count - 1);
    }
}
