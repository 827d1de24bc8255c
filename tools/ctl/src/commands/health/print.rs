//! The verdict as text.

use evershard_health::{Finding, Health, Verdict};

use crate::colour::Tone;

const FINDINGS_MAX: usize = 8;

pub(crate) fn word(verdict: Verdict) -> (&'static str, Tone) {
    match verdict {
        Verdict::Healthy => ("healthy", Tone::Good),
        Verdict::Degraded => ("degraded", Tone::Warning),
        Verdict::Denied => ("denied", Tone::Bad),
        Verdict::Unavailable => ("unavailable", Tone::Bad),
    }
}

/// Indented lines to append to the verdict's line.
pub(crate) fn findings(health: &Health) -> String {
    let mut text = String::new();
    for Finding { verdict, text: problem, remedy } in health.findings.iter().take(FINDINGS_MAX) {
        let prefix = if *verdict == Verdict::Healthy { "warning: " } else { "" };
        text += &format!("\n  {prefix}{problem}");
        text.extend(remedy.map(|remedy| format!("\n    -> {remedy}")));
    }
    if let more @ 1.. = health.findings.len().saturating_sub(FINDINGS_MAX) {
        text += &format!("\n  {more} more: see `evershardctl health --output json`");
    }
    text
}
