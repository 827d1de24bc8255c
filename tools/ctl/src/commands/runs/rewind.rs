//! `evershardctl run rewind NAME`.

use std::process::ExitCode;

use clap::Args;
use evershard_checkpoint::target::Target;
use evershard_checkpoint::when::when;
use evershard_proto::run::shared_table;
use evershard_proto::v1::{RestorePlan, RewindJobRequest, RewindPoint, RunPosition};
use serde_json::{Value, json};

use super::view::{RunView, find, gather};
use crate::cli::{Global, Output};
use crate::commands::checkpoint::restore::rewind;
use crate::commands::job;
use crate::confirm::{announce, confirm};
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;

/// Take one run back to its last complete checkpoint before a step.
#[derive(Debug, Args)]
#[command(after_help = "\
Restores the run's tables, dense layers and position in its data. Other runs do not change. Live workers are
fenced, and continue from the checkpoint when they are started again. Checkpoints that an earlier restore has
abandoned do not count. Nodes need room for a second copy of the tables.

A checkpoint of an earlier stage takes the run back to that stage, and drops the tables that it has added since.

Tables that the run has only read stay as they are. Checkpoints of the whole cluster count too, if the token may
read --namespace '*'. To undo a rewind that went too far, name an abandoned checkpoint with --checkpoint.

Examples:
  evershardctl run rewind ranker --before-step 1234 --dry-run
  evershardctl run rewind ranker --before-step 1234 --yes
  evershardctl run rewind ranker --checkpoint ranker-000042")]
pub(crate) struct RewindArgs {
    /// The run's name.
    name: String,
    /// The checkpoint's run.step must be lower than this.
    #[arg(long, value_name = "N", required_unless_present = "checkpoint")]
    before_step: Option<u64>,
    /// Go to this checkpoint instead, even if it is abandoned.
    #[arg(long, value_name = "NAME", conflicts_with = "before_step")]
    checkpoint: Option<String>,
    /// The directory or bucket with its checkpoints [default: its recovery points, its schedule's and the cluster's].
    #[arg(long, visible_alias = "from", value_name = "URL")]
    url: Option<String>,
    /// Show what would be discarded, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(global: &Global, args: &RewindArgs) -> Result<ExitCode, CtlError> {
    args.url.as_deref().map(Target::check_url).transpose()?;
    let mut connection = Connection::open(global).await?;
    let runs = gather(global, &connection).await?;
    let mut run = find(&runs, &args.name)?.clone();
    let no_job = || CtlError::Usage { what: format!("run {} has not trained in this cluster", run.name) };
    let mut request = RewindJobRequest {
        job: run.job.ok_or_else(no_job)?,
        before_step: args.before_step.unwrap_or(u64::MAX),
        tables: restored_tables(&run),
        url: args.url.clone().unwrap_or_default(),
        checkpoint: args.checkpoint.clone().unwrap_or_default(),
        may_be_abandoned: args.checkpoint.is_some(),
        dry_run: true,
    };
    require_own_tables(&connection, &run, &runs).await?;
    let (mut point, mut plan) = rewind(&connection, &request).await?;
    // A stage may have dropped these, or an earlier rewind gone back to before the run first trained them.
    if run.claim(&point.tables) {
        request.tables = restored_tables(&run);
        require_own_tables(&connection, &run, &runs).await?;
        (point, plan) = rewind(&connection, &request).await?;
    }
    if !point.unsearched.is_empty() {
        let why = output::printable(&point.unsearched);
        eprintln!(
            "warning: the checkpoints of the whole cluster were not searched, and one may be newer: {why}"
        );
    }
    let mut discarded = run.step.zip(point.position).map(|(from, to)| from.saturating_sub(to.step));
    plan.dropped_tables.retain(|table| global.lists(table));
    let mut text = describe(&run, &point, &plan, discarded);
    if !args.dry_run {
        announce(&connection.routing, Some(&global.namespace));
        eprintln!("{text}");
        if !args.yes {
            confirm(&format!("rewind run {}?", run.name))?;
        }
        connection.begin_anew();
        (request.checkpoint, request.dry_run) = (point.name.clone(), false);
        plan = rewind(&connection, &request).await?.1;
        text = format!(
            "run {} is back at {}; start its workers to continue",
            run.name,
            place(point.position, point.clock)
        );
        // A live run has continued until the end of the restore.
        connection.begin_anew();
        let job = job::with_history(&connection, &run.name).await.ok().flatten();
        if !point.is_recovery_point
            && job
                .as_ref()
                .is_some_and(|job| job::JobView::of(job).checkpoints.is_none_or(|it| it.to != point.url))
        {
            eprintln!(
                "no schedule saves the run there: run `checkpoint create` if a serving copy follows that URL"
            );
        }
        let history = job.and_then(|job| job.history);
        if let Some(done) =
            history.and_then(|history| history.starts.into_iter().rfind(|start| start.is_restore))
        {
            discarded = discarded.map(|planned| planned.max(done.step.saturating_sub(done.end_step)));
        }
    }
    match global.output {
        Output::Table => output::text_line(&text)?,
        Output::Json => output::json(&json!({
            "run": run.name,
            "checkpoint": point.name,
            "url": point.url,
            "namespace": if point.is_of_cluster { "*" } else { global.namespace.as_str() },
            "created_ms": point.created_ms,
            "dry_run": args.dry_run,
            "from": place_json(run.position(), run.clock),
            "to": place_json(point.position, point.clock),
            "discarded_steps": discarded,
            "tables": run.own_tables(),
            "dropped_tables": plan.dropped_tables,
            "read_only": run.read_only,
            "fenced_workers": plan.fenced_workers,
        }))?,
    }
    Ok(ExitCode::SUCCESS)
}

fn restored_tables(run: &RunView) -> Vec<String> {
    run.own_tables().into_iter().chain([run.state_table.clone()]).collect()
}

async fn require_own_tables(
    connection: &Connection,
    run: &RunView,
    runs: &[RunView],
) -> Result<(), CtlError> {
    let names = job::gather(connection).await?.into_iter().filter_map(|job| Some(job.definition?.name));
    let jobs = Vec::from_iter(names.map(|job| {
        // Before its first commit, a run may train any of its tables.
        let trained_by = |run: &RunView| if run.clock == 0 { run.tables.clone() } else { run.own_tables() };
        let trained = runs.iter().find(|run| run.name == job).map(trained_by);
        (job, trained)
    }));
    match shared_table(&run.name, &run.own_tables(), &jobs) {
        Some((table, job)) => Err(CtlError::SharedTable { job: job.to_owned(), table: table.to_owned() }),
        None => Ok(()),
    }
}

pub(super) fn place(position: Option<RunPosition>, clock: u64) -> String {
    position.map_or_else(|| format!("clock {clock}"), |position| position.to_string())
}

fn place_json(position: Option<RunPosition>, clock: u64) -> Value {
    let (epoch, batch) = position.map(|it| (it.epoch, it.batch)).unwrap_or_default();
    json!({ "step": position.map(|it| it.step), "epoch": epoch, "batch": batch, "clock": clock })
}

fn describe(run: &RunView, point: &RewindPoint, plan: &RestorePlan, discarded: Option<u64>) -> String {
    let discarded = match discarded {
        Some(1) => "1 step".to_owned(),
        Some(steps) => format!("{steps} steps"),
        None => "every step since".to_owned(),
    };
    let mut text = format!(
        "run {} is at {}\ncheckpoint {} has {}, from {} UTC\nthe rewind discards {discarded}, in the layers and in: {}",
        run.name,
        place(run.position(), run.clock),
        point.name,
        place(point.position, point.clock),
        when(point.created_ms),
        output::printable(&run.own_tables().join(", ")),
    );
    if !plan.dropped_tables.is_empty() {
        let tables = output::printable(&plan.dropped_tables.join(", "));
        text += &format!("\nit drops, because a later stage has added them: {tables}");
    }
    if !run.read_only.is_empty() {
        let tables = output::printable(&run.read_only.join(", "));
        text += &format!("\nit leaves alone, because the run has only read them: {tables}");
    }
    if plan.fenced_workers > 0 {
        text += &format!("\nlive workers that it stops: {}", plan.fenced_workers);
    }
    text
}
