//! `evershardctl run list`.

use std::process::ExitCode;

use evershard_health::display_name;
use serde_json::json;

use super::view::gather;
use crate::cli::{Global, Output};
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;

pub(super) async fn run(global: &Global) -> Result<ExitCode, CtlError> {
    let runs = gather(global, &Connection::open(global).await?).await?;
    let number = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
    let rows = runs.iter().map(|run| {
        [
            display_name(&run.name),
            run.state.to_owned(),
            run.stage.as_deref().unwrap_or("-").escape_debug().to_string(),
            run.workers.to_string(),
            run.clock.to_string(),
            run.tables.len().to_string(),
            number(run.step),
            number(run.epoch),
            number(run.batch),
        ]
    });
    let head = ["run", "state", "stage", "workers", "clock", "tables", "step", "epoch", "batch"];
    match global.output {
        Output::Json => output::json(&json!({ "runs": runs }))?,
        Output::Table => output::print(&output::table(head, rows))?,
    }
    Ok(ExitCode::SUCCESS)
}
