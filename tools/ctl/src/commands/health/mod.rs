//! `evershardctl health`: a verdict for scripts and probes.

mod survey;
mod verdict;

use std::process::ExitCode;

use crate::cli::{Global, Output};
use crate::colour::Tone;
use crate::error::CtlError;
use crate::output;
use verdict::Verdict;

pub(crate) const HELP: &str = "\
Exit codes:
  0  healthy
  1  degraded: a node is down or not ready, a disk is low or stalled, or a group lacks live voters
  3  unavailable: a shard or the meta group has no leader with a live majority, or no node answers

Example:
  evershardctl health --output json | jq -r '.reasons[]'";

pub(crate) async fn run(global: &Global) -> Result<ExitCode, CtlError> {
    let health = survey::check(global).await?;
    let (word, tone, code) = match health.status {
        Verdict::Healthy => ("healthy", Tone::Good, 0),
        Verdict::Degraded => ("degraded", Tone::Warning, 1),
        Verdict::Unavailable => ("unavailable", Tone::Bad, 3),
    };
    match global.output {
        Output::Json => output::json(&health)?,
        Output::Table => {
            let reasons: String = health.reasons.iter().map(|reason| format!("\n  {reason}")).collect();
            output::text_line(&(tone.paint(word) + &reasons))?;
        }
    }
    Ok(ExitCode::from(code))
}
