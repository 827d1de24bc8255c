//! The result of an exploration.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use serde::Serialize;

use super::finding::Finding;
use super::history::History;
use super::order::{RowChecks, UNKNOWN_PERCENT_MAX};
use super::pairs::Pairs;
use crate::checks::Verdict;
use crate::report::table;

/// The JSON report lists all.
const UNKNOWN_ROWS_SHOWN: usize = 10;

/// Fields are added, never renamed.
#[derive(Debug, Default, Serialize)]
pub(super) struct Report {
    pub(super) verdict: Verdict,
    /// Of the first history.
    pub(super) seed: u64,
    pub(super) seconds: f64,
    /// That ran to their end or to a finding.
    pub(super) histories: u64,
    /// How often each kind took effect.
    pub(super) operations: BTreeMap<String, u64>,
    /// Tables compared with the model.
    pub(super) comparisons: u64,
    pub(super) linearizability: RowChecks,
    /// Histories that ended before their closing checks, because too much was lost for an unsafe recovery.
    pub(super) cut_short: u64,
    pub(super) longest_healing_s: f64,
    pub(super) pairs: Coverage,
    pub(super) findings: Vec<Failure>,
    /// Why histories could not be run.
    pub(super) errors: Vec<String>,
    pub(super) is_simulated: bool,
    /// Of each simulated execution, by seed. Equal digests mean that the same threads ran at the same times.
    pub(super) digests: BTreeMap<u64, String>,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Coverage {
    pub(super) total: usize,
    pub(super) uncovered: Vec<(&'static str, &'static str)>,
    #[serde(flatten)]
    pub(super) met: Pairs,
}

#[derive(Debug, Serialize)]
pub(super) struct Failure {
    #[serde(flatten)]
    pub(super) finding: Finding,
    /// The shortest history that is known to fail in this way.
    pub(super) history: History,
    /// The saved history that repeats it.
    pub(super) file: PathBuf,
    /// The servers' data and logs from its run.
    pub(super) kept: PathBuf,
}

impl Report {
    /// Sets the verdict.
    pub(super) fn conclude(&mut self, requires_pairs: bool) {
        let is_complete = self.histories > 0
            && self.errors.is_empty()
            && self.linearizability.is_conclusive()
            && (!requires_pairs || self.pairs.uncovered.is_empty());
        self.verdict = match (self.findings.is_empty(), is_complete) {
            (false, _) => Verdict::Invalid,
            (true, false) => Verdict::Unknown,
            (true, true) => Verdict::Valid,
        };
    }
}

impl Coverage {
    pub(super) fn covered(&self) -> usize {
        self.total - self.uncovered.len()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report { verdict, seed, histories, pairs, .. } = self;
        writeln!(
            f,
            "{verdict}: {histories} histories from seed {seed}, {:.1} minutes\n",
            self.seconds / 60.0
        )?;
        let RowChecks { rows, unknown } = &self.linearizability;
        let counts = [
            ("histories cut short", self.cut_short.to_string()),
            ("operations that took effect", self.operations.values().sum::<u64>().to_string()),
            ("tables compared with the model", self.comparisons.to_string()),
            ("rows checked for linearizability", rows.to_string()),
            ("of these, unknown", unknown.len().to_string()),
            ("longest time to become healthy", format!("{:.1} s", self.longest_healing_s)),
            ("pairs covered", format!("{} of {}", pairs.covered(), pairs.total)),
            ("of these, by overlap", pairs.met.overlaps().to_string()),
            ("findings", self.findings.len().to_string()),
        ];
        write!(f, "{}", table(["COUNTED", "TIMES"], counts.map(|(what, times)| [what.to_owned(), times])))?;
        if !pairs.uncovered.is_empty() {
            let rows = pairs.uncovered.chunk_by(|one, next| one.0 == next.0).map(|pairs| {
                [pairs[0].0.to_owned(), pairs.iter().map(|pair| pair.1).collect::<Vec<&str>>().join(", ")]
            });
            write!(f, "\n\n{}", table(["OPERATION", "NOT YET COVERED WITH"], rows))?;
        }
        if !self.linearizability.is_conclusive() {
            write!(
                f,
                "\n\nthe linearizability of {} of {rows} rows is unknown; a valid run needs less than {UNKNOWN_PERCENT_MAX}%",
                unknown.len()
            )?;
        }
        for row in unknown.iter().take(UNKNOWN_ROWS_SHOWN) {
            write!(f, "\n\nunknown: {row}")?;
        }
        for Failure { finding, history, file, kept } in &self.findings {
            write!(f, "\n\n{finding}\n{history}\nlogs: {}", kept.display())?;
            let simulate = if self.is_simulated { " --simulate" } else { "" };
            write!(f, "\nrepeat: evershard-chaos explore{simulate} --history {}", file.display())?;
        }
        self.errors.iter().try_for_each(|error| write!(f, "\n\nnot run: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::linearizability::{Effect, Operation};

    fn writes_at_once(count: u64) -> Vec<Operation> {
        let (called, answered) = (Duration::ZERO, Some(Duration::from_secs(1)));
        let write =
            |value| Operation { client: None, how: "", effect: Effect::Write(value), called, answered };
        (1..=count).map(write).collect()
    }

    #[test]
    fn one_unknown_row_in_a_hundred_fails_the_exploration() {
        for (rows, verdict) in [(100, Verdict::Unknown), (101, Verdict::Valid)] {
            let mut checks = RowChecks::default();
            checks.check("unused", 0, Vec::new()).unwrap();
            checks.check("crowded", 0, writes_at_once(200)).unwrap();
            (1..rows).for_each(|_| checks.check("calm", 0, writes_at_once(2)).unwrap());
            let mut report = Report { histories: 1, ..Report::default() };
            report.linearizability.add(7, &checks);
            report.conclude(false);
            assert_eq!(report.verdict, verdict);

            let (text, json) = (report.to_string(), serde_json::to_value(&report).unwrap());
            assert!(text.contains("unknown: seed 7: crowded: 200 operations"), "{text}");
            assert_eq!(text.contains("rows is unknown; a valid run"), verdict == Verdict::Unknown, "{text}");
            assert_eq!(json["linearizability"]["rows"], rows);
            assert_eq!(json["linearizability"]["unknown"].as_array().unwrap().len(), 1);
        }
    }
}
