//! One register through a history of any length.
//!
//! Invariants:
//! - between two pieces nothing is kept but what the register may hold, and the assignments that may still take effect;
//! - what is not known is taken for possible: a piece that was too much to search makes no later one look wrong.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Operation, excerpt, search};

/// Configurations that are tried for one piece: a second's work at the most, and some tens of MiB.
const WORK_MAX: usize = 100_000;

/// Cuts a history at the moments at which nobody was under way. Each piece is in the order of the calls.
pub(crate) fn pieces(mut history: Vec<Operation>) -> Vec<Vec<Operation>> {
    history.sort_by_key(|operation| operation.called);
    let mut pieces: Vec<Vec<Operation>> = Vec::new();
    let mut last_answer = Duration::ZERO;
    for operation in history {
        match pieces.last_mut() {
            Some(piece) if operation.called <= last_answer => piece.push(operation),
            _ => pieces.push(vec![operation]),
        }
        // Who is never answered is under way for ever: `Register::check` takes care of that.
        last_answer = last_answer.max(operation.answered.unwrap_or(operation.called));
    }
    pieces
}

/// Why a piece of a history does not count as linearizable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Flaw {
    /// It is not.
    Broken(String),
    /// The search was given up.
    Unknown(String),
}

/// What is known of a register between two pieces.
#[derive(Debug)]
pub(crate) struct Register {
    /// It holds one of these.
    values: BTreeSet<u64>,
    /// Where these come from, to be told when something is wrong.
    assigned: Vec<Operation>,
    /// Assignments that nobody has seen and of which nobody knows what became, in the order of the calls.
    pending: Vec<Operation>,
}

impl Register {
    pub(crate) fn new(value: u64) -> Self {
        Register { values: BTreeSet::from([value]), assigned: Vec::new(), pending: Vec::new() }
    }

    /// Judges the next piece, and forgets it.
    ///
    /// # Errors
    /// What is wrong with it. The next pieces can be judged all the same.
    pub(crate) fn check(&mut self, piece: Vec<Operation>) -> Result<(), Flaw> {
        let reads = piece.iter().filter(|operation| !operation.is_assignment());
        let read: BTreeSet<u64> = reads.map(|operation| operation.value).collect();
        // A pending assignment that was read has taken effect by then. One that was not may as well do so later, or never.
        let has_happened =
            |operation: &Operation| operation.answered.is_some() || read.contains(&operation.value);
        let earlier = std::mem::take(&mut self.pending);
        let (history, pending): (Vec<Operation>, Vec<Operation>) =
            earlier.into_iter().chain(piece).partition(has_happened);
        self.pending = pending;

        let mut work = WORK_MAX;
        let flaw = match search::ends(&history, &self.values, &mut work) {
            Some(ends) if !ends.is_empty() => {
                self.hold(ends, &history);
                return Ok(());
            }
            Some(_) => Flaw::Broken(excerpt::tell(&history, &self.values, &self.assigned)),
            None => Flaw::Unknown(too_much(&history)),
        };
        self.hold(possible_ends(&history, &self.values), &history);
        Err(flaw)
    }

    fn hold(&mut self, values: BTreeSet<u64>, history: &[Operation]) {
        let known = std::mem::take(&mut self.assigned).into_iter().chain(history.iter().copied());
        let is_held = |operation: &Operation| operation.is_assignment() && values.contains(&operation.value);
        self.assigned = known.filter(is_held).collect();
        self.values = values;
    }
}

fn too_much(history: &[Operation]) -> String {
    let at = |moment: Option<Duration>| moment.unwrap_or_default().as_secs_f64();
    let from = at(history.first().map(|operation| operation.called));
    let to = at(history.iter().filter_map(|operation| operation.answered).max());
    format!(
        "{} operations from {from:.4} to {to:.4} s: the linearizability check was inconclusive after \
         {WORK_MAX} steps",
        history.len()
    )
}

/// What the register may hold after `history` as far as the times alone tell: what was assigned last, or at the same time as that.
fn possible_ends(history: &[Operation], before: &BTreeSet<u64>) -> BTreeSet<u64> {
    let assignments = || history.iter().filter(|operation| operation.is_assignment());
    let Some(last_call) = assignments().map(|operation| operation.called).max() else {
        return before.clone();
    };
    assignments()
        .filter(|operation| operation.until() >= last_call)
        .map(|operation| operation.value)
        .collect()
}
