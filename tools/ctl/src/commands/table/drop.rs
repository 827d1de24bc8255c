//! `evershardctl table drop TABLE`.

use std::process::ExitCode;

use evershard_proto::v1::DropTableRequest;
use serde_json::json;

use super::{find, rows_in_words};
use crate::cli::{Global, Output};
use crate::confirm::{announce, confirm};
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;

pub(crate) async fn run(global: &Global, name: &str, yes: bool) -> Result<ExitCode, CtlError> {
    let mut connection = Connection::open(global).await?;
    let number = find(&connection.routing, name)?.0.number;
    announce(&connection.routing, Some(&global.namespace));
    if !yes {
        let rows = rows_in_words(global, number).await?;
        confirm(&format!("drop table {name}, with {rows} and its optimizer state?"))?;
        connection.begin_anew();
    }
    // By its number: another table of the same name, made since, is not meant.
    connection
        .call("drop a table", |node| async move {
            node.admin().drop_table(DropTableRequest { name: name.to_owned(), number }).await
        })
        .await?;
    match global.output {
        Output::Json => output::json(&json!({ "dropped": name, "number": number }))?,
        Output::Table => eprintln!("table {name} is dropped"),
    }
    Ok(ExitCode::SUCCESS)
}
