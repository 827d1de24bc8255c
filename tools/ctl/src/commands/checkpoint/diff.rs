//! `evershardctl checkpoint diff`.

use std::collections::BTreeMap;
use std::process::ExitCode;

use clap::Args;
use evershard_checkpoint::diff::{
    Compared, Farthest, RowsDiff, Side, TableDiff, bytes_to_read, diff_table, table_names,
};
use evershard_checkpoint::manifest::TableEntry;
use evershard_checkpoint::name::CheckpointName;
use indicatif::ProgressBar;
use serde::Serialize;
use serde_json::Value;

use super::patience;
use crate::cli::{Global, Output};
use crate::colour::Tone;
use crate::commands::table::{definition_of, plain};
use crate::error::CtlError;
use crate::output;
use crate::progress;

/// Compare two checkpoints: tables, definitions, and rows one by one.
#[derive(Debug, Args)]
#[command(after_help = "\
Compares both checkpoints row by row, skipping tables with identical files. No cluster is needed. Rows are
equal if their weights, optimizer state and step counts are bit-identical; row versions are ignored.

A table that was recreated or restored with --tables in between cannot be compared, because its key order
differs.

Examples:
  evershardctl checkpoint diff day-1 day-2 --from file:///ckpt
  evershardctl checkpoint diff day-1 day-1 --from file:///ckpt --from-b s3://bucket/copy --exit-code
  evershardctl checkpoint diff day-1 day-2 --from file:///ckpt --table items --output json | jq '.tables[0].changed'")]
pub(crate) struct DiffArgs {
    /// The first checkpoint's name.
    a: CheckpointName,
    /// The second checkpoint's name.
    b: CheckpointName,
    /// The directory or bucket.
    #[arg(long, value_name = "URL")]
    from: String,
    /// Location of the second checkpoint [default: same as --from].
    #[arg(long, value_name = "URL")]
    from_b: Option<String>,
    /// Include only this table (repeatable) [default: all].
    #[arg(long = "table", value_name = "TABLE")]
    tables: Vec<String>,
    /// Exit with code 1 if the checkpoints differ.
    #[arg(long)]
    exit_code: bool,
}

#[derive(Debug, Default, Serialize)]
struct DiffView {
    a: String,
    b: String,
    equal: bool,
    tables: Vec<TableView>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    incomplete_a: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    incomplete_b: Vec<String>,
}

/// Numbers that are not known are null.
#[derive(Debug, Serialize)]
struct TableView {
    name: String,
    /// "a", "b" or "both".
    on: &'static str,
    equal: bool,
    /// "rows", "same_files", "one_side", or "numbers": of such nothing is known.
    compared: &'static str,
    rows_a: Option<u64>,
    rows_b: Option<u64>,
    added: Option<u64>,
    removed: Option<u64>,
    changed: Option<u64>,
    /// Of weights.
    max_abs_diff: Option<f64>,
    max_abs_diff_at: Option<PlaceView>,
    /// Of optimizer state.
    max_abs_diff_state: Option<f64>,
    /// Pairs of floats that differ and are not both finite.
    non_finite: u64,
    /// Counting records, which are no rows yet, that differ.
    counting_changed: u64,
    digest_a: Option<String>,
    digest_b: Option<String>,
    schema: Vec<FieldView>,
}

#[derive(Debug, Serialize)]
struct PlaceView {
    id: u64,
    column: usize,
}

/// A field of the definition that differs.
#[derive(Debug, Serialize)]
struct FieldView {
    field: String,
    a: Value,
    b: Value,
}

impl TableView {
    fn of(diff: &TableDiff) -> Self {
        let nothing = RowsDiff::default();
        let (compared, rows) = match &diff.rows {
            Compared::OneSide => ("one_side", &nothing),
            Compared::SameFiles => ("same_files", &nothing),
            Compared::Rows(rows) => ("rows", rows),
            Compared::Numbers => ("numbers", &nothing),
        };
        let (a, b) = (diff.a.as_ref(), diff.b.as_ref());
        let farthest = |farthest: Option<Farthest>| farthest.map(|farthest| farthest.difference);
        TableView {
            name: diff.name.clone(),
            on: match (a, b) {
                (Some(_), None) => "a",
                (None, _) => "b",
                (Some(_), Some(_)) => "both",
            },
            equal: diff.is_same(),
            compared,
            rows_a: a.map(|entry| if compared == "rows" { rows.rows_a } else { entry.rows }),
            rows_b: b.map(|entry| if compared == "rows" { rows.rows_b } else { entry.rows }),
            added: diff.added(),
            removed: diff.removed(),
            changed: diff.changed(),
            max_abs_diff: farthest(rows.weights),
            max_abs_diff_at: rows.weights.map(|at| PlaceView { id: at.id, column: at.column }),
            max_abs_diff_state: farthest(rows.state),
            non_finite: rows.non_finite,
            counting_changed: rows.counting,
            digest_a: a.map(|entry| entry.digest.clone()),
            digest_b: b.map(|entry| entry.digest.clone()),
            schema: a.zip(b).map_or_else(Vec::new, |(a, b)| schema(a, b)),
        }
    }
}

/// Which fields of two definitions differ. What is only in fields that this build does not know is called so.
fn schema(a: &TableEntry, b: &TableEntry) -> Vec<FieldView> {
    let mut found = Vec::new();
    let mut differ = |field: &str, a: Value, b: Value| {
        if a != b {
            found.push(FieldView { field: field.to_owned(), a, b });
        }
    };
    differ("number", a.number.into(), b.number.into());
    if let (Ok(one), Ok(other)) = (a.decode(), b.decode()) {
        let (one, other) = (flat(definition_of(&one)), flat(definition_of(&other)));
        let names: std::collections::BTreeSet<&String> = one.keys().chain(other.keys()).collect();
        for name in names {
            let of = |fields: &BTreeMap<String, Value>| fields.get(name).cloned().unwrap_or(Value::Null);
            differ(name, of(&one), of(&other));
        }
    }
    if found.is_empty() && a.definition != b.definition {
        let what = |entry: &TableEntry| Value::from(format!("{} bytes", entry.definition.len()));
        found.push(FieldView {
            field: "definition (fields unknown to this build)".into(),
            a: what(a),
            b: what(b),
        });
    }
    found
}

/// `{"optimizer": {"lr": 1}}` as `optimizer.lr`.
fn flat(fields: Value) -> BTreeMap<String, Value> {
    let mut found = BTreeMap::new();
    let mut left = vec![(String::new(), fields)];
    while let Some((name, value)) = left.pop() {
        match value {
            Value::Object(fields) => {
                let dot = if name.is_empty() { "" } else { "." };
                left.extend(fields.into_iter().map(|(field, value)| (format!("{name}{dot}{field}"), value)));
            }
            value => drop(found.insert(name, value)),
        }
    }
    found
}

pub(crate) async fn run(global: &Global, args: &DiffArgs) -> Result<ExitCode, CtlError> {
    let target_a = super::open(global, &args.from)?;
    let target_b =
        args.from_b.as_ref().map_or_else(|| Ok(target_a.clone()), |url| super::open(global, url))?;
    let (content_a, content_b) = (
        patience::readable(global, &target_a, &args.a).await?,
        patience::readable(global, &target_b, &args.b).await?,
    );
    let a = Side { target: &target_a, content: &content_a };
    let b = Side { target: &target_b, content: &content_b };
    let mut names = table_names(&content_a, &content_b);
    for wanted in &args.tables {
        if !names.contains(wanted) {
            return Err(CtlError::Unknown {
                what: "table",
                name: wanted.clone(),
                existing: names.join(", "),
            });
        }
    }
    names.retain(|name| args.tables.is_empty() || args.tables.contains(name));
    // Shown on a terminal only.
    let bar = ProgressBar::new(bytes_to_read(a, b, &names));
    bar.set_style(progress::style("{bar:40} {bytes} of {total_bytes}{speed_bytes}"));
    let is_shared = args.from_b.is_none();
    let read = || target_a.bytes_read() + if is_shared { 0 } else { target_b.bytes_read() };
    let mut tables = Vec::new();
    for name in &names {
        let diff = diff_table(a, b, name, |_| bar.set_position(read())).await?;
        tables.push(TableView::of(&diff));
    }
    bar.finish_and_clear();
    let equal = tables.iter().all(|table| table.equal);
    let (incomplete_a, incomplete_b) = (content_a.incomplete_jobs(), content_b.incomplete_jobs());
    let view =
        DiffView { a: args.a.to_string(), b: args.b.to_string(), equal, tables, incomplete_a, incomplete_b };
    super::warn_incomplete(&view.a, &view.incomplete_a);
    super::warn_incomplete(&view.b, &view.incomplete_b);
    match global.output {
        Output::Json => output::json(&view)?,
        Output::Table => show(&view)?,
    }
    Ok(if args.exit_code && !view.equal { ExitCode::from(1) } else { ExitCode::SUCCESS })
}

fn show(view: &DiffView) -> Result<(), CtlError> {
    let number = |number: Option<u64>| number.map_or("-".to_owned(), |number| number.to_string());
    let float = |float: Option<f64>| float.map_or("-".to_owned(), |float| format!("{float:.6e}"));
    output::print(&output::toned(
        ["table", "rows a", "rows b", "added", "removed", "changed", "max |a-b|", "of state", "what"],
        view.tables.iter().map(|table| {
            let what = match (table.equal, table.compared, table.on) {
                (true, ..) => "equal",
                (_, _, "a") => "only in a",
                (_, _, "b") => "only in b",
                (_, "numbers", _) => "NOT COMPARED: the table numbers differ, so ids hash differently",
                _ if table.schema.is_empty() => "rows differ",
                _ => "definitions differ",
            };
            [
                table.name.clone(),
                number(table.rows_a),
                number(table.rows_b),
                number(table.added),
                number(table.removed),
                number(table.changed),
                float(table.max_abs_diff),
                float(table.max_abs_diff_state),
                what.to_owned(),
            ]
        }),
        |title, text| match (title, text) {
            ("what", "equal") => Tone::Good,
            ("what", _) => Tone::Bad,
            ("added" | "removed" | "changed", number) if !matches!(number, "0" | "-") => Tone::Warning,
            _ => Tone::Plain,
        },
    ))?;
    if view.tables.iter().any(|table| !table.schema.is_empty()) {
        output::text_line("")?;
        let fields = view.tables.iter().flat_map(|table| {
            let row = |field: &FieldView| {
                [table.name.clone(), field.field.clone(), plain(&field.a), plain(&field.b)]
            };
            table.schema.iter().map(row).collect::<Vec<_>>()
        });
        output::print(&output::table(["table", "field", "a", "b"], fields))?;
    }
    for table in view.tables.iter().filter(|table| table.non_finite + table.counting_changed > 0) {
        let (floats, counting) = (table.non_finite, table.counting_changed);
        output::text_line(&format!(
            "{}: {floats} floats changed to or from what is not finite, {counting} counting records differ",
            table.name
        ))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use evershard_proto::v1::{Optimizer, Sgd, TableDefinition, optimizer};
    use prost::Message;

    fn entry(lr: f32) -> TableEntry {
        let optimizer = Optimizer { kind: Some(optimizer::Kind::Sgd(Sgd { lr })), ..Default::default() };
        let definition = TableDefinition {
            name: "items".into(),
            dim: 2,
            optimizer: Some(optimizer),
            ..Default::default()
        };
        let definition = definition.encode_to_vec();
        TableEntry {
            name: "items".into(),
            number: 4,
            definition,
            definition_version: 1,
            rows: 3,
            digest: "d".into(),
        }
    }

    #[test]
    fn the_json_has_the_stable_shape() {
        let at = Farthest { difference: 0.5, id: u64::MAX, column: 1 };
        let rows = RowsDiff {
            rows_a: 3,
            rows_b: 3,
            added: 1,
            removed: 1,
            changed: 2,
            weights: Some(at),
            ..Default::default()
        };
        let diff = TableDiff {
            name: "items".into(),
            a: Some(entry(0.5)),
            b: Some(entry(0.25)),
            rows: Compared::Rows(rows),
        };
        let view = DiffView {
            a: "x".into(),
            b: "y".into(),
            equal: false,
            tables: vec![TableView::of(&diff)],
            ..DiffView::default()
        };
        let json = serde_json::to_string(&view).unwrap();
        let expected = r#"{"a":"x","b":"y","equal":false,"tables":[{"name":"items","on":"both","equal":false,"compared":"rows","rows_a":3,"rows_b":3,"added":1,"removed":1,"changed":2,"max_abs_diff":0.5,"max_abs_diff_at":{"id":18446744073709551615,"column":1},"max_abs_diff_state":null,"non_finite":0,"counting_changed":0,"digest_a":"d","digest_b":"d","schema":[{"field":"optimizer.lr","a":0.5,"b":0.25}]}]}"#;
        assert_eq!(json, expected);
    }

    #[test]
    fn fields_of_a_newer_build_are_called_so() {
        let (a, mut b) = (entry(0.5), entry(0.5));
        assert!(schema(&a, &b).is_empty());
        // Field 1000, a varint.
        b.definition.extend([0xc0, 0x3e, 1]);
        assert!(schema(&a, &b)[0].field.contains("unknown"));
        b.number = 5;
        assert_eq!(schema(&a, &b)[0].field, "number");
    }
}
