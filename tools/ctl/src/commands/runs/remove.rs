//! `evershardctl run remove NAME`.
//!
//! The tables go first: a token that may not drop them changes nothing, and an interrupted command can be repeated.

use std::process::ExitCode;

use evershard_proto::run::{draft_name, is_named_for};
use evershard_proto::v1::{DiscardedRun, DropTableRequest};
use serde_json::json;

use super::discarded;
use super::view::{RUNNING, RunView, find, gather};
use crate::cli::{Global, Output};
use crate::commands::{job, table};
use crate::confirm::{announce, confirm};
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;

pub(super) async fn run(
    global: &Global,
    name: &str,
    only_discarded: bool,
    yes: bool,
) -> Result<ExitCode, CtlError> {
    let mut connection = Connection::open(global).await?;
    let runs = gather(global, &connection).await?;
    let all_kept = discarded::kept(global).await?;
    let set_aside = discarded::find(&all_kept, name);
    if only_discarded || (set_aside.is_ok() && find(&runs, name).is_err()) {
        return remove_discarded(global, &connection, set_aside?, yes).await;
    }
    let set_aside = set_aside.ok();
    let run = find_stopped(&runs, name)?;
    let own = run.exclusive_tables(&runs);
    let kept = Vec::from_iter(run.tables.iter().filter(|table| !own.contains(table)));
    announce(&connection.routing, Some(&global.namespace));
    if !yes {
        let also =
            set_aside.map(|run| format!(", and the discarded run at step {}", run.step)).unwrap_or_default();
        confirm(&format!(
            "remove run {name}, with its local state, its recovery points and the tables {own:?}{also}?"
        ))?;
        connection.begin_anew();
        find_stopped(&gather(global, &connection).await?, name)?;
    }
    let names = connection.routing.tables.iter().filter_map(|table| Some(&table.definition.as_ref()?.name));
    let is_own_draft = |table: &&String| {
        let owners = runs.iter().filter(|run| is_named_for(table, &draft_name(&run.name)));
        owners.max_by_key(|run| run.name.len()).is_some_and(|run| run.name == name)
    };
    let drafts = Vec::from_iter(names.filter(is_own_draft).cloned());
    for table in drafts.iter().chain(&own) {
        connection.begin_anew();
        drop_table(&connection, table).await?;
    }
    if let Some(number) = run.job {
        job::remove::remove(&connection, name, number).await?;
    }
    // A job that has recorded no state leaves this table.
    drop_table(&connection, &run.state_table).await?;
    if let Some(run) = set_aside {
        discarded::remove(global, run).await?;
    }
    match global.output {
        Output::Json => output::json(&json!({ "removed": name, "dropped": own, "kept": kept }))?,
        Output::Table if kept.is_empty() => eprintln!("run {name} is removed"),
        Output::Table => eprintln!("run {name} is removed; the tables {kept:?} have other users, and stay"),
    }
    Ok(ExitCode::SUCCESS)
}

async fn remove_discarded(
    global: &Global,
    connection: &Connection,
    run: &DiscardedRun,
    yes: bool,
) -> Result<ExitCode, CtlError> {
    announce(&connection.routing, Some(&global.namespace));
    if !yes {
        confirm(&format!("remove the discarded run {} at step {}?", run.name, run.step))?;
    }
    discarded::remove(global, run).await?;
    match global.output {
        Output::Json => output::json(&json!({ "removed": run.name, "dropped": run.tables, "kept": [] }))?,
        Output::Table => eprintln!("the discarded run {} is removed", run.name),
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
