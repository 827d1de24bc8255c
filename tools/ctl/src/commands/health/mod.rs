//! `evershardctl health`: a verdict for scripts and probes.

pub(crate) mod print;
pub(crate) mod survey;

use std::process::ExitCode;

use clap::Args;
use evershard_health::{Verdict, judge, unreachable};

use crate::cli::{Global, Output};
use crate::error::CtlError;
use crate::output;

pub(crate) const HELP: &str = "\
Exit codes:
  0  healthy, possibly with warnings about certificates that expire within 14 days, quotas at 90%, and up to ten
     stalled or dead jobs
  1  degraded: a node is down, not ready or displaced by another server; a link fails, or a client needs a relay;
     a certificate has expired; a disk is low or stalled; a group has too few live voters; a schedule, its prune
     or the archive fails or has made no progress for 30 s; a move, repair, split or drain has made none for
     60 s; a checkpoint waits for a stalled worker; a namespace is at its byte quota; or a run is in a crash
     loop or has diverged
  3  unavailable: a shard or the meta group has no leader with a live majority, a shard lacks a table after an
     unsafe recovery, or no node answers
     denied: the credentials were refused, so the cluster's state is unknown

It judges by the nodes that answer within about two seconds. JSON output has status, reasons (each problem's
text) and findings (problems and warnings, with verdict, text and remedy).

If a flag, variable or context names a namespace, only its runs can degrade the verdict. A run does so while a
start of it is running, and for 20 s afterwards, or 1.5 times the shortest pause between its failed starts if
that is longer, up to 10 minutes. Otherwise its problem is a warning, for an hour.

A link loses packets once TCP had to resend 5% of the segments of the last 30 probes, which take 12 s, and
until 30 probes in a row lose none. A burst of under 4 s is not reported, and neither is delay from distance
or a busy CPU. A node relays up to 2,048 client connections, and the destination logs the relay's address as
the caller's.

Example:
  evershardctl health --output json | jq -r '.reasons[]'";

#[derive(Debug, Args)]
pub(crate) struct HealthArgs {
    /// Report the problems of runs only as warnings, as when waiting for the servers during an upgrade.
    #[arg(long)]
    ignore_runs: bool,
}

pub(crate) async fn run(global: &Global, args: &HealthArgs) -> Result<ExitCode, CtlError> {
    let health = match survey::find_cluster(global).await? {
        Ok(routing) => {
            let mut survey = survey::take(global, routing).await?;
            survey.counted_runs.take_if(|_| args.ignore_runs);
            judge(&survey).health
        }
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
