//! The verdict and its reasons. Scripts rely on the JSON field names.

use std::fmt::Display;

use serde::Serialize;

/// More ids than this are counted instead of listed.
const LISTED_MAX: usize = 6;

/// Ordered by severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// Everything works. A finding with this verdict is a warning.
    Healthy,
    /// Every shard serves, but something needs an operator.
    Degraded,
    /// The caller's credentials were refused, so the state is unknown.
    Denied,
    /// A shard or the meta group cannot serve.
    Unavailable,
}

/// One problem, however many nodes or shards it affects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The verdict that this problem alone leads to.
    pub verdict: Verdict,
    /// What is wrong.
    pub text: String,
    /// What to do. `None` if an earlier finding is the cause.
    pub remedy: Option<&'static str>,
}

impl Finding {
    pub(crate) fn new(verdict: Verdict, text: String, remedy: &'static str) -> Self {
        // Workers choose their own names, which must not reach a terminal as escape sequences.
        Finding { verdict, text: text.replace(char::is_control, " "), remedy: Some(remedy) }
    }
}

/// The verdict on a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Health {
    /// The most severe verdict among the findings.
    pub status: Verdict,
    /// The text of each finding that is not a warning.
    pub reasons: Vec<String>,
    /// Causes, then effects, then warnings.
    pub findings: Vec<Finding>,
}

impl Health {
    pub(crate) fn new(mut findings: Vec<Finding>) -> Self {
        let is_warning = |finding: &Finding| finding.verdict == Verdict::Healthy;
        findings.sort_by_key(is_warning);
        Health {
            status: findings.iter().map(|finding| finding.verdict).max().unwrap_or(Verdict::Healthy),
            reasons: findings
                .iter()
                .filter(|found| !is_warning(found))
                .map(|found| found.text.clone())
                .collect(),
            findings,
        }
    }
}

/// "shard 3", "shards 3, 5" or "40 shards".
pub(crate) fn list(noun: &str, ids: &[impl Display]) -> String {
    match ids {
        [id] => format!("{noun} {id}"),
        _ if ids.len() > LISTED_MAX => format!("{} {noun}s", ids.len()),
        _ => format!("{noun}s {}", ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")),
    }
}

/// "shard 3 has", "shards 3, 5 have" or "40 shards have".
pub(crate) fn subject(noun: &str, ids: &[impl Display], [singular, plural]: [&str; 2]) -> String {
    format!("{} {}", list(noun, ids), if ids.len() == 1 { singular } else { plural })
}

pub(crate) const IS: [&str; 2] = ["is", "are"];
pub(crate) const HAS: [&str; 2] = ["has", "have"];
