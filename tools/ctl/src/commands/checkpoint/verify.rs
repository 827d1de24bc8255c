//! `evershardctl checkpoint verify`.

use std::process::ExitCode;

use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::target::Target;
use evershard_checkpoint::verify::{Verified, verify};
use indicatif::ProgressBar;
use serde::Serialize;

use super::patience;
use crate::cli::{Global, Output};
use crate::commands::status::bytes;
use crate::error::CtlError;
use crate::output;
use crate::progress;

#[derive(Debug, Serialize)]
struct VerifyView<'a> {
    name: &'a str,
    whole: bool,
    files: u64,
    bytes: u64,
    tables: Vec<TableView<'a>>,
    problems: &'a [String],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    incomplete: Vec<String>,
}

#[derive(Debug, Serialize)]
struct TableView<'a> {
    name: &'a str,
    rows: u64,
    non_finite: u64,
    digest: &'a str,
}

fn view<'a>(name: &'a CheckpointName, found: &'a Verified, incomplete: Vec<String>) -> VerifyView<'a> {
    let table = |table: &'a evershard_checkpoint::verify::VerifiedTable| TableView {
        name: &table.name,
        rows: table.rows,
        non_finite: table.non_finite,
        digest: &table.digest,
    };
    VerifyView {
        name: name.as_str(),
        whole: found.is_whole(),
        files: found.files,
        bytes: found.bytes,
        tables: found.tables.iter().map(table).collect(),
        problems: &found.problems,
        incomplete,
    }
}

pub(crate) async fn run(
    global: &Global,
    target: &Target,
    name: &CheckpointName,
) -> Result<ExitCode, CtlError> {
    let content = patience::manifest(global, target, name).await?;
    // Shown on a terminal only.
    let bar = ProgressBar::new(content.bytes_total);
    bar.set_style(progress::style("{bar:40} {bytes} of {total_bytes}{speed_bytes}"));
    let found = verify(target, &content, |bytes| bar.set_position(bytes)).await;
    bar.finish_and_clear();
    let mut view = view(name, &found, content.incomplete_jobs());
    view.tables.retain(|table| global.lists(table.name));
    match global.output {
        Output::Json => output::json(&view)?,
        Output::Table => {
            output::print(&output::table(
                ["table", "rows", "not finite", "digest"],
                view.tables.iter().map(|table| {
                    [
                        table.name.to_owned(),
                        table.rows.to_string(),
                        table.non_finite.to_string(),
                        table.digest.to_owned(),
                    ]
                }),
            ))?;
        }
    }
    for problem in &found.problems {
        eprintln!("evershardctl: {problem}");
    }
    if found.store_failed {
        eprintln!("evershardctl: reading from the target failed: the checkpoint may be intact, try again");
        return Ok(ExitCode::from(3));
    }
    if !found.is_whole() {
        return Err(CtlError::NotWhole { name: name.to_string(), problems: found.problems.len() });
    }
    if global.output == Output::Table {
        eprintln!("checkpoint {name} is intact: {} files, {}", found.files, bytes(found.bytes));
    }
    super::warn_incomplete(view.name, &view.incomplete);
    Ok(ExitCode::SUCCESS)
}
