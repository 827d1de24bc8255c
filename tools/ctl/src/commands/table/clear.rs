//! `evershardctl table clear TABLE`.

use std::process::ExitCode;

use evershard::Client;
use serde_json::json;

use super::{connect, find, rows_in_words};
use crate::cli::{Global, Output};
use crate::confirm::{announce, confirm};
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;

pub(crate) async fn run(global: &Global, name: &str, yes: bool) -> Result<ExitCode, CtlError> {
    let connection = Connection::open(global).await?;
    let number = find(&connection.routing, name)?.0.number;
    announce(&connection.routing, Some(&global.namespace));
    if !yes {
        let rows = rows_in_words(global, number).await?;
        confirm(&format!("remove {rows} from table {name}? its definition stays"))?;
    }
    let client = connect(global).await?;
    let cleared = clear(&client, name, (!yes).then_some(number)).await;
    client.close().await;
    cleared?;
    match global.output {
        Output::Json => output::json(&json!({ "cleared": name, "number": number }))?,
        Output::Table => eprintln!("table {name} is empty"),
    }
    Ok(ExitCode::SUCCESS)
}

/// Whoever was asked said yes to the table `confirmed`: another of the same name, made since, is not meant.
async fn clear(client: &Client, name: &str, confirmed: Option<u32>) -> Result<(), CtlError> {
    let table = client.table(name).await?;
    if confirmed.is_some_and(|number| number != table.number()) {
        let hint = "the table was replaced while waiting for confirmation; nothing was changed";
        return Err(CtlError::NotConfirmed { hint });
    }
    table.clear().await?;
    Ok(())
}
