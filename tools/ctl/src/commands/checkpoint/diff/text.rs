//! The report for a terminal. The page has the same columns.

use super::report::{FindingKind, Kind, Part, Report, short, some_ids};
use crate::colour::Tone;
use crate::output::{table, toned};

/// More would push the tables off the screen.
const FINDINGS_MAX: usize = 20;

pub(super) const TABLE_COLUMNS: [&str; 12] = [
    "table",
    "rows a",
    "rows b",
    "added",
    "removed",
    "changed",
    "norm a",
    "norm b",
    "drift",
    "max |a-b|",
    "not finite",
    "what",
];
pub(super) const LAYER_COLUMNS: [&str; 8] =
    ["layer", "shape", "norm a", "norm b", "drift", "max |a-b|", "not finite", "what"];

pub(super) fn render(report: &Report) -> String {
    let [a, b] = report.titles();
    let mut blocks = vec![format!("a: {a}\nb: {b}"), findings(report)];
    if !report.tables.is_empty() {
        blocks.push(toned(TABLE_COLUMNS, report.tables.iter().map(table_cells), tone).trim_fmt());
    }
    if !report.layers.is_empty() {
        blocks.push(toned(LAYER_COLUMNS, report.layers.iter().map(layer_cells), tone).trim_fmt());
    }
    let unusual =
        Vec::from_iter(report.findings.iter().take(FINDINGS_MAX).filter_map(|finding| finding.part));
    let listed = report.parts().enumerate().filter(|(at, part)| part.run().is_none() || unusual.contains(at));
    let lists = Vec::from_iter(listed.flat_map(|(_, part)| lists_of(part)));
    if !lists.is_empty() {
        blocks.push(table(["of", "rows", "ids"], lists).trim_fmt());
    }
    blocks.join("\n\n")
}

fn findings(report: &Report) -> String {
    if report.findings.is_empty() {
        return report.verdict().to_owned();
    }
    let mut text = "Unusual:".to_owned();
    for finding in report.findings.iter().take(FINDINGS_MAX) {
        let tone = if finding.kind < FindingKind::NotCompared { Tone::Bad } else { Tone::Warning };
        text += &format!("\n  - {}", tone.paint(&finding.text));
    }
    if report.findings.len() > FINDINGS_MAX {
        text += &format!(
            "\n  and {} more, which --html and --output json list",
            report.findings.len() - FINDINGS_MAX
        );
    }
    text
}

fn tone(title: &str, text: &str) -> Tone {
    match (title, text) {
        ("what", "equal") => Tone::Good,
        (_, "0" | "-") => Tone::Plain,
        ("not finite", _) => Tone::Bad,
        ("added" | "removed" | "changed", _) => Tone::Warning,
        _ => Tone::Plain,
    }
}

pub(super) fn table_cells(part: &Part) -> [String; 12] {
    let count = |rows: Option<u64>| rows.map_or_else(|| "-".to_owned(), |rows| rows.to_string());
    let [label, _, norm_a, norm_b, drift, largest, non_finite, what] = layer_cells(part);
    let [rows_a, rows_b] = [part.rows_a, part.rows_b].map(count);
    let [added, removed, changed] = [part.added, part.removed, part.changed].map(|rows| rows.to_string());
    [label, rows_a, rows_b, added, removed, changed, norm_a, norm_b, drift, largest, non_finite, what]
}

pub(super) fn layer_cells(part: &Part) -> [String; 8] {
    let float = |value: Option<f64>| value.map_or_else(|| "-".to_owned(), short);
    let shape = match &part.kind {
        Kind::Layer { shape, .. } => format!("{shape:?}"),
        Kind::Table { .. } => String::new(),
    };
    let non_finite = match [&part.non_finite_a, &part.non_finite_b].map(|found| found.weights + found.state) {
        [0, 0] => "0".to_owned(),
        [before, after] => format!("{before} -> {after}"),
    };
    let what = match part.on {
        _ if part.equal => "equal",
        "a" => "only in a",
        "b" => "only in b",
        _ if !part.schema.is_empty() => "definitions differ",
        _ if part.added + part.removed + part.changed == 0 && part.run().is_none() => {
            "admission counts differ"
        }
        _ => "rows differ",
    };
    let [norm_a, norm_b, drift, largest] =
        [part.norm_a, part.norm_b, part.drift, part.max_abs_diff].map(float);
    [part.label(), shape, norm_a, norm_b, drift, largest, non_finite, what.to_owned()]
}

/// The lists of ids other than the rows that moved most, each with its title. Empty ones are left out.
pub(super) fn id_lists(part: &Part) -> impl Iterator<Item = (&'static str, String)> {
    let lists = [
        ("new", some_ids(&part.added_ids, part.added)),
        ("removed", some_ids(&part.removed_ids, part.removed)),
        ("not finite in a", some_ids(&part.non_finite_a.ids, 0)),
        ("not finite in b", some_ids(&part.non_finite_b.ids, 0)),
    ];
    lists.into_iter().filter(|(_, ids)| !ids.is_empty())
}

fn lists_of(part: &Part) -> impl Iterator<Item = [String; 3]> {
    let moved = Vec::from_iter(part.moved.iter().map(|row| format!("{} ({})", row.id, short(row.distance))));
    let moved = (!moved.is_empty()).then(|| ("moved most", moved.join(", ")));
    // A space keeps a single id from being aligned as a number.
    moved.into_iter().chain(id_lists(part)).map(|(title, ids)| [part.label(), title.to_owned(), ids + " "])
}
