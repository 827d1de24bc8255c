//! One row through a history of any length.
//!
//! Invariants:
//! - between two pieces, only the possible values and the calls that may still take effect are kept;
//! - a piece that is broken or unknown makes no later one look wrong.

use std::collections::BTreeSet;
use std::time::Duration;

use super::search::Possible;
use super::{Effect, Operation, excerpt};

/// Steps of the search for one piece. They take under a second, and at most about 100 MiB.
const WORK_MAX: usize = 2_000_000;
/// A long piece gets this many more for each operation.
const WORK_PER_OPERATION: usize = 100;

/// Cuts a history at the moments at which no call awaits its answer. Each piece is in the order of the calls.
pub(crate) fn pieces(mut history: Vec<Operation>) -> Vec<Vec<Operation>> {
    history.sort_by_key(|operation| operation.called);
    let mut pieces: Vec<Vec<Operation>> = Vec::new();
    let mut last_answer = Duration::ZERO;
    for operation in history {
        match pieces.last_mut() {
            Some(piece) if operation.called <= last_answer => piece.push(operation),
            _ => pieces.push(vec![operation]),
        }
        // `Register` carries a call without an answer into the later pieces.
        last_answer = last_answer.max(operation.answered.unwrap_or(operation.called));
    }
    pieces
}

/// Checks the complete history of a row that has the value `first` at the beginning.
///
/// # Errors
/// The first broken piece, or else the first unknown one.
pub(crate) fn check(first: u64, history: Vec<Operation>) -> Result<(), Flaw> {
    let (mut register, mut verdict) = (Register::new(first), Ok(()));
    for piece in pieces(history) {
        match register.check(&piece) {
            broken @ Err(Flaw::Broken(_)) => return broken,
            other => verdict = verdict.and(other),
        }
    }
    verdict
}

/// Why a history does not count as linearizable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Flaw {
    /// No order explains it.
    Broken(String),
    /// The search was aborted.
    Unknown(String),
}

/// What is known of a row between two pieces.
#[derive(Debug)]
pub(crate) struct Register {
    possible: Possible,
    /// For messages: the calls that set the possible values, and the unsettled ones.
    earlier: Vec<Operation>,
}

impl Register {
    pub(crate) fn new(value: u64) -> Self {
        Register { possible: Possible::new([value].into(), []), earlier: Vec::new() }
    }

    /// Checks the next piece.
    ///
    /// # Errors
    /// What is wrong with it. The next pieces can still be checked.
    pub(crate) fn check(&mut self, piece: &[Operation]) -> Result<(), Flaw> {
        let budget = WORK_MAX + WORK_PER_OPERATION * piece.len();
        let (possible, verdict) = match self.possible.after(piece, &mut { budget }) {
            Some(after) if !after.values().is_empty() => (after, Ok(())),
            Some(_) => {
                let excerpt = excerpt::tell(piece, &self.possible, &self.earlier);
                (self.guess_after(piece), Err(Flaw::Broken(excerpt)))
            }
            None => (self.guess_after(piece), Err(Flaw::Unknown(too_much(piece, budget)))),
        };
        let values = possible.values();
        self.earlier.extend(piece.iter().filter(|operation| !operation.effect.is_read()));
        self.earlier.retain(|Operation { effect, answered, .. }| {
            values.contains(&effect.value()) || (answered.is_none() && possible.is_unsettled(*effect))
        });
        self.possible = possible;
        verdict
    }

    /// Everything that may be possible after `piece`, by its times alone.
    fn guess_after(&self, piece: &[Operation]) -> Possible {
        let changes = piece.iter().filter(|operation| !operation.effect.is_read());
        let (answered, unsettled): (Vec<&Operation>, Vec<_>) =
            changes.partition(|operation| operation.answered.is_some());
        let overwrites = answered.iter().filter(|operation| operation.effect != Effect::Create);
        let last_call = overwrites.map(|operation| operation.called).max();
        let last = answered.iter().filter(|operation| Some(operation.until()) >= last_call);
        let mut values = BTreeSet::from_iter(last.map(|operation| operation.effect.value()));
        if last_call.is_none() {
            values.extend(self.possible.values());
        }
        Possible::new(values, self.possible.unsettled().chain(unsettled.iter().map(|one| one.effect)))
    }
}

fn too_much(piece: &[Operation], budget: usize) -> String {
    let at = |moment: Option<Duration>| moment.unwrap_or_default().as_secs_f64();
    let from = at(piece.first().map(|operation| operation.called));
    let to = at(piece.iter().filter_map(|operation| operation.answered).max());
    format!(
        "{} operations from {from:.4} to {to:.4} s: too many overlap for a linearizability check of \
         {budget} steps",
        piece.len()
    )
}
