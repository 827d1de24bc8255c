//! `evershardctl checkpoint follow`: keeps the cluster's tables equal to the newest checkpoint.
//!
//! It applies each checkpoint as the worker of a job, whose cursor is the token. Joining fences an earlier follower, so none of
//! that one's pushes can overwrite a newer row.

mod copy;
mod cursor;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use evershard::{Client, ErrorKind, JobOptions};
use evershard_checkpoint::follow::{Feed, Token};
use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::target::Target;
use evershard_proto::namespace::Scope;
use serde_json::json;

use crate::cli::{Global, Output};
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;
use copy::ClusterCopy;

const JOB: &str = "evershard.follow";
const AFTER_FAILURE: Duration = Duration::from_secs(1);

/// Where the checkpoints are, and how often to look.
#[derive(Debug, Args)]
pub(crate) struct FeedArgs {
    /// The directory or bucket.
    #[arg(long, value_name = "URL")]
    pub(super) from: String,
    /// Follow only the releases to which this channel points, and only the tables of their run.
    #[arg(long, value_name = "NAME")]
    channel: Option<CheckpointName>,
    /// Stop at the newest checkpoint, instead of waiting for more.
    #[arg(long)]
    pub(super) once: bool,
    /// How often to look for a new checkpoint.
    #[arg(long, value_name = "DURATION", default_value = "200ms", value_parser = humantime::parse_duration)]
    pub(super) interval: Duration,
}

impl FeedArgs {
    pub(super) fn feed(&self, target: Target) -> Feed {
        match self.channel.clone() {
            Some(channel) => Feed::of_channel(target, channel),
            None => Feed::new(target),
        }
    }

    /// `None` while there is no checkpoint yet, which is an error with `--once`.
    pub(super) async fn newest(&self, feed: &mut Feed) -> Result<Option<Arc<Content>>, CtlError> {
        match feed.newest().await? {
            None if self.once => Err(self
                .channel
                .as_ref()
                .map_or(CtlError::NoCheckpoint, |name| CtlError::NoChannel(name.to_string()))),
            newest => Ok(newest),
        }
    }
}

/// Keep the tables equal to the newest checkpoint of another cluster or namespace.
#[derive(Debug, Args)]
#[command(after_help = "\
Reads only the rows that changed, and applies removals, dense tensors and dropped tables too. The copies have no
eviction rules, and refuse other writers. The position is stored in the job evershard.follow, so the command
continues where it was stopped. To train on the copies instead, remove that job.

It follows the cluster whose checkpoint it applied first, and clusters that were restored from that one. It
skips the checkpoints of any other.

A table that was cleared, restored or recreated is rewritten while reads continue, and so are all tables after
a new base of a shard. If its definition has changed, or a tensor was restored to before some blocks were
first written, the copy is recreated and readers must reopen it. With another URL or source namespace, only
that source's tables are rewritten. Failures and non-finite rows are reported and retried, or end the command
with --once. JSON output has one line per checkpoint.

If a job is incomplete in the checkpoint, the copy gets its rows but loses its layers, which are older. est.load
raises there until a complete checkpoint arrives.

With more than 100 checkpoints at the target, a poll reads only a file in evershard-hints, which the servers
write. The target is then listed every 2 ms per checkpoint, so once a minute with 30,000. That listing finds
checkpoints that were copied there, replayed, or written by an older release.

Examples:
  evershardctl --endpoints serving:7400 checkpoint follow --from s3://bucket/model
  evershardctl --endpoints serving:7400 checkpoint follow --from s3://bucket/model --channel production
  evershardctl --namespace serving checkpoint follow --from file:///ckpt --from-namespace default --once")]
pub(crate) struct FollowArgs {
    #[command(flatten)]
    feed: FeedArgs,
    /// Follow the checkpoints of this namespace [default: the selected one].
    #[arg(long, value_name = "NAME")]
    from_namespace: Option<Scope>,
    /// Overwrite existing tables that this command did not create.
    #[arg(long)]
    force: bool,
    /// Follow the cluster that made the newest checkpoint, although it does not descend from the present source.
    #[arg(long)]
    new_source: bool,
}

/// Says that a feed leaves a checkpoint out.
pub(super) fn note_skipped(feed: &Feed, token: &Token, content: &Content) {
    if !feed.accepts(token, content) {
        eprintln!(
            "skipping checkpoint {}: its cluster, {}, is not the source and was not restored from it. To follow that \
             cluster, pass --new-source once, or begin without a token",
            content.name, content.cluster
        );
    }
}

pub(super) async fn run(global: &Global, args: &FollowArgs) -> Result<ExitCode, CtlError> {
    let source = args.from_namespace.as_ref().unwrap_or(&global.namespace);
    if source.is_all() || global.namespace.is_all() {
        return Err(CtlError::Usage { what: "follow one namespace at a time, not '*'".into() });
    }
    let mut feed = args.feed.feed(Target::open(&args.feed.from)?.of_scope(source));
    let connection = Connection::open(global).await?;
    let addresses = Vec::from_iter(connection.nodes().map(|(_, node)| node.address.as_str())).join(",");
    let mut reported = String::new();
    let mut new_source = args.new_source;
    loop {
        let error = match global.client(&addresses).await {
            Ok(client) => {
                let followed = follow(global, args, &mut feed, &client, &mut reported, &mut new_source).await;
                client.close().await;
                match followed {
                    Ok(()) => return Ok(ExitCode::SUCCESS),
                    Err(error) => error,
                }
            }
            Err(error) => error.into(),
        };
        if args.feed.once || is_permanent(&error) {
            return Err(error);
        }
        if std::mem::replace(&mut reported, error.to_string()) != reported {
            eprintln!("retrying: {reported}");
        }
        tokio::time::sleep(AFTER_FAILURE).await;
    }
}

fn is_permanent(error: &CtlError) -> bool {
    match error {
        CtlError::Client(error) => error.kind() == ErrorKind::Invalid,
        other => other.exit_code() == 2 || matches!(other, CtlError::Output(_)),
    }
}

/// Returns only with `--once`, or with an error. A success clears the last error that was `reported`.
async fn follow(
    global: &Global,
    args: &FollowArgs,
    feed: &mut Feed,
    client: &Client,
    reported: &mut String,
    new_source: &mut bool,
) -> Result<(), CtlError> {
    let mut applied: Option<Arc<Content>> = None;
    loop {
        let newest = args.feed.newest(feed).await?;
        let Some(content) = newest.filter(|newest| applied.as_ref() != Some(newest)) else {
            tokio::time::sleep(args.feed.interval).await;
            continue;
        };
        let began = Instant::now();
        let Some((rows, removed)) = apply(feed, client, &content, args.force, new_source).await? else {
            continue;
        };
        let (name, seconds) = (content.name.as_str(), began.elapsed().as_secs_f64());
        let incomplete = content.incomplete_jobs();
        if applied.as_ref().is_none_or(|before| before.incomplete_jobs() != incomplete) {
            super::warn_incomplete(name, &incomplete);
        }
        match global.output {
            Output::Json => {
                let mut line =
                    json!({ "checkpoint": name, "rows": rows, "removed": removed, "seconds": seconds });
                if !incomplete.is_empty() {
                    line["incomplete"] = incomplete.into();
                }
                output::text_line(&line.to_string())?;
            }
            Output::Table => {
                eprintln!("at {name}: {rows} rows written and {removed} removed in {seconds:.2} s")
            }
        }
        if args.feed.once {
            return Ok(());
        }
        reported.clear();
        applied = Some(content);
    }
}

/// Returns how many rows were written and removed, or `None` if the tables need another pass.
async fn apply(
    feed: &mut Feed,
    client: &Client,
    content: &Arc<Content>,
    force: bool,
    new_source: &mut bool,
) -> Result<Option<(u64, u64)>, CtlError> {
    let job = client.job(JOB, JobOptions { staleness: None, ..JobOptions::default() }).await?;
    let mut worker = job.worker(0).await?;
    let applied = async {
        let (mut copy, mut token) = ClusterCopy::open(&mut worker, (feed.url(), content), force).await?;
        if *new_source {
            token.forget_source();
        }
        note_skipped(feed, &token, content);
        feed.advance(&mut token, content, &mut copy).await?;
        *new_source = false;
        Ok(token.is_at(content).then_some(copy.counts()))
    };
    let applied = applied.await.map_err(|error| match error {
        // A worker's session ends only when the worker is fenced.
        CtlError::Client(error) if error.kind() == ErrorKind::SessionExpired => {
            let what =
                format!("another follower has joined, or this one's lease ended, so it is fenced: {error}");
            evershard::Error::SessionExpired(what).into()
        }
        other => other,
    });
    // A live worker would delay the checkpoints of this cluster.
    let left = worker.leave().await;
    applied.and_then(|applied| Ok(left.map(|()| applied)?))
}
