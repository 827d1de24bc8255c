//! `evershardctl run remove NAME`.
//!
//! The tables go first: a token that may not drop them changes nothing, and an interrupted command can be repeated.

use std::process::ExitCode;

use evershard_proto::v1::DropTableRequest;
use serde_json::json;

use super::view::{RUNNING, RunView, find, gather};
use crate::cli::{Global, Output};
use crate::commands::{job, table};
use crate::confirm::{announce, confirm};
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;

pub(super) async fn run(global: &Global, name: &str, yes: bool) -> Result<ExitCode, CtlError> {
    let mut connection = Connection::open(global).await?;
    let runs = gather(global, &connection).await?;
    let run = find_stopped(&runs, name)?;
    let prefix = format!("{name}.");
    let (own, kept): (Vec<String>, Vec<String>) = run.tables.iter().cloned().partition(|table| {
        (table.as_str() == name || table.starts_with(&prefix))
            && runs.iter().all(|other| other.name == name || !other.tables.contains(table))
    });
    announce(&connection.routing, Some(&global.namespace));
    if !yes {
        confirm(&format!("remove run {name}, with its local state and the tables {own:?}?"))?;
        connection.begin_anew();
        find_stopped(&gather(global, &connection).await?, name)?;
    }
    for table in &own {
        connection.begin_anew();
        drop_table(&connection, table).await?;
    }
    if let Some(number) = run.job {
        job::remove::remove(&connection, name, number).await?;
    }
    // A job that has recorded no state leaves this table.
    drop_table(&connection, &run.state_table).await?;
    match global.output {
        Output::Json => output::json(&json!({ "removed": name, "dropped": own, "kept": kept }))?,
        Output::Table if kept.is_empty() => eprintln!("run {name} is removed"),
        Output::Table => eprintln!("run {name} is removed; the tables {kept:?} have other users, and stay"),
    }
    Ok(ExitCode::SUCCESS)
}

fn find_stopped<'a>(runs: &'a [RunView], name: &str) -> Result<&'a RunView, CtlError> {
    Some(find(runs, name)?)
        .filter(|run| run.state != RUNNING)
        .ok_or_else(|| CtlError::RunIsLive { name: name.to_owned() })
}

/// Drops the table that had this name when the command began, if there was one.
async fn drop_table(connection: &Connection, name: &str) -> Result<(), CtlError> {
    let Ok(number) = table::find(&connection.routing, name).map(|found| found.0.number) else {
        return Ok(());
    };
    let asked = connection.call("drop a table", |node| async move {
        node.admin().drop_table(DropTableRequest { name: name.to_owned(), number }).await
    });
    asked.await.map(drop)
}
