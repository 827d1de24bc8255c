//! The promises, and what was found out about each.
//!
//! Invariants:
//! - a promise that was never put to the test is unknown, not held;
//! - what is broken stays broken, whatever is found later.

mod damage;
mod leaks;
mod liveness;
mod rows;

use std::collections::BTreeMap;
use std::fmt;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub(crate) use damage::check_damage;
pub(crate) use leaks::{Calm, Trend};
pub(crate) use liveness::{Healed, await_healing, await_standstill};
pub(crate) use rows::{check_replicas, check_sums};

/// Of each promise so many messages are kept: the first tell most.
const MESSAGES_MAX: usize = 10;

/// What a cluster owes, whatever happens to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Promise {
    /// Every acknowledged push is in the table, once.
    Sums,
    /// A client reads what it was told, also while things break.
    Reads,
    /// What clients are told of a row can have happened one after the other, each call between its beginning and its end.
    Order,
    /// What followers tell is not older than was asked for.
    Staleness,
    /// Replicas are bit-identical at the same index, and keep what they have.
    Replicas,
    /// Mended, it goes on by itself, and soon.
    Liveness,
    /// No server ends that nobody ended.
    Processes,
    /// Servers do not take more and more.
    Leaks,
    /// What was asked for has happened.
    Coverage,
    /// What the user trains meanwhile comes to its end.
    Training,
}

impl Promise {
    /// Those that every run is about.
    pub(crate) const ALWAYS: [Promise; 9] = [
        Promise::Sums,
        Promise::Reads,
        Promise::Order,
        Promise::Staleness,
        Promise::Replicas,
        Promise::Liveness,
        Promise::Processes,
        Promise::Leaks,
        Promise::Coverage,
    ];
}

impl fmt::Display for Promise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Promise::Sums => "sums",
            Promise::Reads => "reads",
            Promise::Order => "order",
            Promise::Staleness => "staleness",
            Promise::Replicas => "replicas",
            Promise::Liveness => "liveness",
            Promise::Processes => "processes",
            Promise::Leaks => "leaks",
            Promise::Coverage => "coverage",
            Promise::Training => "training",
        })
    }
}

/// What a run says in the end, and what is said of each promise.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Verdict {
    /// Put to the test, and held.
    Valid,
    /// Broken.
    Invalid,
    /// Not put to the test as it was to be.
    #[default]
    Unknown,
}

impl Verdict {
    pub(crate) fn exit_code(self) -> u8 {
        match self {
            Verdict::Valid => 0,
            Verdict::Invalid => 1,
            Verdict::Unknown => 3,
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Verdict::Valid => "valid",
            Verdict::Invalid => "invalid",
            Verdict::Unknown => "unknown",
        })
    }
}

/// What was found out about one promise.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Findings {
    /// How often it was tested and held.
    pub(crate) held: u64,
    pub(crate) broken: Vec<String>,
    pub(crate) unknown: Vec<String>,
}

impl Findings {
    pub(crate) fn verdict(&self) -> Verdict {
        if !self.broken.is_empty() {
            Verdict::Invalid
        } else if self.held == 0 || !self.unknown.is_empty() {
            Verdict::Unknown
        } else {
            Verdict::Valid
        }
    }
}

/// How much was compared, and how much of it was wrong.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Compared {
    /// Rows, with the sums of what was acknowledged, in the end.
    pub(crate) rows: usize,
    /// Of these, rows that lack an acknowledged push, or have one twice.
    pub(crate) rows_wrong: usize,
    /// Replicas, with the others of their shard, after each round.
    pub(crate) replicas: usize,
    pub(crate) replicas_different: usize,
}

/// Everything that was found out; written by whoever finds something.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    found: Mutex<BTreeMap<Promise, Findings>>,
    compared: Mutex<Compared>,
}

impl Checks {
    pub(crate) fn held(&self, promise: Promise) {
        self.held_times(promise, 1);
    }

    pub(crate) fn held_times(&self, promise: Promise, times: u64) {
        self.found.lock().entry(promise).or_default().held += times;
    }

    pub(crate) fn broken(&self, promise: Promise, what: String) {
        note(&mut self.found.lock().entry(promise).or_default().broken, what);
    }

    pub(crate) fn unknown(&self, promise: Promise, what: String) {
        note(&mut self.found.lock().entry(promise).or_default().unknown, what);
    }

    fn compared_rows(&self, rows: usize, wrong: usize) {
        let mut compared = self.compared.lock();
        compared.rows += rows;
        compared.rows_wrong += wrong;
    }

    fn compared_replicas(&self, replicas: usize, different: usize) {
        let mut compared = self.compared.lock();
        compared.replicas += replicas;
        compared.replicas_different += different;
    }

    pub(crate) fn compared(&self) -> Compared {
        *self.compared.lock()
    }

    /// Whether there is something that no later test can make good.
    pub(crate) fn is_broken(&self) -> bool {
        self.found.lock().values().any(|findings| !findings.broken.is_empty())
    }

    /// Of every promise that the run is about, also of those that nobody tested.
    pub(crate) fn findings(&self) -> BTreeMap<Promise, Findings> {
        let mut found = self.found.lock().clone();
        for promise in Promise::ALWAYS {
            found.entry(promise).or_default();
        }
        found
    }
}

fn note(messages: &mut Vec<String>, what: String) {
    // What is found again after the next round is told once.
    if messages.len() < MESSAGES_MAX && !messages.contains(&what) {
        messages.push(what);
    }
}

/// Of all promises together: one that is broken decides, then one that is unknown.
pub(crate) fn verdict(findings: &BTreeMap<Promise, Findings>) -> Verdict {
    let verdicts: Vec<Verdict> = findings.values().map(Findings::verdict).collect();
    let worst = [Verdict::Invalid, Verdict::Unknown].into_iter().find(|worst| verdicts.contains(worst));
    worst.unwrap_or(Verdict::Valid)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all_held() -> Checks {
        let checks = Checks::default();
        for promise in Promise::ALWAYS {
            checks.held(promise);
        }
        checks
    }

    #[test]
    fn only_what_was_tested_is_valid() {
        assert_eq!(verdict(&all_held().findings()), Verdict::Valid);
        let checks = Checks::default();
        checks.held(Promise::Sums);
        assert_eq!(verdict(&checks.findings()), Verdict::Unknown);
    }

    #[test]
    fn a_training_counts_when_there_was_one() {
        let checks = all_held();
        assert!(!checks.findings().contains_key(&Promise::Training));
        checks.unknown(Promise::Training, "none came to its end".into());
        assert_eq!(verdict(&checks.findings()), Verdict::Unknown);
    }

    #[test]
    fn a_broken_promise_outweighs_an_unknown_one() {
        let checks = all_held();
        checks.unknown(Promise::Coverage, "too few kills".into());
        assert_eq!(verdict(&checks.findings()), Verdict::Unknown);
        checks.broken(Promise::Sums, "a row".into());
        checks.held(Promise::Sums);
        assert_eq!(verdict(&checks.findings()), Verdict::Invalid);
        assert!(checks.is_broken());
    }
}
