//! `evershardctl run list`.

use std::process::ExitCode;

use bytesize::ByteSize;
use evershard_checkpoint::when::when;
use evershard_health::display_name;
use serde_json::json;

use super::discarded;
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
    let kept = discarded::kept(global).await?;
    let points =
        Vec::from_iter(kept.recovery_points.iter().filter_map(|run| Some((run, run.last.as_ref()?))));
    if global.output == Output::Json {
        let discarded = kept.discarded.iter().map(|run| json!({ "name": run.name, "step": run.step, "bytes": run.bytes, "discarded_ms": run.discarded_ms, "tables": run.tables }));
        let points = points.iter().map(|(run, last)| json!({ "name": run.name, "is_discarded": run.is_discarded, "step": last.step, "bytes": last.bytes, "created_ms": last.created_ms }));
        output::json(
            &json!({ "runs": runs, "discarded": Vec::from_iter(discarded), "recovery_points": Vec::from_iter(points) }),
        )?;
        return Ok(ExitCode::SUCCESS);
    }
    output::print(&output::table(head, rows))?;
    let set_aside = kept
        .discarded
        .iter()
        .map(|run| row(&run.name, "discarded run", run.step, run.bytes, run.discarded_ms));
    let points = points.iter().map(|(run, last)| {
        let what = if run.is_discarded { "its recovery points" } else { "recovery points" };
        row(&run.name, what, last.step, last.bytes, last.created_ms)
    });
    let mut rows = Vec::from_iter(set_aside.chain(points));
    if !rows.is_empty() {
        rows.sort();
        output::text_line("")?;
        output::print(&output::table(["run", "also kept", "step", "size", "time (UTC)"], rows))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn row(name: &str, what: &str, step: u64, bytes: u64, at_ms: u64) -> [String; 5] {
    [display_name(name), what.to_owned(), step.to_string(), ByteSize(bytes).to_string(), when(at_ms)]
}
