//! `evershardctl checkpoint create`.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use evershard::retry::{CHECKPOINT_RESTARTS_MAX, call_id};
use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::target::Target;
use evershard_proto::v1::create_checkpoint_event::Event;
use evershard_proto::v1::{CheckpointDone, CreateCheckpointRequest};
use indicatif::ProgressBar;
use serde::Serialize;

use super::events::Work;
use crate::cli::{Global, Output};
use crate::commands::status::bytes;
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;

/// Create a checkpoint: exact at one point between two steps of every job. Training goes on meanwhile.
#[derive(Debug, Args)]
#[command(after_help = "\
Workers pause between two steps while every shard records its snapshot position (hold_ms). Rows are written in
the background, from followers where possible. Data already at the target is not rewritten.

A cluster writes three checkpoints at a time. Others wait in order, for up to a day, without pausing their
workers. A worker that does not reach its tick delays the checkpoint and its own job; other jobs continue
after half a second. If a split or a move removes an uploading replica, the checkpoint starts over up to three
times.

A delta reads only the changed rows, unless another replica uploads it or over an eighth of the rows changed.
Earlier deltas are merged at the target when a shard has 16, or when they exceed half of its base, which makes
that checkpoint slower. A shard gets a new base:
- with --base, which uploads every file again, and so repairs a corrupt one with the same rows;
- after a full restore, an unsafe recovery or a rollback of the disks;
- if the deltas exceed half of the base and the last one alone an eighth, or more rows were removed than are
  left;
- if a file of its chain is missing, changed or unreadable. Earlier checkpoints then stay unreadable;
- if it was split after a clear, or with over 262,144 recently changed rows.

Examples:
  evershardctl checkpoint create --to file:///ckpt --name day-1
  evershardctl checkpoint create --to s3://bucket/model --name day-1 --set epoch=3
  evershardctl checkpoint create --to file:///ckpt --name day-2 --output json | jq .hold_ms")]
pub(crate) struct CreateArgs {
    /// Directory or bucket, accessible from every node: file:///path, s3://bucket/path, gs://, az://.
    #[arg(long, value_name = "URL")]
    to: String,
    /// Checkpoint name: a-z, 0-9, '.', '_' and '-'.
    #[arg(long)]
    name: CheckpointName,
    /// Write a full checkpoint even if an incremental one is possible.
    #[arg(long)]
    base: bool,
    /// Metadata to store with the checkpoint (repeatable).
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = pair)]
    metadata: Vec<(String, String)>,
    /// Timeout for workers to finish their current step.
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..=86_400))]
    hold_within: u32,
}

fn pair(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or_else(|| format!("{text:?} is not KEY=VALUE"))?;
    if key.is_empty() { Err("the key is empty".into()) } else { Ok((key.to_owned(), value.to_owned())) }
}

const WORK: Work = Work {
    action: "create a checkpoint",
    look: "the outcome is unknown, `evershardctl checkpoint list` shows whether it is there",
};

#[derive(Debug, Serialize)]
struct CreatedView {
    name: String,
    bytes_total: u64,
    bytes_added: u64,
    hold_ms: f64,
    wait_ms: f64,
    #[serde(skip_serializing_if = "String::is_empty")]
    parent: String,
    shards: Vec<CutView>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    incomplete: Vec<String>,
}

#[derive(Debug, Serialize)]
struct CutView {
    id: u32,
    cut_index: u64,
    node: u64,
    kind: &'static str,
}

impl From<CheckpointDone> for CreatedView {
    fn from(done: CheckpointDone) -> Self {
        let cut = |cut: evershard_proto::v1::ShardCut| CutView {
            id: cut.shard,
            cut_index: cut.index,
            node: cut.node,
            kind: if cut.above == 0 { "base" } else { "delta" },
        };
        let mut shards: Vec<CutView> = done.shards.into_iter().map(cut).collect();
        shards.sort_by_key(|shard| shard.id);
        CreatedView {
            name: done.name,
            bytes_total: done.bytes_total,
            bytes_added: done.bytes_added,
            hold_ms: done.hold_ms,
            wait_ms: done.wait_ms,
            parent: done.parent,
            shards,
            incomplete: done.incomplete,
        }
    }
}

async fn create(
    connection: &Connection,
    request: &CreateCheckpointRequest,
    spinner: &ProgressBar,
) -> Result<CheckpointDone, CtlError> {
    let begun = WORK.begin(connection, |node| {
        let request = request.clone();
        async move { node.checkpoints().create_checkpoint(request).await }
    });
    let mut events = begun.await?;
    loop {
        match events.next().await?.and_then(|event| event.event) {
            Some(Event::Held(_)) => {}
            Some(Event::Cut(cut)) => {
                spinner.set_message(format!("workers resumed after {:.1} ms; writing rows", cut.hold_ms));
            }
            Some(Event::Progress(progress)) => spinner.set_message(format!(
                "{} rows, {}; {} of {} shards",
                progress.rows,
                bytes(progress.bytes),
                progress.shards_done,
                progress.shards
            )),
            Some(Event::Done(done)) => return Ok(done),
            None => return Err(events.no_result()),
        }
    }
}

/// Has the cluster write a checkpoint.
pub(super) async fn take(
    global: &Global,
    request: &CreateCheckpointRequest,
) -> Result<CheckpointDone, CtlError> {
    let mut connection = Connection::open(global).await?;
    // Shown on a terminal only.
    let spinner = ProgressBar::new_spinner().with_message("waiting for workers to end their step");
    spinner.enable_steady_tick(Duration::from_millis(100));
    let mut created = create(&connection, request, &spinner).await;
    for _ in 0..CHECKPOINT_RESTARTS_MAX {
        if !matches!(created, Err(CtlError::Unheard { .. })) {
            break;
        }
        // The coordinator went down. Unless another one finishes the checkpoint, its outcome stays unknown.
        connection.begin_anew();
        match create(&connection, request, &spinner).await {
            Err(CtlError::Unheard { .. }) => {}
            Err(error) => {
                eprintln!("evershardctl: a second attempt failed too: {error}");
                break;
            }
            done => created = done,
        }
    }
    let done = created?;
    spinner.finish_and_clear();
    Ok(done)
}

pub(crate) async fn run(global: &Global, args: &CreateArgs) -> Result<ExitCode, CtlError> {
    Target::check_url(&args.to)?;
    let request = CreateCheckpointRequest {
        url: args.to.clone(),
        name: args.name.to_string(),
        metadata: args.metadata.iter().cloned().collect::<BTreeMap<_, _>>().into_iter().collect(),
        base: args.base,
        hold_within_ms: args.hold_within.saturating_mul(1000),
        forwarded: false,
        jobs: Vec::new(),
        nonce: call_id(),
    };
    let view = CreatedView::from(take(global, &request).await?);
    super::warn_incomplete(&view.name, &view.incomplete);
    match global.output {
        Output::Json => output::json(&view)?,
        Output::Table => {
            let upon =
                if view.parent.is_empty() { String::new() } else { format!(", builds upon {}", view.parent) };
            output::text_line(&format!(
                "checkpoint {}: {}, {} of them added{upon}; waited {:.0} ms for workers and paused them for \
                 {:.1} ms",
                view.name,
                bytes(view.bytes_total),
                bytes(view.bytes_added),
                view.wait_ms,
                view.hold_ms
            ))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use evershard_proto::v1::ShardCut;

    #[test]
    fn the_json_has_the_stable_shape() {
        let shards = vec![ShardCut { shard: 3, group: 4, index: 9, node: 2, above: 0 }];
        let done = CheckpointDone {
            name: "a".into(),
            bytes_total: 5,
            bytes_added: 4,
            hold_ms: 1.5,
            wait_ms: 2.0,
            shards,
            ..Default::default()
        };
        let json = serde_json::to_string(&CreatedView::from(done)).unwrap();
        let expected = r#"{"name":"a","bytes_total":5,"bytes_added":4,"hold_ms":1.5,"wait_ms":2.0,"shards":[{"id":3,"cut_index":9,"node":2,"kind":"base"}]}"#;
        assert_eq!(json, expected);
    }

    #[test]
    fn what_is_set_has_a_name() {
        assert_eq!(pair("a=b=c"), Ok(("a".into(), "b=c".into())));
        assert!(pair("a").is_err() && pair("=b").is_err());
    }
}
