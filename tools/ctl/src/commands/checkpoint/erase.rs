//! `evershardctl checkpoint erase`.

use std::process::ExitCode;

use clap::Args;
use evershard_checkpoint::forget::{self, Erasure};
use serde::Serialize;
use serde_json::json;

use super::patience;
use crate::cli::{Global, Output};
use crate::commands::status::bytes;
use crate::error::CtlError;
use crate::output;

/// Erase the rows of forgotten ids from the files of all checkpoints. Exits with code 1 if some remain.
#[derive(Debug, Args)]
#[command(after_help = "\
`table forget` hides the rows at once. This command rewrites the files that have them, and deletes the old ones.
Every checkpoint stays restorable, also if the command is killed: run it again to continue. It reads each file
of the affected tables, and needs room for a second copy of them until it ends. The next checkpoint may be a full one.

It ends with the places that may still have the rows, and with what removes them there.

Example:
  evershardctl checkpoint erase --from file:///ckpt")]
pub(crate) struct EraseArgs {
    /// The directory or bucket.
    #[arg(long, value_name = "URL")]
    from: String,
}

#[derive(Debug, Serialize)]
struct Remainder {
    place: String,
    until: String,
}

fn remainder(place: impl ToString, until: impl ToString) -> Remainder {
    Remainder { place: place.to_string(), until: until.to_string() }
}

/// What another erasure can remove.
fn left_at_target(erasure: &Erasure) -> Vec<Remainder> {
    let checkpoints = erasure.left.iter().map(|(name, why)| {
        remainder(format_args!("checkpoint {name}"), format_args!("it is deleted, or erased again: {why}"))
    });
    let files = erasure
        .files_left
        .iter()
        .map(|why| remainder("the old files", format_args!("the next erase: {why}")));
    checkpoints.chain(files).collect()
}

/// What no erasure reaches.
fn left_elsewhere(erasure: &Erasure) -> Vec<Remainder> {
    let archives = erasure.archives.iter().map(|url| {
        remainder(
            format_args!("the log in {url}"),
            "the checkpoints from before `forget` and their log are pruned",
        )
    });
    let runs = erasure.runs.iter().map(|run| {
        remainder(
            format_args!("a copy of the table that the script of run {run:?} keeps, if any"),
            "a new stage drops it, and the checkpoints and releases from before that are deleted",
        )
    });
    let servers = remainder("the servers' logs and files", "training has replaced them");
    let versions = remainder("old versions in a bucket, snapshots and exports", "you delete them");
    archives.chain(runs).chain([servers, versions]).collect()
}

pub(super) async fn run(global: &Global, args: &EraseArgs) -> Result<ExitCode, CtlError> {
    let target = super::open(global, &args.from)?;
    patience::within(global, &target, "manifests", target.list()).await?;
    let erasure = patience::told(&target, forget::erase(&target)).await?;
    let mut remaining = left_at_target(&erasure);
    let is_complete = remaining.is_empty();
    remaining.extend(left_elsewhere(&erasure));
    match global.output {
        Output::Json => output::json(&json!({
            "rewritten": erasure.rewritten,
            "bytes_deleted": erasure.bytes,
            "complete": is_complete,
            "remaining": remaining,
        }))?,
        Output::Table => {
            let count = erasure.rewritten.len();
            output::text_line(&format!("rewrote {count} checkpoints, and deleted {}", bytes(erasure.bytes)))?;
            let rows = remaining.into_iter().map(|one| [one.place, one.until]);
            output::print(&output::table(["may still have the rows", "until"], rows))?;
        }
    }
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
