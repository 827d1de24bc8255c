//! `evershardctl job show JOB`.

use std::process::ExitCode;

use crate::cli::{Global, Output};
use crate::colour::Tone;
use crate::connection::Connection;
use crate::duration::ago;
use crate::error::CtlError;
use crate::output;

pub(crate) async fn run(global: &Global, name: &str) -> Result<ExitCode, CtlError> {
    let connection = Connection::open(global).await?;
    let job = super::find(&connection, name).await?;
    match global.output {
        Output::Json => output::json(&job)?,
        Output::Table => {
            let state = job
                .aborted
                .as_ref()
                .map_or_else(|| format!("; {}", job.state), |why| format!(", aborted: {why}"));
            let lease = f64::from(job.lease_ms) / 1000.0;
            output::text_line(&format!(
                "{}: {}; when a worker dies: {}; a lease of {lease} s{state}",
                job.name,
                job.mode(),
                job.dead_worker
            ))?;
            output::text_line(
                &job.checkpoints
                    .as_ref()
                    .map_or_else(|| "no scheduled checkpoints".to_owned(), |it| it.to_text(true)),
            )?;
            describe_progress(&connection, &job).await?;
            let rows = job.workers.iter().map(|worker| {
                let waits: Vec<String> = worker.waits_for.iter().map(u32::to_string).collect();
                [
                    worker.rank.to_string(),
                    worker.state.to_owned(),
                    worker.clock.to_string(),
                    worker.lag.to_string(),
                    if waits.is_empty() { "-".to_owned() } else { waits.join(",") },
                    worker.epoch.to_string(),
                    output::printable(&worker.name),
                ]
            });
            let head = ["rank", "state", "clock", "lag", "waits for", "fencing", "name"];
            let tone = |title: &str, text: &str| {
                if title == "state" { Tone::of_state(text) } else { Tone::Plain }
            };
            output::print(&output::toned(head, rows, tone))?;
            if !job.stream.is_empty() {
                let rows = job.stream.iter().map(|one| {
                    let rank = one.rank.map_or_else(|| "-".to_owned(), |rank| rank.to_string());
                    [one.name.clone(), one.offset.to_string(), one.end.to_string(), one.lag.to_string(), rank]
                });
                output::text_line("")?;
                output::print(&output::table(["partition", "offset", "end", "lag", "rank"], rows))?;
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn describe_progress(connection: &Connection, job: &super::JobView) -> Result<(), CtlError> {
    let mut lines = Vec::from_iter(job.position.map(|position| format!("the run is at {position}")));
    let history =
        super::with_history(connection, &job.name).await?.and_then(|job| job.history).unwrap_or_default();
    if let Some(last) = history.starts.iter().rfind(|start| !start.cause.is_empty()) {
        let when = ago(history.as_of_ms.saturating_sub(last.end_ms));
        lines.push(format!("starts: {}; the last end, {when}: {}", history.starts_total, last.cause));
    }
    for worker in &job.workers {
        lines.extend(worker.delay.map(|delay| format!("rank {} is {delay}: {}", worker.rank, worker.name)));
    }
    lines.iter().try_for_each(|line| output::text_line(&output::printable(line)))
}
