//! The result of an exploration.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use serde::Serialize;

use super::finding::Finding;
use super::history::History;
use super::pairs::Pairs;
use crate::checks::Verdict;
use crate::report::table;

/// Fields are added, never renamed.
#[derive(Debug, Serialize)]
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
        let counts = [
            ("operations that took effect", self.operations.values().sum::<u64>().to_string()),
            ("tables compared with the model", self.comparisons.to_string()),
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
        for Failure { finding, history, file, kept } in &self.findings {
            write!(f, "\n\n{finding}\n{history}\nlogs: {}", kept.display())?;
            let simulate = if self.is_simulated { " --simulate" } else { "" };
            write!(f, "\nrepeat: evershard-chaos explore{simulate} --history {}", file.display())?;
        }
        self.errors.iter().try_for_each(|error| write!(f, "\n\nnot run: {error}"))
    }
}
