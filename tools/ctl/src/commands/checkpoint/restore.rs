//! `evershardctl checkpoint restore`.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::target::Target;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::restore_checkpoint_event::Event;
use evershard_proto::v1::{
    ForkJobRequest, RestoreCheckpointEvent, RestoreCheckpointRequest, RestoreDone, RestorePlan,
    RewindJobRequest, RewindPoint,
};
use indicatif::ProgressBar;
use serde::Serialize;

use super::events::{Events, Work};
use super::point::PointArgs;
use super::replay::{self, MadeArgs};
use crate::cli::{Global, Output};
use crate::commands::status::bytes;
use crate::confirm::{announce, confirm};
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;
use crate::progress;

const WORK: Work = Work {
    action: "restore a checkpoint",
    look: "the outcome is unknown, `evershardctl status` shows the current tables and rows; nothing changes \
         until all rows are loaded",
};
const COMMITTED: &str =
    "it is committed, and the meta group's leader will finish it: check `evershardctl status`";
const GIVEN_UP: &str = "the cluster aborts the restore and stays as it was, unless all rows were already \
    loaded: check `evershardctl status`";

/// Put a checkpoint in the place of everything in the namespace.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Loads the checkpoint alongside the serving data, verifies row counts and digests, and then switches over.
Until then training continues, and a failure changes nothing. The namespace's pushes since the checkpoint are
lost, and its workers are fenced: they rejoin and resume from their cursors. Other namespaces are unaffected.
--shards, --replicas and --force replace all shards, so they need --namespace '*', or a cluster that uses only
the default namespace.
With --to-step, --to-time, --to-index or --to-latest, the log after the checkpoint is first replayed to that
point (see `checkpoint replay`). To take one run back, use `run rewind` instead.
Nodes temporarily need memory and disk for both copies. First drop any table or job that is not in the
checkpoint.
With --tables, only the named tables are loaded and replaced. Training on other tables continues and no worker
is fenced; clients must reopen the replaced tables.

Any restore cancels pending splits. A full restore removes the package's own evershard.* tables and jobs by
itself, and divides the keys evenly over the shards. A shard without a quorum blocks it unless --force
abandons that shard, whose replicas can then serve clients that are partitioned with them until they learn of
the restore. A restore of tables or of one namespace takes effect once every shard has dropped the former
tables. If a shard has no leader, the command fails and says that the restore is committed; it completes once
the shard has one.

Examples:
  evershardctl checkpoint restore day-1 --from file:///ckpt --dry-run
  evershardctl checkpoint restore day-1 --from file:///ckpt
  evershardctl checkpoint restore day-1 --from file:///ckpt --tables items,users
  evershardctl checkpoint restore day-1 --from file:///ckpt --from-namespace ads --namespace ads-trial
  evershardctl checkpoint restore day-1 --from file:///ckpt --to-step ml:120000
  evershardctl checkpoint restore day-1 --from file:///ckpt --to-time 2026-12-20T09:30:00Z
  evershardctl checkpoint restore day-1 --from s3://bucket/model --shards 16 --replicas 3 --yes --output json")]
pub(crate) struct RestoreArgs {
    /// The checkpoint's name.
    name: CheckpointName,
    /// Directory or bucket, accessible from every node: file:///path, s3://bucket/path, gs://, az://.
    #[arg(long, value_name = "URL")]
    from: String,
    /// Restore a checkpoint of this namespace into the selected one, which forks it. With '*', restore the
    /// selected namespace from a checkpoint of the whole cluster.
    #[arg(long, value_name = "NAME")]
    from_namespace: Option<Scope>,
    /// Restore only these tables, leaving everything else unchanged.
    #[arg(long, value_name = "NAME,NAME", value_delimiter = ',', conflicts_with_all = ["shards", "replicas", "force"])]
    tables: Vec<String>,
    /// Number of shards after the restore [default: unchanged].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    shards: Option<u32>,
    /// Replicas per shard after the restore [default: unchanged].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    replicas: Option<u32>,
    /// Show the restore plan without running it. With a point, it is the plan for the checkpoint itself.
    #[arg(long)]
    dry_run: bool,
    /// Continue even if a shard cannot be sealed because a majority of its replicas is lost.
    #[arg(long)]
    force: bool,
    /// Restore the jobs without their checkpoint schedules, as in a drill.
    #[arg(long)]
    no_schedules: bool,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    point: PointArgs,
    #[command(flatten)]
    made: MadeArgs,
}

#[derive(Debug, Serialize)]
struct RestoredView {
    name: String,
    dry_run: bool,
    shards: u32,
    replicas: u32,
    rows: u64,
    bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    away_ms: Option<f64>,
    tables: Vec<TableView>,
    jobs: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    incomplete: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    deleted_runs: Vec<String>,
}

#[derive(Debug, Serialize)]
struct TableView {
    name: String,
    rows: u64,
    bytes: u64,
    digest: String,
}

impl From<evershard_proto::v1::RestoredTable> for TableView {
    fn from(table: evershard_proto::v1::RestoredTable) -> Self {
        TableView { name: table.name, rows: table.rows, bytes: table.bytes, digest: table.digest }
    }
}

impl RestoredView {
    fn planned(name: &CheckpointName, plan: RestorePlan) -> Self {
        let tables: Vec<TableView> = plan.tables.into_iter().map(TableView::from).collect();
        RestoredView {
            name: name.to_string(),
            dry_run: true,
            shards: plan.shards,
            replicas: plan.replicas,
            rows: plan.rows,
            bytes: tables.iter().map(|table| table.bytes).sum(),
            away_ms: None,
            tables,
            jobs: plan.jobs,
            incomplete: plan.incomplete,
            deleted_runs: plan.deleted_runs,
        }
    }
}

impl From<RestoreDone> for RestoredView {
    fn from(done: RestoreDone) -> Self {
        RestoredView {
            name: done.name,
            dry_run: false,
            shards: done.shards,
            replicas: done.replicas,
            rows: done.rows,
            bytes: done.bytes,
            away_ms: Some(done.away_ms),
            tables: done.tables.into_iter().map(TableView::from).collect(),
            jobs: done.jobs,
            incomplete: done.incomplete,
            deleted_runs: done.deleted_runs,
        }
    }
}

pub(crate) async fn run(global: &Global, args: &RestoreArgs) -> Result<ExitCode, CtlError> {
    let has_point = args.point.to().is_some() || args.point.to_latest;
    if has_point && args.dry_run {
        eprintln!(
            "a dry run replays nothing: `evershardctl checkpoint reach` shows which points {} can reach",
            args.name
        );
    } else if has_point {
        // Nothing in the cluster changes by that: the question comes behind it.
        let namespace = args.from_namespace.as_ref().unwrap_or(&global.namespace).clone();
        let source = Global { namespace, ..global.clone() };
        let made = replay::make(&source, (&args.name, &args.from), &args.point, &args.made).await?;
        let Some(made) = made else { return restore(global, args).await };
        let name = made.name.parse().map_err(|_| CtlError::BadReply {
            address: "the cluster".into(),
            what: format!("a checkpoint called {:?}", made.name),
        })?;
        eprintln!("checkpoint {name} is as of that point");
        let (point, made) = (PointArgs::default(), MadeArgs::default());
        return restore(global, &RestoreArgs { name, point, made, ..args.clone() }).await;
    }
    restore(global, args).await
}

async fn restore(global: &Global, args: &RestoreArgs) -> Result<ExitCode, CtlError> {
    Target::check_url(&args.from)?;
    let mut connection = Connection::open(global).await?;
    let plan = match ask(&connection, args, true).await? {
        (_, Heard { plan: Some(plan), .. }) => plan,
        (events, _) => return Err(events.no_result()),
    };
    super::warn_incomplete(args.name.as_str(), &plan.incomplete);
    for run in &plan.deleted_runs {
        eprintln!(
            "warning: this deletes the discarded run {:?}, whose tables the checkpoint lacks",
            evershard_health::display_name(run)
        );
    }
    if args.dry_run {
        return print(global, RestoredView::planned(&args.name, plan));
    }
    announce(&connection.routing, Some(&global.namespace));
    if let Some(next) = args.replicas
        && connection.routing.shards.iter().all(|shard| shard.replicas.len() > next as usize)
    {
        eprintln!("warning: this lowers the replicas per shard to {next}");
    }
    if !plan.jobs.is_empty() {
        let jobs = Vec::from_iter(plan.jobs.iter().map(|job| evershard_health::display_name(job)));
        eprintln!(
            "this restores every job of the checkpoint: {}. `run rewind` changes only one",
            jobs.join(", ")
        );
    }
    crate::commands::runs::warn_of_users(global, &connection, &args.tables).await;
    if !args.yes {
        let mut plan = plan;
        if args.tables.is_empty() {
            let present = connection.routing.tables.iter().filter_map(|table| table.definition.as_ref());
            let hidden = present.filter(|table| !global.lists(&table.name)).count();
            plan.replaced_tables = plan.replaced_tables.saturating_sub(hidden as u32);
            plan.tables.retain(|table| global.lists(&table.name));
            plan.rows = plan.tables.iter().map(|table| table.rows).sum();
        }
        confirm(&question(args, &plan))?;
    }
    connection.begin_anew();
    let (events, heard) = ask(&connection, args, false).await?;
    let done = heard.done.ok_or_else(|| events.no_result())?;
    print(global, RestoredView::from(done))
}

fn question(args: &RestoreArgs, plan: &RestorePlan) -> String {
    let name = &args.name;
    if !args.tables.is_empty() {
        let (tables, rows) = (args.tables.join(", "), plan.rows);
        return match plan.replaced_tables {
            0 => format!("Restore {tables} ({rows} rows) from checkpoint {name}?"),
            _ => format!(
                "Replace {tables}, and all that was pushed to them since, by the {rows} rows of checkpoint {name}?"
            ),
        };
    }
    let fenced = match plan.fenced_workers {
        0 => String::new(),
        workers => format!(" {workers} workers are running and will be fenced."),
    };
    format!(
        "Replace everything there ({} tables, and all that was pushed since) by checkpoint {name}: {} tables with {} rows on {} shards?{fenced}",
        plan.replaced_tables,
        plan.tables.len(),
        plan.rows,
        plan.shards,
    )
}

#[derive(Default)]
struct Heard {
    point: Option<RewindPoint>,
    plan: Option<RestorePlan>,
    done: Option<RestoreDone>,
}

/// Asks the cluster, and hears it to the end.
async fn ask(
    connection: &Connection,
    args: &RestoreArgs,
    dry_run: bool,
) -> Result<(Events<RestoreCheckpointEvent>, Heard), CtlError> {
    let request = RestoreCheckpointRequest {
        url: args.from.clone(),
        name: args.name.to_string(),
        shards: args.shards.unwrap_or(0),
        replicas: args.replicas.unwrap_or(0),
        dry_run,
        force: args.force,
        forwarded: false,
        no_schedules: args.no_schedules,
        from_namespace: args.from_namespace.as_ref().map(Scope::to_string).unwrap_or_default(),
        tables: args.tables.clone(),
    };
    let begun = WORK.begin(connection, |node| {
        let request = request.clone();
        async move { node.checkpoints().restore_checkpoint(request).await }
    });
    let mut events = begun.await?;
    let heard = hear(&mut events, dry_run).await?;
    Ok((events, heard))
}

/// The same for the restore of one run.
pub(crate) async fn rewind(
    connection: &Connection,
    request: &RewindJobRequest,
) -> Result<(RewindPoint, RestorePlan), CtlError> {
    let work = Work { action: "rewind a run", look: "the outcome is unknown: check `evershardctl run show`" };
    let begun =
        work.begin(connection, |node| async move { node.checkpoints().rewind_job(request.clone()).await });
    let mut events = begun.await?;
    let Heard { point, plan, done } = hear(&mut events, request.dry_run).await?;
    point.zip(plan).filter(|_| request.dry_run || done.is_some()).ok_or_else(|| events.no_result())
}

/// The same for a copy of one run.
pub(crate) async fn fork(connection: &Connection, request: &ForkJobRequest) -> Result<RestorePlan, CtlError> {
    let work = Work { action: "fork a run", look: "the outcome is unknown: check `evershardctl run list`" };
    let begun =
        work.begin(connection, |node| async move { node.checkpoints().fork_job(request.clone()).await });
    let mut events = begun.await?;
    let Heard { plan, done, .. } = hear(&mut events, request.dry_run).await?;
    plan.filter(|_| request.dry_run || done.is_some()).ok_or_else(|| events.no_result())
}

/// At a Ctrl-C; of a dry run nothing is known that is worth a word, and the question behind it must end at one as any program does.
async fn stopped(dry_run: bool) {
    if dry_run || tokio::signal::ctrl_c().await.is_err() {
        std::future::pending::<()>().await;
    }
}

async fn hear(events: &mut Events<RestoreCheckpointEvent>, dry_run: bool) -> Result<Heard, CtlError> {
    // Shown on a terminal only.
    let bar = if dry_run { ProgressBar::hidden() } else { ProgressBar::new(0) };
    bar.set_style(progress::style("{bar:30} {pos} of {len} rows{speed}; {msg}"));
    bar.enable_steady_tick(Duration::from_millis(100));
    let (mut heard, mut is_committed) = (Heard::default(), false);
    let mut stopped = std::pin::pin!(stopped(dry_run));
    loop {
        let event = tokio::select! {
            event = events.next() => event,
            () = &mut stopped => {
                bar.finish_and_clear();
                Err(CtlError::Stopped { look: if is_committed { COMMITTED } else { GIVEN_UP } })
            }
        };
        let event = event.map_err(|error| match error {
            CtlError::Refused { address, action, message: reason }
            | CtlError::NotNow { address, action, message: reason }
            | CtlError::Unheard { address, action, reason, .. }
                if is_committed =>
            {
                CtlError::Unheard { address, action, reason, look: COMMITTED }
            }
            other => other,
        })?;
        match event.and_then(|event| event.event) {
            Some(Event::Rewind(point)) => heard.point = Some(point),
            Some(Event::Plan(planned)) => {
                bar.set_length(planned.rows);
                heard.plan = Some(planned);
            }
            Some(Event::Progress(progress)) => {
                bar.set_position(progress.rows);
                let (done, all) = (progress.shards_done, progress.shards);
                bar.set_message(format!("{}, {done} of {all} shards", bytes(progress.bytes)));
            }
            Some(Event::Committed(_)) => {
                is_committed = true;
                bar.set_message("all rows are there; the new shards take over");
            }
            Some(Event::Done(done)) => {
                bar.finish_and_clear();
                heard.done = Some(done);
                return Ok(heard);
            }
            None => {
                bar.finish_and_clear();
                return Ok(heard);
            }
        }
    }
}

fn print(global: &Global, mut view: RestoredView) -> Result<ExitCode, CtlError> {
    let hidden: u64 =
        view.tables.extract_if(.., |table| !global.lists(&table.name)).map(|table| table.rows).sum();
    view.rows = view.rows.saturating_sub(hidden);
    match global.output {
        Output::Json => output::json(&view)?,
        Output::Table => {
            let rows = view.tables.iter().map(|table| {
                [table.name.clone(), table.rows.to_string(), bytes(table.bytes), table.digest.clone()]
            });
            output::print(&output::table(["table", "rows", "bytes", "digest"], rows))?;
            let jobs = if view.jobs.is_empty() { "none".into() } else { view.jobs.join(", ") };
            let (rows, shards, replicas) = (view.rows, view.shards, view.replicas);
            let what = format!("{rows} rows on {shards} shards of {replicas} replicas; jobs: {jobs}");
            output::text_line("")?;
            output::text_line(&match view.away_ms {
                Some(0.0) if !view.jobs.is_empty() => {
                    format!(
                        "checkpoint {} restored: {rows} rows; jobs: {jobs}. Their workers join again.",
                        view.name
                    )
                }
                Some(0.0) => format!(
                    "restored from checkpoint {}: {rows} rows; everything else is as it was.",
                    view.name
                ),
                Some(away) => format!(
                    "checkpoint {} restored: {what}; nothing was answered for {away:.0} ms. Workers join again.",
                    view.name
                ),
                None => format!("checkpoint {} would be restored: {what}", view.name),
            })?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use evershard_proto::v1::RestoredTable;

    fn table() -> RestoredTable {
        RestoredTable { name: "items".into(), number: 3, rows: 5, bytes: 40, digest: "ab".into() }
    }

    #[test]
    fn the_json_has_the_stable_shape() {
        let done = RestoreDone {
            name: "a".into(),
            shards: 2,
            replicas: 3,
            rows: 5,
            bytes: 40,
            tables: vec![table()],
            jobs: vec!["ml".into()],
            away_ms: 1.5,
            deleted_runs: Vec::new(),
            incomplete: Vec::new(),
        };
        let json = serde_json::to_string(&RestoredView::from(done)).unwrap();
        let expected = r#"{"name":"a","dry_run":false,"shards":2,"replicas":3,"rows":5,"bytes":40,"away_ms":1.5,"tables":[{"name":"items","rows":5,"bytes":40,"digest":"ab"}],"jobs":["ml"]}"#;
        assert_eq!(json, expected);
        let plan =
            RestorePlan { rows: 5, shards: 2, replicas: 3, tables: vec![table()], ..Default::default() };
        let json = serde_json::to_string(&RestoredView::planned(&"a".parse().unwrap(), plan)).unwrap();
        let expected = r#"{"name":"a","dry_run":true,"shards":2,"replicas":3,"rows":5,"bytes":40,"tables":[{"name":"items","rows":5,"bytes":40,"digest":"ab"}],"jobs":[]}"#;
        assert_eq!(json, expected);
    }

    #[test]
    fn the_question_says_what_goes_and_who_is_fenced() {
        let args = |tables: &[&str]| RestoreArgs {
            no_schedules: false,
            name: "a".parse().unwrap(),
            from: String::new(),
            from_namespace: None,
            tables: tables.iter().map(|table| (*table).to_owned()).collect(),
            shards: None,
            replicas: None,
            dry_run: false,
            force: false,
            yes: false,
            point: PointArgs::default(),
            made: MadeArgs::default(),
        };
        let plan = RestorePlan { fenced_workers: 4, replaced_tables: 2, ..Default::default() };
        assert!(question(&args(&[]), &plan).contains("4 workers"));
        let plan = RestorePlan { fenced_workers: 0, ..plan };
        assert!(!question(&args(&[]), &plan).contains("fenced"));
        assert!(question(&args(&["items", "users"]), &plan).starts_with("Replace items, users,"));
        let plan = RestorePlan { replaced_tables: 0, ..plan };
        assert!(question(&args(&["items"]), &plan).starts_with("Restore items"));
    }
}
