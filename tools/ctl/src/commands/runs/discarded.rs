//! `evershardctl run bring-back NAME`, and what the other commands need of discarded runs.

use std::process::ExitCode;

use evershard::runs::{self, ListKeptReply, SwapRunRequest};
use evershard_proto::v1::DiscardedRun;
use serde_json::json;

use super::view::{RUNNING, gather};
use crate::cli::{Global, Output};
use crate::confirm::{announce, confirm};
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;

pub(super) async fn kept(global: &Global) -> Result<ListKeptReply, CtlError> {
    let client = global.client(&global.endpoints.join(",")).await?;
    let kept = runs::list_kept(&client).await;
    client.close().await;
    Ok(kept?)
}

pub(super) fn find<'a>(kept: &'a ListKeptReply, name: &str) -> Result<&'a DiscardedRun, CtlError> {
    kept.discarded.iter().find(|run| run.name == name).ok_or_else(|| {
        let names = Vec::from_iter(kept.discarded.iter().map(|run| run.name.as_str()));
        let existing = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        CtlError::Unknown { what: "discarded run", name: name.to_owned(), existing }
    })
}

pub(super) async fn remove(global: &Global, run: &DiscardedRun) -> Result<(), CtlError> {
    let client = global.client(&global.endpoints.join(",")).await?;
    let removed = runs::remove_discarded(&client, &run.name, run.job).await;
    client.close().await;
    Ok(removed?)
}

pub(super) async fn bring_back(global: &Global, name: &str, yes: bool) -> Result<ExitCode, CtlError> {
    let connection = Connection::open(global).await?;
    let kept = kept(global).await?;
    let returning = find(&kept, name)?;
    let all = gather(global, &connection).await?;
    let current = all.iter().find(|run| run.name == name);
    if current.is_some_and(|run| run.state == RUNNING) {
        return Err(CtlError::RunIsLive { name: name.to_owned() });
    }
    let replaced_step = current.filter(|run| run.clock > 0).map(|run| run.step.unwrap_or(run.clock));
    announce(&connection.routing, Some(&global.namespace));
    if !yes && let Some(step) = replaced_step {
        confirm(&format!(
            "bring back run {name} at step {}, and set aside the one at step {step}?",
            returning.step
        ))?;
    }
    let tables = current
        .into_iter()
        .flat_map(|run| run.exclusive_tables(&all).into_iter().chain([run.state_table.clone()]));
    let request = SwapRunRequest {
        name: name.to_owned(),
        job: current.and_then(|run| run.job).unwrap_or(0),
        tables: tables.collect(),
        stopped_epoch: 0,
        returning_job: returning.job,
    };
    let client = global.client(&global.endpoints.join(",")).await?;
    let swapped = runs::swap(&client, &request).await;
    client.close().await;
    swapped?;
    match global.output {
        Output::Json => {
            output::json(&json!({ "run": name, "step": returning.step, "set_aside_step": replaced_step }))?
        }
        Output::Table => output::text_line(&format!(
            "run {name} is back at step {}; start it without fresh=True to continue",
            returning.step
        ))?,
    }
    Ok(ExitCode::SUCCESS)
}
