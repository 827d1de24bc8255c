//! `evershard-doctor row get DIR --table T ID`: what RocksDB has of a row, and what the log still does to it.

use std::process::ExitCode;

use clap::Args;
use evershard_cli::row_id::parse_id;
use evershard_proto::key::key_of;
use evershard_proto::precision::Precision;
use evershard_proto::v1::TableDescription;
use evershard_storage::log::LogInspection;
use evershard_storage::rocks::StoreInspection;
use evershard_storage::table::RowHeader;
use serde::Serialize;
use serde_json::json;

use super::changes::{change_of, defined_by, entries_behind};
use crate::cli::{Output, Place};
use crate::data_directory::DataDirectory;
use crate::error::DoctorError;
use crate::formats::{ListedReplica, META_GROUP, ShardMetadata};
use crate::output;

/// Changes that are listed.
const CHANGES_SHOWN: usize = 100;

/// Show a row as it was flushed, and which log entries the next start applies to it.
#[derive(Debug, Args)]
#[command(
    after_help = "An id is any 64-bit integer: decimal, 0x hexadecimal, or negative (two's complement).

Examples:
  evershard-doctor row get /data/es --table items 42
  evershard-doctor row get /data/es --table 3 42 --output json | jq '.replicas[0].weights'"
)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    place: Place,
    /// Table name or ID.
    #[arg(long, value_name = "TABLE")]
    table: String,
    /// The row's id.
    #[arg(value_parser = parse_id, allow_negative_numbers = true)]
    id: u64,
}

/// A row of one replica.
#[derive(Debug, Serialize)]
struct RowView {
    group: u64,
    replica: u64,
    /// "live", "removed", "cleared" with its table, "counting" towards its admission, or "absent".
    state: &'static str,
    /// The log entry that changed it last.
    version: Option<u64>,
    steps: Option<u32>,
    weights: Vec<f32>,
    /// What follows the weights: optimizer state, then notes for the table's rules, as floats of their bits.
    rest: Vec<f32>,
    /// Entries that the next start applies to it.
    changes: Vec<ChangeView>,
}

#[derive(Debug, Serialize)]
struct ChangeView {
    index: u64,
    what: &'static str,
}

impl RowView {
    fn of(
        listed: &ListedReplica,
        store: &StoreInspection,
        log: &LogInspection,
        table: &TableDescription,
        key: u64,
    ) -> Result<Self, DoctorError> {
        let floors = ShardMetadata::decode(&store.state().small_state).unwrap_or_default().floors;
        let found = store.get(table.number, key)?;
        let state = match &found {
            None => "absent",
            Some((header, _)) if floors.get(&table.number).is_some_and(|floor| header.version < *floor) => {
                "cleared"
            }
            Some((header, _)) if header.is_tombstone() => "removed",
            Some((header, _)) if header.is_counting() => "counting",
            Some(_) => "live",
        };
        let header = found.as_ref().map(|(header, _)| *header);
        let mut weights = found.filter(|_| state == "live").map_or_else(Vec::new, |(_, floats)| floats);
        let (precision, dim) = match &table.definition {
            Some(definition) => (Precision::of(definition), definition.dim as usize),
            None => (Precision::F32, weights.len()),
        };
        let rest = weights.split_off(precision.words(dim).min(weights.len()));
        if precision.is_half() {
            weights = precision.widened(&weights, dim.min(2 * weights.len()));
        }
        // Everything up to there is in the rows; and an entry that is not behind a row's version is skipped.
        let behind = store.state().replayed_to().max(header.map_or(0, |header: RowHeader| header.version));
        let change = |entry: &evershard_storage::log::Entry| change_of(&entry.payload, table.number, key);
        let changes = entries_behind(log, listed.key(), behind, change)?;
        Ok(RowView {
            group: listed.group,
            replica: listed.replica,
            state,
            version: header.map(|header| header.version),
            steps: header.map(|header| header.steps),
            weights,
            rest,
            changes: changes.into_iter().map(|(index, what)| ChangeView { index, what }).collect(),
        })
    }

    fn to_text(&self) -> String {
        let floats = |floats: &[f32]| floats.iter().map(f32::to_string).collect::<Vec<_>>().join(", ");
        let mut text =
            format!("\nreplica  {} of group {}\nstate    {}", self.replica, self.group, self.state);
        if let (Some(version), Some(steps)) = (self.version, self.steps) {
            text.push_str(&format!(
                "\nversion  {version} (the log entry that changed it last)\nsteps    {steps}"
            ));
        }
        if self.state == "live" {
            text.push_str(&format!(
                "\nweights  [{}]\nrest     [{}]",
                floats(&self.weights),
                floats(&self.rest)
            ));
        }
        let shown: Vec<String> = self
            .changes
            .iter()
            .take(CHANGES_SHOWN)
            .map(|change| format!("{} {}", change.index, change.what))
            .collect();
        let more = match self.changes.len().saturating_sub(CHANGES_SHOWN) {
            0 => String::new(),
            more => format!(", and {more} more"),
        };
        let changes = if shown.is_empty() { "nothing".to_owned() } else { shown.join(", ") };
        text + &format!("\nthen     {changes}{more}")
    }
}

/// The table of this name or number, as the replicas here know it.
fn find_table(
    stores: &[(ListedReplica, StoreInspection)],
    log: &LogInspection,
    wanted: &str,
) -> Result<TableDescription, DoctorError> {
    let flushed =
        |store: &StoreInspection| ShardMetadata::decode(&store.state().small_state).unwrap_or_default();
    let mut tables: Vec<TableDescription> = stores
        .iter()
        .flat_map(|(_, store)| {
            flushed(store).schemas.values().map(|schema| schema.description()).collect::<Vec<_>>()
        })
        .collect();
    if let Some(found) = named(&tables, wanted) {
        return Ok(found);
    }
    // One that was created lately is in the log of every shard: any will do.
    if let Some((listed, store)) = stores.first() {
        tables.extend(
            entries_behind(log, listed.key(), store.state().replayed_to(), defined_by)?.into_values(),
        );
    }
    named(&tables, wanted).ok_or_else(|| {
        let mut names: Vec<String> =
            tables.iter().map(|table| format!("{} ({})", name(table), table.number)).collect();
        names.sort();
        names.dedup();
        let existing = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        DoctorError::Unknown { what: "table", name: wanted.to_owned(), existing }
    })
}

fn name(table: &TableDescription) -> &str {
    table.definition.as_ref().map_or("?", |definition| &definition.name)
}

/// A name wins over a number. Of a name that was dropped and given again, the table is the later one.
fn named(tables: &[TableDescription], wanted: &str) -> Option<TableDescription> {
    let newest = |is_it: &dyn Fn(&&TableDescription) -> bool| {
        tables.iter().filter(is_it).max_by_key(|table| (table.number, table.definition_version)).cloned()
    };
    newest(&|table| name(table) == wanted).or_else(|| newest(&|table| table.number.to_string() == wanted))
}

pub(super) fn run(output: Output, args: &GetArgs) -> Result<ExitCode, DoctorError> {
    let data = DataDirectory::open(&args.place.directory)?;
    let log = data.log()?;
    let mut stores = Vec::new();
    for listed in data.listed()?.into_iter().filter(|listed| listed.group != META_GROUP && !listed.damaged) {
        stores.push((listed, StoreInspection::open(&data.replica(&listed))?));
    }
    let table = find_table(&stores, &log, &args.table)?;
    let key = key_of(table.number, args.id);
    let mut rows = Vec::new();
    for (listed, store) in stores.iter().filter(|(listed, _)| listed.holds(key)) {
        rows.push(RowView::of(listed, store, &log, &table, key)?);
    }
    let name = name(&table);
    if rows.is_empty() {
        let existing = "others, on other nodes: no shard that is here holds its key".to_owned();
        return Err(DoctorError::Unknown { what: "row", name: args.id.to_string(), existing });
    }
    match output {
        Output::Json => {
            let key = format!("{key:016x}");
            output::json(
                &json!({ "table": name, "number": table.number, "id": args.id, "key": key, "replicas": rows }),
            )?;
        }
        Output::Table => {
            let texts: Vec<String> = rows.iter().map(RowView::to_text).collect();
            let head =
                format!("table    {name} ({})\nid       {}\nkey      {key:016x}", table.number, args.id);
            let _ = output::line(&format!("{head}\n{}", texts.join("\n")))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
