//! `evershardctl table list`.

use std::process::ExitCode;

use serde_json::json;

use crate::cli::{Global, Output};
use crate::commands::status::ClusterView;
use crate::error::CtlError;
use crate::output;

pub(crate) async fn run(global: &Global) -> Result<ExitCode, CtlError> {
    let mut view = ClusterView::gather(global, false).await?;
    view.tables.retain(|table| global.lists(&table.name));
    match global.output {
        Output::Json => output::json(&json!({ "tables": view.tables }))?,
        Output::Table => output::print(&view.tables_table())?,
    }
    Ok(ExitCode::SUCCESS)
}
