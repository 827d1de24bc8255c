//! Decides what is unusual. `docs/guide/reports.md` lists these rules.

use super::report::{Finding, FindingKind, Kind, NonFinite, Part, Report, short};
use crate::commands::table::plain;
use crate::output::printable;

/// A norm that grows or shrinks by this factor.
const NORM_FACTOR: f64 = 3.0;
/// The norm of fewer values, such as a bias, can pass near zero in ordinary training, so it needs the larger factor.
const FEW_VALUES: u64 = 16;
const NORM_FACTOR_OF_FEW: f64 = 100.0;
/// A row that moves this many times as far as the typical row is long, and as the typical changed row moves.
const OUTLIER_FACTOR: f64 = 10.0;
const REMOVED_SHARE: f64 = 0.1;
/// Weights that move by their own norm have been replaced.
const DRIFT_ALONE: f64 = 1.0;
/// A smaller drift counts if it is that many times the median of the parts that have changed.
const DRIFT_MIN: f64 = 0.25;
const DRIFT_FACTOR: f64 = 10.0;

/// A kind, the size within it, and the rest of a sentence that begins with the part's name.
type Found = (FindingKind, f64, String);

/// The most serious first.
pub(super) fn of(report: &Report) -> Vec<Finding> {
    let titles = report.titles();
    let drifts = report.parts().filter(|part| has_weights(part)).filter_map(|part| part.drift);
    let mut drifts = Vec::from_iter(drifts.filter(|drift| *drift > 0.0));
    drifts.sort_by(f64::total_cmp);
    let usual_drift = drifts.get(drifts.len().saturating_sub(1) / 2).copied().unwrap_or(0.0);
    let mut findings = Vec::new();
    for (at, part) in report.parts().enumerate() {
        let of_weights = [norm(part).or_else(|| drift(part, usual_drift)), outlier(part)];
        let of_weights = of_weights.into_iter().filter(|_| has_weights(part));
        let others = [non_finite(part, &titles), removed(part), one_side(part, &titles), definition(part)];
        let subject = match part.run() {
            Some(run) => printable(&format!("layer {} of {run}", part.name)),
            None => format!("table {}", part.label()),
        };
        findings.extend(of_weights.chain(others).flatten().map(|(kind, size, text)| Finding {
            kind,
            name: Some(part.name.clone()),
            run: part.run().map(str::to_owned),
            text: format!("{subject} {text}"),
            part: Some(at),
            size,
        }));
    }
    findings.extend(report.not_compared.iter().map(|one| Finding {
        kind: FindingKind::NotCompared,
        name: one.layer.clone(),
        run: Some(one.run.clone()),
        text: printable(&match &one.layer {
            Some(layer) => format!("layer {layer} of {} is not compared: {}", one.run, one.reason),
            None => format!("the layers of {} are not compared: {}", one.run, one.reason),
        }),
        part: None,
        size: 0.0,
    }));
    findings.sort_by(|one, other| one.kind.cmp(&other.kind).then(other.size.total_cmp(&one.size)));
    findings
}

/// Integers, such as a count of batches, grow by design.
fn has_weights(part: &Part) -> bool {
    !matches!(part.kind, Kind::Layer { is_float: false, .. })
}

fn non_finite(part: &Part, titles: &[String; 2]) -> Option<Found> {
    let [before, after] = [&part.non_finite_a, &part.non_finite_b].map(|found| found.weights + found.state);
    // An attention mask consists of zeros and infinities, and never changes.
    let is_mask = part.run().is_some() && part.equal && part.norm_b == Some(0.0) && after < part.values;
    if before + after == 0 || is_mask {
        return None;
    }
    let found: &NonFinite = if after > 0 { &part.non_finite_b } else { &part.non_finite_a };
    let place = if found.weights == 0 { "optimizer state" } else { "values" };
    let first = found.ids.first().map(|id| format!(", first at {} {id}", part.unit())).unwrap_or_default();
    let text =
        format!("has non-finite {place}: {before} in {} and {after} in {}{first}", titles[0], titles[1]);
    Some((FindingKind::NonFinite, after as f64, text))
}

fn norm(part: &Part) -> Option<Found> {
    let growth = part.growth?;
    let factor = growth.max(growth.recip());
    let text = match growth {
        0.0 => "became zero".to_owned(),
        ..1.0 => format!("shrank {}-fold", short(factor)),
        _ => format!("grew {}-fold", short(factor)),
    };
    let limit = if part.values < FEW_VALUES { NORM_FACTOR_OF_FEW } else { NORM_FACTOR };
    let norms = format!("its norm went from {} to {}", short(part.norm_a?), short(part.norm_b?));
    (factor >= limit).then(|| (FindingKind::Norm, factor, format!("{text}: {norms}")))
}

fn drift(part: &Part, usual: f64) -> Option<Found> {
    let drift = part.drift.filter(|_| part.values >= FEW_VALUES)?;
    let text = format!("moved by {} of its norm, against a median of {}", short(drift), short(usual));
    (drift >= DRIFT_ALONE || drift >= DRIFT_MIN.max(DRIFT_FACTOR * usual)).then_some((
        FindingKind::Drift,
        drift,
        text,
    ))
}

fn outlier(part: &Part) -> Option<Found> {
    let row = part.moved.first()?;
    let typical = part.row_norms_a.median?;
    // A few changed rows have no typical distance.
    let usual = part.row_distances.median.filter(|_| part.changed >= FEW_VALUES).unwrap_or(0.0);
    let is_one_of_many = part.rows_a? >= FEW_VALUES;
    let text = format!(
        "has an outlier: {} {} moved by {}, and a typical row has the norm {}",
        part.unit(),
        row.id,
        short(row.distance),
        short(typical)
    );
    let is_outlier = is_one_of_many && row.distance >= OUTLIER_FACTOR * typical.max(usual);
    is_outlier.then_some((FindingKind::Outlier, row.distance / typical, text))
}

fn removed(part: &Part) -> Option<Found> {
    let rows = part.rows_a.filter(|rows| *rows > 0 && part.on == "both" && part.run().is_none())?;
    let share = part.removed as f64 / rows as f64;
    let text = format!("lost {} of its {rows} rows", part.removed);
    (share >= REMOVED_SHARE).then_some((FindingKind::Removed, share, text))
}

fn one_side(part: &Part, titles: &[String; 2]) -> Option<Found> {
    let side = ["a", "b"].iter().position(|side| *side == part.on)?;
    Some((FindingKind::OneSide, if side == 0 { 1.0 } else { 0.0 }, format!("is only in {}", titles[side])))
}

fn definition(part: &Part) -> Option<Found> {
    let changes =
        part.schema.iter().map(|one| format!("{} from {} to {}", one.field, plain(&one.a), plain(&one.b)));
    let text = printable(&format!("has changed its {}", Vec::from_iter(changes).join(", ")));
    (!part.schema.is_empty()).then_some((FindingKind::Definition, 0.0, text))
}
