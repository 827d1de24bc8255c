//! `evershardctl checkpoint prune`.

use std::ops::ControlFlow;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Args;
use evershard_checkpoint::archive::trim;
use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::prune::{
    FilesLeft, Keep, KeepError, PruneOptions, PruneReport, plan, prune, remove,
};
use evershard_checkpoint::release::Channel;
use evershard_checkpoint::target::{Target, TargetError};
use indicatif::ProgressBar;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};

use super::patience;
use crate::cli::{Global, Output};
use crate::commands::status::bytes;
use crate::confirm::confirm;
use crate::error::CtlError;
use crate::output;

/// Remove checkpoints that no rule keeps, and files that no checkpoint needs. No cluster is needed.
#[derive(Debug, Args)]
#[command(
    override_usage = "evershardctl checkpoint prune --to <URL> <--keep-last <N>|--keep-hourly <N>|--keep-daily <N>> [OPTIONS]",
    after_help = "\
Keeps the newest checkpoint and any that match a retention rule. Deletes files that no remaining checkpoint
references, including those of aborted checkpoints. No files are deleted while a checkpoint is being written,
and checkpoints started during a prune wait for it. Safe to interrupt: the next prune resumes the work.

The rules count neither abandoned checkpoints nor a schedule's repetitions of one step. Those only fill what is
left of --keep-last. The newest abandoned one of each hour and day that the other rules cover stays too.

It also keeps a dead job's last complete checkpoint, and with --keep-hourly or --keep-daily any that is dated
over an hour ahead. No data file is deleted while a manifest is unreadable. A checkpoint waits up to two
minutes for a prune, and a killed prune blocks checkpoints for 40 s. A killed checkpoint blocks the deletion
of files for ten minutes. --grace is needed only for writers too old to create marker files.

Examples:
  evershardctl checkpoint prune --to file:///ckpt --keep-last 3 --dry-run
  evershardctl checkpoint prune --to s3://bucket/model --keep-last 3 --keep-hourly 24 --keep-daily 7 --yes"
)]
#[group(id = "rules", required = true, multiple = true, args = ["keep_last", "keep_hourly", "keep_daily"])]
pub(crate) struct PruneArgs {
    /// The directory or bucket: file:///path, s3://bucket/path, gs://, az://.
    #[arg(long, visible_alias = "from", value_name = "URL")]
    to: String,
    /// Keep the newest N checkpoints.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep_last: Option<u32>,
    /// Keep the newest checkpoint in each of the last N hours (UTC) that have one.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep_hourly: Option<u32>,
    /// Keep the newest checkpoint in each of the last N days (UTC) that have one.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep_daily: Option<u32>,
    /// Also remove archived log that no remaining checkpoint under this URL, of any namespace, can replay.
    #[arg(long)]
    archive: bool,
    /// Do that for an archive at another URL. Checkpoints at any third URL may no longer be replayable.
    #[arg(long, value_name = "URL")]
    archive_url: Option<String>,
    /// Keep files written less than this many seconds ago.
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    grace: u64,
    /// Show what would be removed without removing it.
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
}

impl PruneArgs {
    fn options(&self) -> Result<PruneOptions, KeepError> {
        let count = |rule: Option<u32>| rule.map_or(0, |count| count as usize);
        let keep = Keep::new(count(self.keep_last), count(self.keep_hourly), count(self.keep_daily))?;
        Ok(PruneOptions { keep, grace: Duration::from_secs(self.grace) })
    }
}

#[derive(Debug, Serialize)]
struct PruneView {
    dry_run: bool,
    /// Both the newest first.
    kept: Vec<String>,
    removed: Vec<String>,
    files: u64,
    bytes: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    files_left: String,
    broken: Vec<BrokenView>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    misdated: Vec<String>,
}

#[derive(Debug, Serialize)]
struct BrokenView {
    name: String,
    problem: String,
}

fn view(dry_run: bool, report: &PruneReport) -> PruneView {
    let names = |names: &[CheckpointName]| names.iter().map(ToString::to_string).collect::<Vec<_>>();
    let broken = |(name, problem): &(CheckpointName, String)| BrokenView {
        name: name.to_string(),
        problem: problem.clone(),
    };
    PruneView {
        dry_run,
        kept: names(&report.kept),
        misdated: names(&report.misdated),
        removed: names(&report.removed),
        files: report.files,
        bytes: report.bytes,
        files_left: report.files_left.as_ref().map_or(String::new(), ToString::to_string),
        broken: report.broken.iter().map(broken).collect(),
    }
}

fn announce(global: &Global, target: &Target) {
    eprintln!("checkpoints of namespace {} at {}", global.namespace, target.url());
}

fn question(planned: &PruneReport, archive: bool, target: &Target) -> String {
    let files = match &planned.files_left {
        Some(_) => "no files".to_owned(),
        None => format!("{} files, {}", planned.files, bytes(planned.bytes)),
    };
    let names: Vec<&str> = planned.removed.iter().map(|name| name.as_str()).collect();
    let list = if names.is_empty() { String::new() } else { format!(" ({})", names.join(", ")) };
    let log = if archive { ", and archived log that no checkpoint which stays needs," } else { "" };
    format!("remove {} checkpoints{list} and {files}{log} from {}?", names.len(), target.url())
}

/// Set at the first Ctrl-C or SIGTERM, so that the mark goes; the second ends the program at once.
fn stopped_by_signal() -> Arc<AtomicBool> {
    let is_stopped = Arc::new(AtomicBool::new(false));
    for kind in [SignalKind::interrupt(), SignalKind::terminate()] {
        let (Ok(mut signals), set) = (signal(kind), is_stopped.clone()) else { continue };
        tokio::spawn(async move {
            while signals.recv().await.is_some() {
                if set.swap(true, Ordering::Relaxed) {
                    std::process::exit(128 + kind.as_raw_value());
                }
                eprintln!("evershardctl: stopping");
            }
        });
    }
    is_stopped
}

/// Waits for `work`, and then for the removal of a marker that the store has failed to remove at once.
async fn without_marker<T>(global: &Global, target: &Target, work: impl Future<Output = T>) -> T {
    let done = work.await;
    if tokio::time::timeout(global.timeout(), target.markers_removed()).await.is_err() {
        eprintln!(
            "evershardctl: a marker stays in {}/pruning, and blocks checkpoints for ten minutes",
            target.url()
        );
    }
    done
}

/// Returns false if the log is known to be at another URL.
async fn trim_archive(args: &PruneArgs, archive: Option<&Target>) -> Result<bool, CtlError> {
    let checkpoints = Target::open(&args.to)?;
    let trimmed = trim(&checkpoints, archive, args.dry_run).await?;
    let goes = if args.dry_run { "would go" } else { "removed" };
    eprintln!("archived log: {} segments, {}: {goes}", trimmed.segments, bytes(trimmed.bytes));
    if trimmed.is_found {
        return Ok(true);
    }
    let here = archive.unwrap_or(&checkpoints).url();
    let is_here = |url: &&String| url.trim_end_matches('/') == here.trim_end_matches('/');
    let elsewhere = trimmed.elsewhere.iter().find(|url| !is_here(url));
    eprintln!(
        "evershardctl: {here} has no archived log of the checkpoints at {}: to prune an archive at its own URL, give \
         the checkpoints' URL as --to, and add --archive-url {}",
        checkpoints.url(),
        elsewhere.map_or("URL".into(), |url| url.escape_debug().to_string()),
    );
    Ok(elsewhere.is_none())
}

pub(crate) async fn run(global: &Global, args: &PruneArgs) -> Result<ExitCode, CtlError> {
    let options = args.options().map_err(|error| CtlError::Usage { what: error.to_string() })?;
    let target = super::open(global, &args.to)?;
    let archive = args.archive_url.as_deref().map(Target::open).transpose()?;
    let trims = args.archive || archive.is_some();
    // Looking at all files may take long. Whether anybody answers does not.
    patience::within(global, &target, "manifests", target.list()).await?;
    let report = if args.dry_run {
        plan(&target, &options).await?
    } else {
        announce(global, &target);
        if !args.yes {
            let planned = plan(&target, &options).await?;
            // Of the archive something may go although no checkpoint does.
            if (planned.removed.len(), planned.files) != (0, 0) || planned.files_left.is_some() || trims {
                confirm(&question(&planned, trims, &target))?;
            }
        }
        let is_stopped = stopped_by_signal();
        // Shown on a terminal only.
        let spinner = ProgressBar::new_spinner();
        spinner.enable_steady_tick(Duration::from_millis(100));
        let report = prune(&target, &options, |report| {
            spinner.set_message(format!("{} files removed, {}", report.files, bytes(report.bytes)));
            if is_stopped.load(Ordering::Relaxed) {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        });
        let report = without_marker(global, &target, report).await?;
        spinner.finish_and_clear();
        report
    };
    // Said first: what is gone is gone, whatever becomes of the archive.
    show(global, args.dry_run, &report)?;
    // Whoever stopped the prune wants nothing else removed.
    let is_trimmed = !trims
        || report.files_left == Some(FilesLeft::Stopped)
        || trim_archive(args, archive.as_ref()).await?;
    for (name, problem) in &report.broken {
        eprintln!("evershardctl: checkpoint {name} cannot be read and stays: {problem}");
    }
    if let Some(left) = &report.files_left {
        eprintln!("evershardctl: {left}");
    }
    let is_done = is_trimmed
        && report.broken.is_empty()
        && !matches!(report.files_left, Some(FilesLeft::Stopped | FilesLeft::Paused | FilesLeft::Broken));
    Ok(if is_done { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  evershardctl checkpoint delete day-1 day-2 --from s3://bucket/model --yes"
)]
pub(crate) struct DeleteArgs {
    /// The checkpoints' names.
    #[arg(required = true)]
    names: Vec<CheckpointName>,
    /// The directory or bucket.
    #[arg(long, value_name = "URL")]
    from: String,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
}

pub(crate) async fn delete(global: &Global, args: &DeleteArgs) -> Result<ExitCode, CtlError> {
    let target = super::open(global, &args.from)?;
    for name in &args.names {
        match patience::manifest(global, &target, name).await {
            Err(TargetError::Unknown { .. }) => {
                return Err(CtlError::Usage { what: format!("{} has no checkpoint {name}", target.url()) });
            }
            Err(error @ TargetError::Foreign { .. }) => {
                return Err(CtlError::Usage { what: error.to_string() });
            }
            // A damaged one can be deleted.
            Err(error) if !error.is_damage() => return Err(error.into()),
            _ => {}
        }
    }
    for channel in patience::within(global, &target, "channels", Channel::all(&target)).await? {
        if let Some(name) = channel.release().filter(|name| args.names.contains(name)) {
            let what =
                format!("channel {} points to {name}: move or remove that channel first", channel.name);
            return Err(CtlError::Conflict(what));
        }
    }
    announce(global, &target);
    if !args.yes {
        confirm(&format!("delete {} checkpoints from {}?", args.names.len(), target.url()))?;
    }
    let is_stopped = stopped_by_signal();
    let report = remove(&target, &args.names, |_| {
        if is_stopped.load(Ordering::Relaxed) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    let report = without_marker(global, &target, report).await?;
    show(global, false, &report)?;
    if let Some(left) = &report.files_left {
        eprintln!("evershardctl: {left}");
    }
    for name in &report.restoring {
        eprintln!(
            "evershardctl: checkpoint {name} is being restored, and stays. If that restore has died, delete it in ten minutes"
        );
    }
    let is_done = report.restoring.is_empty()
        && matches!(report.files_left, None | Some(FilesLeft::Writing { .. } | FilesLeft::Restoring { .. }));
    Ok(if is_done { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

fn show(global: &Global, dry_run: bool, report: &PruneReport) -> Result<(), CtlError> {
    if global.output == Output::Json {
        return output::json(&view(dry_run, report));
    }
    let (goes, go) = if dry_run { ("would go", "would go") } else { ("removed", "removed") };
    let row = |name: &CheckpointName, what: &str| [name.to_string(), what.to_owned()];
    let stays = |name| match name {
        _ if report.misdated.contains(name) => "stays: its date is in the future",
        _ if report.restoring.contains(name) => "stays: it is being restored",
        _ => "stays",
    };
    let kept = report.kept.iter().map(|name| row(name, stays(name)));
    let removed = report.removed.iter().map(|name| row(name, goes));
    let broken = report.broken.iter().map(|(name, _)| row(name, "stays: cannot be read"));
    output::print(&output::table(["name", "checkpoint"], kept.chain(removed).chain(broken)))?;
    output::text_line(&format!("\n{} files, {}: {go}", report.files, bytes(report.bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_question_names_the_archive_when_it_is_trimmed() {
        let home = tempfile::TempDir::new().unwrap();
        let target = Target::create(&format!("file://{}", home.path().display())).unwrap();
        let planned = PruneReport {
            kept: Vec::new(),
            removed: Vec::new(),
            files: 0,
            bytes: 0,
            files_left: None,
            broken: Vec::new(),
            misdated: Vec::new(),
            restoring: Vec::new(),
        };
        assert!(question(&planned, true, &target).contains("archived log"));
        assert!(!question(&planned, false, &target).contains("archived log"));
    }

    #[test]
    fn the_json_has_the_stable_shape() {
        let name = |text: &str| text.parse().unwrap();
        let report = PruneReport {
            kept: vec![name("c")],
            removed: vec![name("b"), name("a")],
            files: 2,
            bytes: 9,
            files_left: None,
            misdated: Vec::new(),
            restoring: Vec::new(),
            broken: vec![(name("x"), "why".into())],
        };
        let json = serde_json::to_string(&view(true, &report)).unwrap();
        let expected = r#"{"dry_run":true,"kept":["c"],"removed":["b","a"],"files":2,"bytes":9,"broken":[{"name":"x","problem":"why"}]}"#;
        assert_eq!(json, expected);
        let left = PruneReport { files_left: Some(FilesLeft::Broken), ..report };
        let json = serde_json::to_string(&view(false, &left)).unwrap();
        assert!(json.contains(r#""files_left":"a manifest cannot be read"#), "{json}");
    }
}
