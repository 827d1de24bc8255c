//! `evershardctl table forget TABLE ID...`: records the ids, removes their rows, and records that.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use evershard::runs::{self, ForgetReply, ForgetRequest};
use evershard::{Client, ErrorKind};
use evershard_cli::row_id::parse_id;
use evershard_proto::forgetting::{ID_LIMIT, IDS_MAX};
use evershard_proto::namespace::{DISCARDED, Scope, split};
use serde_json::json;

use super::connect;
use crate::cli::{Global, Output};
use crate::confirm::confirm;
use crate::error::CtlError;
use crate::output;

/// Remove the rows of some ids for good: no restore, rewind, export or load brings them back.
#[derive(Debug, Args)]
#[command(after_help = "\
If the table is a run's, this also covers the run's forks and its discarded run, while they train. Serving copies
follow within seconds. New training data may create the rows again. `checkpoint erase` removes the bytes from a
target.

The ids are recorded in the cluster, and at every target that it has used. If one does not answer, the exit code
is 1: run the command again. Do the same if it was interrupted.

Examples:
  evershardctl table forget ranker.user 17 42 --yes
  evershardctl table forget ranker.user --ids-from requests.txt --url s3://bucket/old-backups --yes")]
pub(crate) struct ForgetArgs {
    /// The table's name.
    table: String,
    /// The ids, as for `table get`.
    #[arg(value_parser = parse_id, allow_negative_numbers = true, required_unless_present = "ids_from")]
    ids: Vec<u64>,
    /// A UTF-8 file with one id on each line.
    #[arg(long, value_name = "FILE")]
    ids_from: Option<PathBuf>,
    /// A further target, such as a copy of one. It can be repeated.
    #[arg(long, value_name = "URL")]
    url: Vec<String>,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
}

impl ForgetArgs {
    /// They are distinct.
    async fn all_ids(&self) -> Result<Vec<u64>, CtlError> {
        let mut ids = self.ids.clone();
        if let Some(path) = &self.ids_from {
            let wrong = |why: String| CtlError::Usage { what: format!("{}: {why}", path.display()) };
            let text = tokio::fs::read_to_string(path).await.map_err(|error| wrong(error.to_string()))?;
            let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
            for (number, line) in (1..).zip(lines).filter(|(_, line)| !line.is_empty()) {
                ids.push(parse_id(line).map_err(|why| wrong(format!("line {number} is {why}")))?);
            }
        }
        ids.sort_unstable();
        ids.dedup();
        if ids.is_empty() {
            return Err(CtlError::Usage { what: "there are no ids to forget".into() });
        }
        Ok(ids)
    }
}

pub(super) async fn run(global: &Global, args: &ForgetArgs) -> Result<ExitCode, CtlError> {
    if global.namespace.is_all() {
        return Err(CtlError::Usage { what: "select the table's namespace, not '*'".into() });
    }
    let ids = args.all_ids().await?;
    if !args.yes {
        confirm(&format!(
            "forget {} ids of table {} for good, also in its checkpoints?",
            ids.len(),
            args.table
        ))?;
    }
    let client = connect(global).await?;
    let recorded = record(&client, args, &ids).await;
    client.close().await;
    let ForgetReply { namespaces, urls, failures } = recorded?;
    let mut tables = BTreeSet::new();
    for namespace in &namespaces {
        let client = connect_in(global, namespace).await?;
        let finished = finish(global, &client, &mut tables).await;
        client.close().await;
        finished?;
    }
    match global.output {
        Output::Json => {
            output::json(
                &json!({ "ids": ids.len(), "tables": tables, "targets": urls, "failures": failures }),
            )?;
        }
        Output::Table => {
            let tables = output::printable(&Vec::from_iter(tables).join(", "));
            output::text_line(&format!("forgot {} ids in {tables}", ids.len()))?;
            for url in &urls {
                output::text_line(&format!(
                    "hidden in {url}; to erase them: evershardctl checkpoint erase --from {url}"
                ))?;
            }
        }
    }
    for failure in &failures {
        eprintln!(
            "evershardctl: a target lacks the record, so an export from it may have the rows: {failure}"
        );
    }
    Ok(if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn connect_in(global: &Global, namespace: &str) -> Result<Client, CtlError> {
    let namespace =
        namespace.parse::<Scope>().map_err(|error| CtlError::Usage { what: error.to_string() })?;
    connect(&Global { namespace, ..global.clone() }).await
}

/// Each call gives the targets all records so far, so the last reply counts.
async fn record(client: &Client, args: &ForgetArgs, ids: &[u64]) -> Result<ForgetReply, CtlError> {
    let mut reply = ForgetReply::default();
    for some in ids.chunks(IDS_MAX) {
        let request = ForgetRequest {
            id: rand::random_range(1..ID_LIMIT),
            table: args.table.clone(),
            ids: some.iter().flat_map(|id| id.to_le_bytes()).collect(),
            urls: args.url.clone(),
        };
        reply = runs::forget(client, &request).await?;
    }
    Ok(reply)
}

/// Removes the rows of all unfinished records in the client's namespace, and adds the tables to `shown`.
async fn finish(global: &Global, client: &Client, shown: &mut BTreeSet<String>) -> Result<(), CtlError> {
    let listed = runs::list_forgettings(client, "", 0).await?.forgettings;
    for id in listed.iter().filter(|record| !record.is_finished).map(|record| record.id) {
        let mut cleaned = BTreeSet::new();
        // A table gets another name when its run is discarded or brought back.
        loop {
            let found = runs::list_forgettings(client, "", id).await?;
            let ids = Vec::from_iter(found.forgettings.iter().flat_map(|record| record.row_ids()));
            let new = Vec::from_iter(found.tables.iter().filter(|table| cleaned.insert((*table).clone())));
            if new.is_empty() {
                break;
            }
            for table in new {
                remove(global, table, &ids).await?;
                let is_discarded = split(table).0 == DISCARDED;
                shown.insert(if is_discarded { "a discarded run" } else { table.trim_start() }.to_owned());
            }
        }
        runs::finish_forgetting(client, id).await?;
    }
    Ok(())
}

async fn remove(global: &Global, stored: &str, ids: &[u64]) -> Result<(), CtlError> {
    let (namespace, name) = split(stored);
    let client = connect_in(global, namespace).await?;
    let removed = async { client.table(name).await?.remove(ids).await }.await;
    client.close().await;
    match removed {
        Err(error) if error.kind() != ErrorKind::UnknownTable => Err(error.into()),
        _ => Ok(()),
    }
}
