//! The report as one HTML page, which has no script and loads nothing.
//!
//! Invariant: text from a checkpoint or a command line enters the page only through [`escaped`].

use std::collections::BTreeSet;

use super::plots::{Axis, histograms};
use super::report::{FindingKind, Part, Report, short};
use super::text::{LAYER_COLUMNS, TABLE_COLUMNS, id_lists, layer_cells, table_cells};

const STYLE: &str = include_str!("page.css");
const BARS_MAX: usize = 25;

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// A link to the details of the part at this position.
fn link(at: usize, text: &str) -> String {
    format!(r##"<a href="#part-{at}">{}</a>"##, escaped(text))
}

pub(super) fn render(report: &Report) -> String {
    let [a, b] = report.titles().map(|title| escaped(&title));
    let serious = report.findings.iter().filter(|finding| finding.kind < FindingKind::NotCompared);
    let unusual = BTreeSet::from_iter(serious.filter_map(|finding| finding.part));
    let mut page = format!(
        r#"<!doctype html>
<html lang="en"><head><meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>From {a} to {b}</title>
<style>{STYLE}</style></head><body>
<h1>From <b class="a">{a}</b> (a) to <b class="b">{b}</b> (b)</h1>
"#
    );
    page += &findings(report);
    page += &drifts(report, &unusual).unwrap_or_default();
    page += &overview("Tables", TABLE_COLUMNS, report.tables.iter().map(table_cells), 0);
    page += &overview("Layers", LAYER_COLUMNS, report.layers.iter().map(layer_cells), report.tables.len());
    page += "<h2>Rows</h2>\n";
    let mut parts = Vec::from_iter(report.parts().enumerate());
    parts.sort_by_key(|(at, _)| !unusual.contains(at));
    for (at, part) in parts {
        page += &details(at, part, unusual.contains(&at) || (part.run().is_none() && !part.equal));
    }
    page + "</body></html>\n"
}

fn findings(report: &Report) -> String {
    if report.findings.is_empty() {
        return format!("<p>{}</p>\n", report.verdict());
    }
    let mut html = "<h2>Unusual</h2>\n<ul>\n".to_owned();
    for finding in &report.findings {
        let class = if finding.kind < FindingKind::NotCompared { r#" class="serious""# } else { "" };
        let text = finding.part.map_or_else(|| escaped(&finding.text), |at| link(at, &finding.text));
        html += &format!("<li{class}>{text}</li>\n");
    }
    html + "</ul>\n"
}

/// A bar for each of the parts that have drifted most. `None` if none has.
fn drifts(report: &Report, unusual: &BTreeSet<usize>) -> Option<String> {
    let drifted = report.parts().enumerate().filter_map(|(at, part)| Some((at, part, part.drift?)));
    let mut drifted = Vec::from_iter(drifted.filter(|(.., drift)| *drift > 0.0));
    drifted.sort_by(|one, other| other.2.total_cmp(&one.2));
    drifted.truncate(BARS_MAX);
    // In per cent. The shortest bar stays visible.
    let axis = Axis::over(drifted.iter().flat_map(|(.., drift)| [*drift, drift / 2.0]), [0.0, 96.0])?;
    let mut html = r#"<h2>Largest drift</h2>
<p class="note">Drift is the distance between the weights that both versions have, divided by their norm in a.</p>
<div class="scroll"><table class="bars">
"#
    .to_owned();
    for (at, part, drift) in drifted {
        let class = if unusual.contains(&at) { "unusual" } else { "moved" };
        html += &format!(
            r#"<tr><td>{}</td><td>{}</td><td><svg height="14"><rect class="{class}" width="{:.1}%" height="14"/></svg></td></tr>"#,
            link(at, &part.label()),
            short(drift),
            axis.at(drift)
        );
    }
    html += r#"<tr><td></td><td></td><td><svg height="20">"#;
    for (at, label) in axis.ticks() {
        html += &format!(r#"<line class="axis" x1="{at:.1}%" x2="{at:.1}%" y2="5"/>"#);
        html += &format!(r#"<text x="{at:.1}%" y="17" text-anchor="middle">{label}</text>"#);
    }
    Some(html + "</svg></td></tr></table></div>\n")
}

/// `first` is the position of the first row's part.
fn overview<const N: usize>(
    title: &str,
    columns: [&str; N],
    rows: impl ExactSizeIterator<Item = [String; N]>,
    first: usize,
) -> String {
    if rows.len() == 0 {
        return String::new();
    }
    let mut html = format!(
        r#"<h2>{title}</h2><div class="scroll"><table><tr><th>{}</th></tr>"#,
        columns.join("</th><th>")
    );
    for (at, cells) in (first..).zip(rows) {
        let rest = Vec::from_iter(cells[1..].iter().map(|cell| escaped(cell)));
        html += &format!("\n<tr><td>{}</td><td>{}</td></tr>", link(at, &cells[0]), rest.join("</td><td>"));
    }
    html + "</table></div>\n"
}

fn details(at: usize, part: &Part, is_open: bool) -> String {
    let open = if is_open { " open" } else { "" };
    // A browser opens the details when a link leads into them.
    let mut html = format!(
        r#"<details{open}><summary>{}</summary><div class="plots" id="part-{at}">"#,
        escaped(&part.label())
    );
    let norms = histograms("Rows by their norm", &[("a", &part.row_norms_a), ("b", &part.row_norms_b)]);
    if let Some(plot) = norms {
        html += &format!(
            r#"<figure>{plot}<figcaption>Rows by their norm in <b class="a">a</b> and <b class="b">b</b>. Zero rows: {} and {}.</figcaption></figure>"#,
            part.row_norms_a.zeros, part.row_norms_b.zeros
        );
    }
    if let Some(plot) = histograms("Rows by how far they moved", &[("moved", &part.row_distances)]) {
        html += &format!(
            "<figure>{plot}<figcaption>Rows by how far they moved. Unmoved rows: {}.</figcaption></figure>",
            part.row_distances.zeros
        );
    }
    html += "</div><dl>";
    for (title, ids) in id_lists(part) {
        html += &format!("<dt>{title}</dt><dd>{}</dd>", escaped(&ids));
    }
    html += "</dl>";
    if !part.moved.is_empty() {
        html += &format!(
            "<table><tr><th>{}</th><th>moved by</th><th>norm a</th><th>norm b</th></tr>",
            part.unit()
        );
        for row in &part.moved {
            let numbers = [row.distance, row.norm_a, row.norm_b].map(short);
            html += &format!("<tr><td>{}</td><td>{}</td></tr>", row.id, numbers.join("</td><td>"));
        }
        html += "</table>";
    }
    html + "</details>\n"
}
