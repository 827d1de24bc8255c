//! `evershardctl job show JOB`.

use std::process::ExitCode;

use crate::cli::{Global, Output};
use crate::colour::Tone;
use crate::connection::Connection;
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
            let rows = job.workers.iter().map(|worker| {
                let waits: Vec<String> = worker.waits_for.iter().map(u32::to_string).collect();
                [
                    worker.rank.to_string(),
                    worker.state.to_owned(),
                    worker.clock.to_string(),
                    worker.lag.to_string(),
                    if waits.is_empty() { "-".to_owned() } else { waits.join(",") },
                    worker.epoch.to_string(),
                    worker.name.clone(),
                ]
            });
            let head = ["rank", "state", "clock", "lag", "waits for", "epoch", "name"];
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
