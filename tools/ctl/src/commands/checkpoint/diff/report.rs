//! The report, as `--output json` prints it. Scripts rely on its fields: add freely, never rename.

use evershard_checkpoint::diff::layers::{Layer, LayerDiff};
use evershard_checkpoint::diff::{Compared, Histogram, RowsDiff, Summary, TableDiff, Top};
use evershard_health::display_name;
use evershard_proto::v1::IdType;
use serde::Serialize;
use serde_json::{Number, json};

use super::schema::{self, FieldView};
use crate::output::printable;

#[derive(Debug, Default, Serialize)]
pub(super) struct Report {
    pub(super) a: String,
    pub(super) b: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) run_a: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) run_b: Option<String>,
    pub(super) equal: bool,
    /// The most serious first.
    pub(super) findings: Vec<Finding>,
    pub(super) tables: Vec<Part>,
    pub(super) layers: Vec<Part>,
    pub(super) not_compared: Vec<NotCompared>,
    /// Whether the tables that Evershard keeps for itself differ. It is false if a run or a table was selected.
    pub(super) other_state_differs: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) incomplete_a: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) incomplete_b: Vec<String>,
}

/// Something unusual.
#[derive(Debug, Serialize)]
pub(super) struct Finding {
    pub(super) kind: FindingKind,
    /// The table or layer. Null if it concerns all layers of a run.
    pub(super) name: Option<String>,
    /// Null for a table.
    pub(super) run: Option<String>,
    pub(super) text: String,
    /// Its position in [`Report::parts`].
    #[serde(skip)]
    pub(super) part: Option<usize>,
    /// Orders the findings of one kind.
    #[serde(skip)]
    pub(super) size: f64,
}

/// The most serious first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum FindingKind {
    NonFinite,
    Norm,
    Outlier,
    Removed,
    Drift,
    NotCompared,
    OneSide,
    Definition,
}

/// A layer, or with a null `layer` those of a run.
#[derive(Debug, Serialize)]
pub(super) struct NotCompared {
    pub(super) run: String,
    pub(super) layer: Option<String>,
    pub(super) reason: String,
}

/// A table or a layer. Numbers that do not exist are null.
#[derive(Debug, Serialize)]
pub(super) struct Part {
    pub(super) name: String,
    /// "a", "b" or "both".
    pub(super) on: &'static str,
    pub(super) equal: bool,
    #[serde(flatten)]
    pub(super) kind: Kind,
    pub(super) rows_a: Option<u64>,
    pub(super) rows_b: Option<u64>,
    pub(super) added: u64,
    pub(super) removed: u64,
    pub(super) changed: u64,
    pub(super) norm_a: Option<f64>,
    pub(super) norm_b: Option<f64>,
    pub(super) distance: f64,
    pub(super) drift: Option<f64>,
    pub(super) growth: Option<f64>,
    /// Of weights.
    pub(super) max_abs_diff: Option<f64>,
    max_abs_diff_at: Option<Place>,
    /// Pairs of floats that differ and are not both finite.
    non_finite: u64,
    pub(super) non_finite_a: NonFinite,
    pub(super) non_finite_b: NonFinite,
    pub(super) added_ids: Vec<Number>,
    pub(super) removed_ids: Vec<Number>,
    pub(super) moved: Vec<MovedRow>,
    pub(super) row_norms_a: Bins,
    pub(super) row_norms_b: Bins,
    pub(super) row_distances: Bins,
    pub(super) schema: Vec<FieldView>,
    /// Weights of the first version.
    #[serde(skip)]
    pub(super) values: u64,
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Kind {
    Table {
        /// If the second version has another name for it.
        #[serde(skip_serializing_if = "Option::is_none")]
        name_b: Option<String>,
        /// A dense tensor, whose rows are its blocks.
        dense: bool,
        /// "rows", "same_files" or "one_side".
        compared: &'static str,
        max_abs_diff_state: Option<f64>,
        /// Counting records, which are no rows yet, that differ.
        counting_changed: u64,
        digest_a: Option<String>,
        digest_b: Option<String>,
    },
    Layer {
        run: String,
        /// In the last version that has it.
        dtype: String,
        shape: Vec<u64>,
        #[serde(skip)]
        is_float: bool,
    },
}

#[derive(Debug, Serialize)]
struct Place {
    id: u64,
    column: usize,
}

#[derive(Debug, Serialize)]
pub(super) struct NonFinite {
    pub(super) weights: u64,
    pub(super) state: u64,
    pub(super) ids: Vec<Number>,
}

#[derive(Debug, Serialize)]
pub(super) struct MovedRow {
    pub(super) id: Number,
    pub(super) distance: f64,
    pub(super) norm_a: f64,
    pub(super) norm_b: f64,
}

/// A histogram. Each bin ends at the square root of two times its lower bound.
#[derive(Debug, Serialize)]
pub(super) struct Bins {
    pub(super) zeros: u64,
    /// Of the others, to within a fifth.
    pub(super) median: Option<f64>,
    pub(super) bins: Vec<(f64, u64)>,
}

impl Report {
    pub(super) fn parts(&self) -> impl Iterator<Item = &Part> {
        self.tables.iter().chain(&self.layers)
    }

    /// What people call the two versions.
    pub(super) fn titles(&self) -> [String; 2] {
        [(&self.a, &self.run_a), (&self.b, &self.run_b)].map(|(version, run)| match run {
            Some(run) => format!("{version} of {}", printable(run)),
            None => version.clone(),
        })
    }

    /// What to say if nothing is unusual.
    pub(super) fn verdict(&self) -> &'static str {
        if self.equal {
            "The versions are equal."
        } else if self.other_state_differs && self.parts().all(|part| part.equal) {
            "Tables and layers are equal. Other stored state differs, such as a run's position or its layers' optimizer."
        } else {
            "Nothing is unusual."
        }
    }
}

impl Bins {
    fn of(histogram: &Histogram) -> Self {
        Bins { zeros: histogram.zeros, median: histogram.median(), bins: histogram.bins().collect() }
    }
}

impl Part {
    pub(super) fn of_table(diff: &TableDiff) -> Self {
        let entries = [diff.a.as_ref(), diff.b.as_ref()];
        let definitions = Vec::from_iter(entries.iter().flatten().filter_map(|entry| entry.decode().ok()));
        let name = entries.iter().flatten().map(|entry| entry.name.clone()).next().unwrap_or_default();
        let kind = Kind::Table {
            name_b: entries[1].map(|entry| entry.name.clone()).filter(|other| *other != name),
            dense: definitions.iter().any(|definition| definition.tensor.is_some()),
            compared: match diff.compared {
                Compared::OneSide => "one_side",
                Compared::SameFiles => "same_files",
                Compared::Rows => "rows",
            },
            max_abs_diff_state: diff.rows.state.map(|farthest| farthest.difference),
            counting_changed: diff.rows.counting,
            digest_a: entries[0].map(|entry| entry.digest.clone()),
            digest_b: entries[1].map(|entry| entry.digest.clone()),
        };
        let is_signed = definitions.last().is_some_and(|definition| definition.id_type() == IdType::Signed);
        let schema = entries[0].zip(entries[1]).map_or_else(Vec::new, |(a, b)| schema::differences(a, b));
        let dim = definitions.first().map_or(0, |definition| u64::from(definition.dim));
        Part {
            equal: diff.compared != Compared::OneSide && diff.rows.is_same() && schema.is_empty(),
            schema,
            values: diff.rows.a.rows.saturating_mul(dim),
            ..Part::of(name, kind, entries.map(|entry| entry.is_some()), &diff.rows, is_signed)
        }
    }

    pub(super) fn of_layer(run: &str, layers: [Option<&Layer>; 2], diff: &LayerDiff) -> Self {
        let last = layers[1].or(layers[0]);
        let kind = Kind::Layer {
            run: run.to_owned(),
            dtype: last.map(|layer| layer.dtype.clone()).unwrap_or_default(),
            shape: last.map(|layer| layer.shape.clone()).unwrap_or_default(),
            is_float: last.is_some_and(Layer::is_float),
        };
        let fields = layers[0].zip(layers[1]).into_iter().flat_map(|(a, b)| {
            [("shape", json!(a.shape), json!(b.shape)), ("dtype", json!(a.dtype), json!(b.dtype))]
        });
        let differing = fields.filter(|(_, a, b)| a != b);
        let name = last.map(|layer| layer.name.clone()).unwrap_or_default();
        Part {
            equal: diff.is_same,
            schema: differing.map(|(field, a, b)| FieldView { field: field.to_owned(), a, b }).collect(),
            values: layers[0].map_or(0, |layer| layer.shape.iter().product()),
            ..Part::of(name, kind, layers.map(|layer| layer.is_some()), &diff.rows, false)
        }
    }

    fn of(name: String, kind: Kind, [in_a, in_b]: [bool; 2], rows: &RowsDiff, is_signed: bool) -> Self {
        let shown = |id: u64| if is_signed { Number::from(id.cast_signed()) } else { Number::from(id) };
        let ids = |ids: &Top<u64>| Vec::from_iter(ids.sorted().into_iter().map(shown));
        let non_finite = |summary: &Summary| NonFinite {
            weights: summary.non_finite,
            state: summary.non_finite_state,
            ids: ids(&summary.non_finite_ids),
        };
        let moved = rows.moved().into_iter().map(|row| MovedRow {
            id: shown(row.id),
            distance: row.distance,
            norm_a: row.norms[0],
            norm_b: row.norms[1],
        });
        Part {
            name,
            on: match (in_a, in_b) {
                (true, true) => "both",
                (true, false) => "a",
                (false, _) => "b",
            },
            equal: false,
            kind,
            rows_a: in_a.then_some(rows.a.rows),
            rows_b: in_b.then_some(rows.b.rows),
            added: rows.added,
            removed: rows.removed,
            changed: rows.changed,
            norm_a: in_a.then(|| rows.a.squares.sqrt()),
            norm_b: in_b.then(|| rows.b.squares.sqrt()),
            distance: rows.distance(),
            drift: rows.drift(),
            growth: rows.growth(),
            max_abs_diff: rows.weights.map(|at| at.difference),
            max_abs_diff_at: rows.weights.map(|at| Place { id: at.id, column: at.column }),
            non_finite: rows.non_finite,
            non_finite_a: non_finite(&rows.a),
            non_finite_b: non_finite(&rows.b),
            added_ids: ids(&rows.added_ids),
            removed_ids: ids(&rows.removed_ids),
            moved: moved.collect(),
            row_norms_a: Bins::of(&rows.a.norms),
            row_norms_b: Bins::of(&rows.b.norms),
            row_distances: Bins::of(&rows.distances),
            schema: Vec::new(),
            values: 0,
        }
    }

    /// The run of a layer.
    pub(super) fn run(&self) -> Option<&str> {
        match &self.kind {
            Kind::Table { .. } => None,
            Kind::Layer { run, .. } => Some(run),
        }
    }

    /// Its name for people, without anything that could control a terminal.
    pub(super) fn label(&self) -> String {
        printable(&match &self.kind {
            Kind::Table { name_b: Some(other), .. } => {
                format!("{} -> {}", display_name(&self.name), display_name(other))
            }
            Kind::Table { .. } => display_name(&self.name),
            Kind::Layer { run, .. } => format!("{run}: {}", self.name),
        })
    }

    /// What its ids count.
    pub(super) fn unit(&self) -> &'static str {
        match self.kind {
            Kind::Table { dense: false, .. } => "id",
            Kind::Table { .. } => "block",
            Kind::Layer { .. } => "row",
        }
    }
}

/// With three significant digits.
pub(super) fn short(value: f64) -> String {
    match value.abs() {
        0.0 => "0".to_owned(),
        size @ 0.001..100_000.0 => format!("{value:.*}", (2.0 - size.log10().floor()).max(0.0) as usize),
        _ => format!("{value:.2e}"),
    }
}

/// The first of `count` ids.
pub(super) fn some_ids(ids: &[Number], count: u64) -> String {
    let listed = Vec::from_iter(ids.iter().map(Number::to_string)).join(", ");
    match count.saturating_sub(ids.len() as u64) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}
