//! `evershardctl release ...`. These commands use the target alone.

use std::collections::BTreeMap;
use std::process::ExitCode;

use clap::Subcommand;
use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::release::{self, Candidate, Channel};
use evershard_checkpoint::target::Target;
use evershard_checkpoint::when::when;
use serde::Serialize;
use serde_json::json;

use super::checkpoint::{open, patience};
use crate::cli::{Global, Output};
use crate::error::CtlError;
use crate::output;

/// Name a run's checkpoint, so that it stays and can be served.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
A release is a checkpoint that no retention rule deletes. Every command takes its name for that of a checkpoint,
and `checkpoint delete` removes it. These commands need no cluster.")]
pub(crate) enum ReleaseCommand {
    /// Release a run as a checkpoint has it. No row is copied.
    #[command(after_help = "\
Example:
  evershardctl release create v7 --run ranker --checkpoint day-7 --metric auc=0.81 --from file:///ckpt")]
    Create {
        /// The release's name, which no checkpoint may have.
        name: CheckpointName,
        /// The run's name.
        #[arg(long)]
        run: String,
        /// The checkpoint's name.
        #[arg(long, value_name = "NAME")]
        checkpoint: CheckpointName,
        /// A number that describes its quality. It can be repeated.
        #[arg(long, value_name = "NAME=NUMBER", value_parser = parse_metric)]
        metric: Vec<(String, f64)>,
        /// The directory or bucket.
        #[arg(long, value_name = "URL")]
        from: String,
    },
    /// List the releases, with their metrics and channels.
    #[command(after_help = "Example:\n  evershardctl release list --from file:///ckpt")]
    List {
        /// The directory or bucket.
        #[arg(long, value_name = "URL")]
        from: String,
    },
}

#[derive(Debug, Serialize)]
struct ReleaseView {
    name: CheckpointName,
    run: String,
    step: u64,
    checkpoint: CheckpointName,
    released_ms: u64,
    metrics: BTreeMap<String, f64>,
    channels: Vec<String>,
}

fn parse_metric(text: &str) -> Result<(String, f64), &'static str> {
    let parsed = text.rsplit_once('=').and_then(|(name, value)| Some((name.to_owned(), value.parse().ok()?)));
    parsed.ok_or("write a metric like auc=0.81")
}

impl ReleaseView {
    fn of(content: Content, channels: &[Channel]) -> Option<Self> {
        let release = content.release?;
        let job = content.jobs.iter().find(|job| job.name == release.run)?;
        let own = channels.iter().filter(|channel| channel.release() == Some(&content.name));
        Some(ReleaseView {
            channels: own.map(|channel| channel.name.to_string()).collect(),
            name: content.name,
            run: release.run,
            step: job.position().map_or_else(|| job.clock(), |position| position.step),
            checkpoint: release.checkpoint,
            released_ms: release.released_ms,
            metrics: release.metrics,
        })
    }

    fn cells(&self) -> [String; 6] {
        let metrics = Vec::from_iter(self.metrics.iter().map(|(name, value)| format!("{name}={value}")));
        [
            self.name.to_string(),
            self.run.clone(),
            self.step.to_string(),
            when(self.released_ms),
            metrics.join(", "),
            self.channels.join(", "),
        ]
    }
}

pub(crate) async fn run(global: &Global, command: &ReleaseCommand) -> Result<ExitCode, CtlError> {
    if global.namespace.is_all() {
        return Err(CtlError::Usage { what: "releases belong to one namespace, not to '*'".into() });
    }
    let (ReleaseCommand::Create { from, .. } | ReleaseCommand::List { from }) = command;
    let target = open(global, from)?;
    let channels = patience::within(global, &target, "channels", Channel::all(&target)).await?;
    let contents = match command {
        ReleaseCommand::Create { name, run, checkpoint, metric, .. } => {
            let candidate = Candidate {
                name: name.clone(),
                checkpoint: checkpoint.clone(),
                run: run.clone(),
                metrics: metric.iter().cloned().collect(),
            };
            vec![release::create(&target, candidate).await?]
        }
        ReleaseCommand::List { .. } => all(global, &target).await?,
    };
    let mut views =
        Vec::from_iter(contents.into_iter().filter_map(|content| ReleaseView::of(content, &channels)));
    views.sort_by_key(|view| view.released_ms);
    match global.output {
        Output::Json => output::json(&json!({ "releases": views }))?,
        Output::Table if views.is_empty() => eprintln!("no releases in {}", target.url()),
        Output::Table => output::print(&output::table(
            ["name", "run", "step", "released (utc)", "metrics", "channels"],
            views.iter().map(ReleaseView::cells),
        ))?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn all(global: &Global, target: &Target) -> Result<Vec<Content>, CtlError> {
    let mut found = Vec::new();
    for listed in patience::within(global, target, "manifests", target.list()).await? {
        match patience::manifest(global, target, &listed.name).await {
            Ok(content) if content.release.is_some() => found.push(Content { shards: Vec::new(), ..content }),
            Err(error) if error.is_of_the_store() => return Err(error.into()),
            Err(error) if error.is_damage() => eprintln!("warning: {error}"),
            _ => {}
        }
    }
    Ok(found)
}
