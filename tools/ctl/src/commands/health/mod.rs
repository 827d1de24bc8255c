//! `evershardctl health`: a verdict for scripts and probes.

pub(crate) mod print;
pub(crate) mod survey;

use std::process::ExitCode;

use evershard_health::{Verdict, judge, unreachable};

use crate::cli::{Global, Output};
use crate::error::CtlError;
use crate::output;

pub(crate) const HELP: &str = "\
Exit codes:
  0  healthy, possibly with warnings about certificates or quotas
  1  degraded: a node, disk, replica, checkpoint or archive has failed, or a namespace is at its byte quota
  3  unavailable: a shard or the meta group has no leader with a live majority, or no node answers
     denied: the credentials were refused, so the cluster's state is unknown

Example:
  evershardctl health --output json | jq -r '.reasons[]'";

pub(crate) async fn run(global: &Global) -> Result<ExitCode, CtlError> {
    let health = match survey::find_cluster(global).await? {
        Ok(routing) => judge(&survey::take(global, routing).await?).health,
        Err(failures) => unreachable(&failures),
    };
    let (word, tone) = print::word(health.status);
    match global.output {
        Output::Json => output::json(&health)?,
        Output::Table => output::text_line(&(tone.paint(word) + &print::findings(&health)))?,
    }
    Ok(ExitCode::from(match health.status {
        Verdict::Healthy => 0,
        Verdict::Degraded => 1,
        Verdict::Denied | Verdict::Unavailable => 3,
    }))
}
