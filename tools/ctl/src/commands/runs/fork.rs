//! `evershardctl run fork SOURCE NAME`.

use std::process::ExitCode;

use clap::Args;
use evershard_checkpoint::name::is_internal;
use evershard_checkpoint::target::Target;
use evershard_proto::namespace::Scope;
use evershard_proto::state_table::Note;
use evershard_proto::v1::ForkJobRequest;
use serde::Deserialize;
use serde_json::json;

use super::view::{RUNNING, RunView, find, gather, read_note};
use crate::cli::{Global, Output};
use crate::commands::checkpoint::restore::fork;
use crate::confirm::{announce, confirm};
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;

/// Copy a run to another name or namespace.
#[derive(Debug, Args)]
#[command(after_help = "\
The copy has the run's rows, optimizer state, frequencies, dense layers and position, but not its checkpoint
schedule. Start the same script with the new name to continue it. The source may be training: without --checkpoint,
the servers take a temporary checkpoint of it, and delete that afterwards.

Within a namespace, the copy shares the tables that the source only reads. With --replace, a stopped run that has
the name is set aside, and `evershardctl run bring-back` undoes that.

Examples:
  evershardctl run fork ranker trial
  evershardctl run fork ranker trial --checkpoint ranker-000042 --to-namespace research
  evershardctl run fork trial ranker --replace")]
pub(crate) struct ForkArgs {
    /// The run to copy.
    source: String,
    /// The name of the copy.
    name: String,
    /// The namespace of the copy [default: that of the source].
    #[arg(long, value_name = "NAME")]
    to_namespace: Option<Scope>,
    /// Copy the run as it is in this checkpoint.
    #[arg(long, value_name = "NAME")]
    checkpoint: Option<String>,
    /// The directory or bucket with that checkpoint, or for the temporary one [default: where a rewind looks, or the servers'
    /// checkpoint_target].
    #[arg(long, visible_alias = "from", value_name = "URL")]
    url: Option<String>,
    /// Take the place of the run that has this name.
    #[arg(long)]
    replace: bool,
    /// Show what would be copied and replaced, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt of --replace.
    #[arg(long)]
    yes: bool,
}

#[derive(Default, Deserialize)]
struct Identity {
    #[serde(default)]
    launch_ids: Vec<String>,
}

pub(super) async fn run(source: &Global, args: &ForkArgs) -> Result<ExitCode, CtlError> {
    args.url.as_deref().map(Target::check_url).transpose()?;
    let namespace = args.to_namespace.clone().unwrap_or_else(|| source.namespace.clone());
    if namespace.is_all() || (namespace == source.namespace && args.name == args.source) {
        return Err(CtlError::Usage {
            what: "the copy needs another name or namespace, which cannot be '*'".into(),
        });
    }
    let mut request = ForkJobRequest {
        from_namespace: source.namespace.to_string(),
        source: args.source.clone(),
        name: args.name.clone(),
        checkpoint: args.checkpoint.clone().unwrap_or_default(),
        url: args.url.clone().unwrap_or_default(),
        dry_run: args.dry_run,
        ..ForkJobRequest::default()
    };
    if args.checkpoint.is_none() {
        let runs = gather(source, &Connection::open(source).await?).await?;
        let run = find(&runs, &args.source)?;
        request.tables = if namespace == source.namespace { run.own_tables() } else { run.tables.clone() };
        request.tables.push(run.state_table.clone());
    }
    let global = &Global { namespace, ..source.clone() };
    let mut connection = Connection::open(global).await?;
    let runs = gather(global, &connection).await?;
    let replaced = runs.iter().find(|run| run.name == args.name);
    if let Some(run) = replaced {
        check_replaced(run, args)?;
        request.replaced_job = run.job.unwrap_or(0);
        request.replaced_tables = run.exclusive_tables(&runs);
        request.replaced_tables.push(run.state_table.clone());
        request.launch_ids = launch_ids(global, run).await?;
    }
    let set_aside_step = replaced.filter(|run| run.clock > 0).map(|run| run.step.unwrap_or(run.clock));
    if !args.dry_run && replaced.is_some() {
        announce(&connection.routing, Some(&global.namespace));
        if !args.yes {
            confirm(&format!(
                "replace run {} at step {} with a copy of {}?",
                args.name,
                set_aside_step.unwrap_or(0),
                args.source
            ))?;
        }
    }
    connection.begin_anew();
    let is_planned = !args.dry_run || args.checkpoint.is_some();
    let plan = if is_planned { Some(fork(&connection, &request).await?) } else { None };
    let mut step = None;
    if !args.dry_run {
        step = find(&gather(global, &Connection::open(global).await?).await?, &args.name)?.step;
    }
    let tables = plan.iter().flat_map(|plan| &plan.tables).filter(|table| !is_internal(&table.name));
    match global.output {
        Output::Json => output::json(&json!({
            "source": args.source,
            "run": args.name,
            "namespace": global.namespace.as_str(),
            "checkpoint": args.checkpoint,
            "dry_run": args.dry_run,
            "step": step,
            "tables": Vec::from_iter(tables.map(|table| &table.name)),
            "set_aside_step": set_aside_step,
        }))?,
        Output::Table => output::text_line(&describe(args, &global.namespace, step, set_aside_step))?,
    }
    Ok(ExitCode::SUCCESS)
}

fn check_replaced(run: &RunView, args: &ForkArgs) -> Result<(), CtlError> {
    if !args.replace {
        let what = format!("run {} exists: choose another name, or pass --replace to set it aside", run.name);
        return Err(CtlError::Usage { what });
    }
    if run.state == RUNNING { Err(CtlError::RunIsLive { name: run.name.clone() }) } else { Ok(()) }
}

/// The next restart by one of these launches must continue the copy, although it passes `fresh=True`.
async fn launch_ids(global: &Global, run: &RunView) -> Result<Vec<String>, CtlError> {
    let client = global.client(&global.endpoints.join(",")).await?;
    let text = async { read_note(&client.table(&run.state_table).await?, Note::Identity).await }.await;
    client.close().await;
    Ok(serde_json::from_slice::<Identity>(&text?).unwrap_or_default().launch_ids)
}

fn describe(args: &ForkArgs, namespace: &Scope, step: Option<u64>, set_aside_step: Option<u64>) -> String {
    let ForkArgs { source, name, .. } = args;
    let is = if args.dry_run { "would be" } else { "is" };
    let at = step.map(|step| format!(" at step {step}")).unwrap_or_default();
    let mut text = format!("run {name} in namespace {namespace} {is} a copy of {source}{at}");
    if let Some(step) = set_aside_step {
        text += &format!(
            "\nthe former {name}, at step {step}, {is} set aside: `evershardctl run bring-back {name}` undoes this"
        );
    }
    text
}
