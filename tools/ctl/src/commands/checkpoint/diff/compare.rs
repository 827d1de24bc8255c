//! Pairs the tables, runs and layers of two versions, and compares each pair.

use std::collections::{BTreeSet, HashMap};

use evershard_checkpoint::diff::layers::{Layer, Layers, LayersError, StoredRun, diff_layer, runs_of};
use evershard_checkpoint::diff::{Side, bytes_to_read, diff_table};
use evershard_checkpoint::name::is_internal;
use evershard_checkpoint::reader::Description;
use evershard_health::display_name;
use evershard_proto::namespace::Scope;
use indicatif::ProgressBar;

use super::findings;
use super::report::{NotCompared, Part, Report};
use crate::error::CtlError;
use crate::progress;

/// What the command line selects.
pub(super) struct Wanted<'a> {
    /// As the user has named them.
    pub(super) versions: [String; 2],
    pub(super) runs: Option<[&'a str; 2]>,
    pub(super) tables: &'a [String],
    pub(super) with_internal: bool,
    pub(super) top: usize,
}

/// What each version calls a table. The name is empty where the table is not part of the model.
type TablePair = [String; 2];
type RunPair<'a> = [Option<StoredRun<'a>>; 2];

pub(super) async fn compare(sides: [Side<'_>; 2], wanted: &Wanted<'_>) -> Result<Report, CtlError> {
    let [a, b] = sides;
    let (mut tables, mut runs) = match wanted.runs {
        Some(names) => of_runs(sides, names, wanted).await?,
        None => of_everything(sides),
    };
    select(&mut tables, wanted)?;
    runs.retain(|_| wanted.tables.is_empty());
    let of_tables = tables.iter().map(|[one, other]| bytes_to_read(a, b, [one, other]));
    let of_runs = runs.iter().flat_map(|pair| pair.iter().zip(sides));
    let of_runs = of_runs.filter_map(|(run, side)| Some(side.bytes_of(run.as_ref()?.table)));
    // Shown on a terminal only.
    let bar = ProgressBar::new(of_tables.chain(of_runs).sum());
    bar.set_style(progress::style("{bar:40} {bytes} of {total_bytes}{speed_bytes}"));
    let mut progress = || bar.set_position(a.target.bytes_read() + b.target.bytes_read());
    let mut report = Report {
        a: wanted.versions[0].clone(),
        b: wanted.versions[1].clone(),
        run_a: wanted.runs.map(|runs| runs[0].to_owned()),
        run_b: wanted.runs.map(|runs| runs[1].to_owned()),
        other_state_differs: wanted.runs.is_none() && wanted.tables.is_empty() && internal(a) != internal(b),
        incomplete_a: a.content.incomplete_jobs(),
        incomplete_b: b.content.incomplete_jobs(),
        ..Report::default()
    };
    for [one, other] in &tables {
        report.tables.push(Part::of_table(&diff_table(a, b, [one, other], wanted.top, &mut progress).await?));
    }
    let mut is_all_known = true;
    for pair in &runs {
        let before = report.not_compared.len();
        add_layers(&mut report, sides, pair, wanted.top, &mut progress).await?;
        let [one, other] = pair.each_ref().map(|run| run.as_ref().map(|run| &run.table.digest));
        is_all_known &= report.not_compared.len() == before || one == other;
    }
    bar.finish_and_clear();
    let are_parts_equal = report.parts().all(|part| part.equal);
    report.equal = are_parts_equal && is_all_known && !report.other_state_differs;
    report.findings = findings::of(&report);
    Ok(report)
}

/// The name and digest of each table that Evershard keeps for itself.
fn internal(side: Side<'_>) -> BTreeSet<(&str, &str)> {
    let tables = side.content.tables.iter().filter(|table| is_internal(&table.name));
    tables.map(|table| (table.name.as_str(), table.digest.as_str())).collect()
}

/// Pairs by name.
fn of_everything(sides: [Side<'_>; 2]) -> (Vec<TablePair>, Vec<RunPair<'_>>) {
    let tables =
        BTreeSet::from_iter(sides.iter().flat_map(|side| &side.content.tables).map(|table| &table.name));
    let runs = sides.map(|side| runs_of(side.content));
    let names = BTreeSet::from_iter(runs.iter().flatten().map(|run| &run.name));
    let pair = |name: &String| runs.each_ref().map(|runs| runs.iter().find(|run| run.name == *name).cloned());
    (
        tables.into_iter().map(|name| [name.clone(), name.clone()]).collect(),
        names.into_iter().map(pair).collect(),
    )
}

/// Pairs each table of the first run with the one that a fork of it would have.
async fn of_runs<'a>(
    sides: [Side<'a>; 2],
    names: [&str; 2],
    wanted: &Wanted<'_>,
) -> Result<(Vec<TablePair>, Vec<RunPair<'a>>), CtlError> {
    let (run_a, first) = find_run(sides[0], names[0], &wanted.versions[0]).await?;
    let (run_b, second) = find_run(sides[1], names[1], &wanted.versions[1]).await?;
    let mut unpaired = BTreeSet::from_iter(second.tables.iter().cloned());
    let mut pairs = Vec::new();
    for table in &first.tables {
        let other = unpaired.take(&first.name_in_copy(table, &second.name)).or_else(|| unpaired.take(table));
        pairs.push([Some(table.clone()), other]);
    }
    pairs.extend(unpaired.into_iter().map(|table| [None, Some(table)]));
    let stored = |run: &StoredRun<'_>, table: Option<String>| {
        table.and_then(|table| Scope::of(&run.name).stored(&table)).unwrap_or_default()
    };
    let mut tables =
        Vec::from_iter(pairs.into_iter().map(|[one, other]| [stored(&run_a, one), stored(&run_b, other)]));
    tables.push([run_a.table.name.clone(), run_b.table.name.clone()]);
    tables.retain(|[one, other]| sides[0].table(one).or(sides[1].table(other)).is_some());
    Ok((tables, vec![[Some(run_a), Some(run_b)]]))
}

async fn find_run<'a>(
    side: Side<'a>,
    name: &str,
    version: &str,
) -> Result<(StoredRun<'a>, Description), CtlError> {
    let runs = runs_of(side.content);
    let Some(run) = runs.iter().find(|run| display_name(&run.name) == name) else {
        let existing = listed(runs.iter().map(|run| display_name(&run.name)));
        return Err(CtlError::Unknown { what: "run", name: format!("{name} in {version}"), existing });
    };
    let Some(description) = run.description(side).await? else {
        let what =
            format!("job {name} in {version} does not list its tables, as a Run does: leave out --run");
        return Err(CtlError::Usage { what });
    };
    Ok((run.clone(), description))
}

fn select(tables: &mut Vec<TablePair>, wanted: &Wanted<'_>) -> Result<(), CtlError> {
    let is_named =
        |pair: &TablePair, name: &String| pair.iter().any(|one| one == name || display_name(one) == *name);
    let is_shown = |pair: &TablePair| wanted.with_internal || !pair.iter().any(|name| is_internal(name));
    if let Some(name) = wanted.tables.iter().find(|name| !tables.iter().any(|pair| is_named(pair, name))) {
        let names = tables.iter().filter(|pair| is_shown(pair)).flatten().filter(|name| !name.is_empty());
        let existing = listed(names.map(|name| display_name(name)));
        return Err(CtlError::Unknown { what: "table", name: name.clone(), existing });
    }
    tables.retain(|pair| match wanted.tables {
        [] => is_shown(pair),
        names => names.iter().any(|name| is_named(pair, name)),
    });
    Ok(())
}

fn listed(names: impl Iterator<Item = String>) -> String {
    let names = Vec::from_iter(BTreeSet::from_iter(names));
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}

/// Layers that cannot be read do not keep the tables from being compared.
async fn add_layers(
    report: &mut Report,
    sides: [Side<'_>; 2],
    pair: &RunPair<'_>,
    top: usize,
    progress: &mut dyn FnMut(),
) -> Result<(), CtlError> {
    let run = pair.iter().flatten().map(|run| display_name(&run.name)).next().unwrap_or_default();
    let mut found = [None, None];
    for (at, stored) in pair.iter().enumerate() {
        let Some(stored) = stored else { continue };
        match stored.layers(sides[at], progress).await {
            Ok(layers) => found[at] = Some(layers),
            Err(error) => return give_up(report, run, Some(at), error),
        }
    }
    let skipped = BTreeSet::from_iter(found.iter().flatten().flat_map(|layers| &layers.skipped));
    for name in &skipped {
        let reason = "its type or layout is not supported".to_owned();
        report.not_compared.push(NotCompared { run: run.clone(), layer: Some((*name).clone()), reason });
    }
    let mut others = HashMap::new();
    for (layers, layer) in each(found[1].as_ref()) {
        others.insert(layer.name.as_str(), (layers, layer));
    }
    let mut pairs =
        Vec::from_iter(each(found[0].as_ref()).map(|one| (Some(one), others.remove(one.1.name.as_str()))));
    let added = each(found[1].as_ref()).filter(|(_, layer)| others.contains_key(layer.name.as_str()));
    pairs.extend(added.map(|other| (None, Some(other))));
    pairs.retain(|(one, other)| !one.iter().chain(other).any(|(_, layer)| skipped.contains(&layer.name)));
    for (one, other) in pairs {
        match diff_layer(one, other, top) {
            Ok(diff) => {
                report.layers.push(Part::of_layer(&run, [one, other].map(|it| it.map(|it| it.1)), &diff))
            }
            Err(error) => return give_up(report, run, None, error),
        }
        // Lets a signal through.
        tokio::task::yield_now().await;
    }
    Ok(())
}

fn each(layers: Option<&Layers>) -> impl Iterator<Item = (&Layers, &Layer)> {
    layers.into_iter().flat_map(|layers| layers.layers.iter().map(move |layer| (layers, layer)))
}

fn give_up(
    report: &mut Report,
    run: String,
    side: Option<usize>,
    error: LayersError,
) -> Result<(), CtlError> {
    let reason = match (error, side) {
        (LayersError::Diff(error), _) => return Err(error.into()),
        (error, Some(side)) => format!("in {}, {error}", report.titles()[side]),
        (error, None) => error.to_string(),
    };
    report.not_compared.push(NotCompared { run, layer: None, reason });
    Ok(())
}
