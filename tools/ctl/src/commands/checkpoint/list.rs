//! `evershardctl checkpoint list`.

use std::collections::BTreeMap;
use std::process::ExitCode;

use evershard_checkpoint::manifest::Rank;
use evershard_checkpoint::prune::{self, Summary};
use evershard_checkpoint::target::{Branch, Target, branches};
use evershard_health::PositionView;
use serde::Serialize;

use super::{patience, when};
use crate::cli::{Global, Output};
use crate::colour::Tone;
use crate::commands::status::bytes;
use crate::error::CtlError;
use crate::output;

#[derive(Debug, Serialize)]
struct ListView {
    checkpoints: Vec<CheckpointView>,
}

/// The newest state last. Of one that cannot be read there is a problem, and nothing else.
#[derive(Debug, Serialize)]
struct CheckpointView {
    #[serde(skip)]
    rank: Rank,
    name: String,
    created_ms: u64,
    bytes_total: u64,
    bytes_added: u64,
    tables: usize,
    rows: u64,
    /// By job, its clock.
    steps: BTreeMap<String, u64>,
    runs: BTreeMap<String, PositionView>,
    /// The jobs whose steps in it a restore has discarded.
    abandoned: Vec<String>,
    /// The jobs whose local state it lacks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    incomplete: Vec<String>,
    hold_ms: f64,
    /// If it is a release: of which run.
    #[serde(skip_serializing_if = "Option::is_none")]
    release_of: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    problem: String,
}

fn mark_abandoned(checkpoints: &mut [CheckpointView], mut summaries: Vec<Summary>, branches: &[Branch]) {
    summaries.sort_by(|a, b| (b.rank, &b.name).cmp(&(a.rank, &a.name)));
    prune::mark_abandoned(&mut summaries, branches);
    let by_name = BTreeMap::from_iter(summaries.iter().map(|one| (one.name.as_str(), &one.jobs)));
    for view in checkpoints {
        let jobs = by_name.get(view.name.as_str()).copied().into_iter().flatten();
        view.abandoned = jobs.filter(|job| job.is_abandoned).map(|job| job.key.name.clone()).collect();
    }
}

impl CheckpointView {
    fn describe_job(&self, job: &String, clock: u64) -> String {
        let position = self.runs.get(job).map_or_else(|| format!("clock {clock}"), ToString::to_string);
        let mark = |jobs: &[String], mark| if jobs.contains(job) { mark } else { "" };
        let (incomplete, abandoned) =
            (mark(&self.incomplete, " (incomplete)"), mark(&self.abandoned, " (abandoned)"));
        let released = mark(self.release_of.as_slice(), " (release)");
        format!("{} {position}{incomplete}{abandoned}{released}", evershard_health::display_name(job))
    }
}

pub(crate) async fn run(global: &Global, target: &Target) -> Result<ExitCode, CtlError> {
    let mut checkpoints = Vec::new();
    let mut summaries = Vec::new();
    for listed in patience::within(global, target, "manifests", target.list()).await? {
        let mut view = CheckpointView {
            rank: Rank::at_most(listed.created_ms),
            name: listed.name.to_string(),
            created_ms: listed.created_ms,
            bytes_total: 0,
            bytes_added: 0,
            tables: 0,
            rows: 0,
            steps: BTreeMap::new(),
            runs: BTreeMap::new(),
            abandoned: Vec::new(),
            incomplete: Vec::new(),
            hold_ms: 0.0,
            release_of: None,
            problem: String::new(),
        };
        match patience::manifest(global, target, &listed.name).await {
            Ok(content) => {
                (view.rank, view.created_ms) = (content.rank(), content.created_ms);
                (view.bytes_total, view.bytes_added) = (content.bytes_total, content.bytes_added);
                let tables = || content.tables.iter().filter(|table| global.lists(&table.name));
                (view.tables, view.hold_ms) = (tables().count(), content.hold_ms);
                view.rows = tables().map(|table| table.rows).sum();
                view.steps = content.jobs.iter().map(|job| (job.name.clone(), job.step)).collect();
                view.release_of = content.release.as_ref().map(|release| release.run.clone());
                view.incomplete = content.incomplete_jobs();
                for job in &content.jobs {
                    view.runs.extend(job.position().map(|position| (job.name.clone(), position.into())));
                }
                summaries.push(Summary::of(&content));
            }
            Err(error) if error.is_no_checkpoint() => continue,
            Err(error) if error.is_of_the_store() => return Err(error.into()),
            Err(error) => view.problem = error.to_string(),
        }
        checkpoints.push(view);
    }
    checkpoints.sort_by(|a, b| (a.rank, &a.name).cmp(&(b.rank, &b.name)));
    let branches = patience::within(global, target, "branches", branches(target)).await?;
    mark_abandoned(&mut checkpoints, summaries, &branches);
    let is_bad = checkpoints.iter().any(|view| !view.problem.is_empty());
    let view = ListView { checkpoints };
    match global.output {
        Output::Json => output::json(&view)?,
        Output::Table if view.checkpoints.is_empty() => eprintln!("no checkpoints in {}", target.url()),
        Output::Table => output::print(&output::toned(
            ["name", "created (utc)", "size", "added", "tables", "rows", "jobs"],
            view.checkpoints.iter().map(|view| {
                if !view.problem.is_empty() {
                    let nothing = String::new;
                    return [
                        view.name.clone(),
                        when(view.created_ms),
                        nothing(),
                        nothing(),
                        nothing(),
                        nothing(),
                        format!("CANNOT BE READ: {}", view.problem),
                    ];
                }
                let steps =
                    Vec::from_iter(view.steps.iter().map(|(job, clock)| view.describe_job(job, *clock)));
                [
                    view.name.clone(),
                    when(view.created_ms),
                    bytes(view.bytes_total),
                    bytes(view.bytes_added),
                    view.tables.to_string(),
                    view.rows.to_string(),
                    steps.join(", "),
                ]
            }),
            |_, text| if text.starts_with("CANNOT BE READ") { Tone::Bad } else { Tone::Plain },
        ))?,
    }
    Ok(if is_bad { ExitCode::from(1) } else { ExitCode::SUCCESS })
}
