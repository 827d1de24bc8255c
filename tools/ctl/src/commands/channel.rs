//! `evershardctl channel ...`. These commands use the target alone.

use std::process::ExitCode;

use clap::Subcommand;
use evershard_checkpoint::name::CheckpointName;
use evershard_checkpoint::release::Channel;
use evershard_checkpoint::when::when;
use serde_json::{Value, json};

use super::checkpoint::{open, patience};
use crate::cli::{Global, Output};
use crate::error::CtlError;
use crate::output;

/// Point a name, such as production, to a release.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
`checkpoint follow --channel` serves the release to which a channel points. A change says where the channel points
now, and exits with code 4 if it is elsewhere. These commands need no cluster.")]
pub(crate) enum ChannelCommand {
    /// Create a channel, or move it to another release of its run. To roll back, move it to an earlier one.
    #[command(after_help = "\
Examples:
  evershardctl channel set production v6 --from file:///ckpt
  evershardctl channel set production v7 --expect v6 --from file:///ckpt")]
    Set {
        /// The channel's name.
        name: CheckpointName,
        /// The release's name.
        release: CheckpointName,
        /// The release to which it points now. Without this, the channel must be new.
        #[arg(long, value_name = "RELEASE")]
        expect: Option<CheckpointName>,
        /// The directory or bucket.
        #[arg(long, value_name = "URL")]
        from: String,
    },
    /// Remove a channel. Its serving copies stay as they are.
    #[command(after_help = "Example:\n  evershardctl channel remove canary --expect v7 --from file:///ckpt")]
    Remove {
        /// The channel's name.
        name: CheckpointName,
        /// The release to which it points now.
        #[arg(long, value_name = "RELEASE")]
        expect: CheckpointName,
        /// The directory or bucket.
        #[arg(long, value_name = "URL")]
        from: String,
    },
    /// List the channels, with their releases. JSON output has all their moves.
    #[command(after_help = "Example:\n  evershardctl channel list --from file:///ckpt")]
    List {
        /// The directory or bucket.
        #[arg(long, value_name = "URL")]
        from: String,
    },
}

pub(crate) async fn run(global: &Global, command: &ChannelCommand) -> Result<ExitCode, CtlError> {
    let (ChannelCommand::Set { from, .. }
    | ChannelCommand::Remove { from, .. }
    | ChannelCommand::List { from }) = command;
    let target = open(global, from)?;
    let (name, expected, release) = match command {
        ChannelCommand::Set { name, release, expect, .. } => (name, expect.as_ref(), Some(release)),
        ChannelCommand::Remove { name, expect, .. } => (name, Some(expect), None),
        ChannelCommand::List { .. } => {
            return show(
                global,
                &patience::within(global, &target, "channels", Channel::all(&target)).await?,
            );
        }
    };
    let mut channel = Channel::new(name.clone());
    channel.set(&target, expected, release).await?;
    show(global, &[channel])
}

fn view(channel: &Channel) -> Value {
    let moves = channel.moves.iter().map(|one| json!({ "release": one.release, "moved_ms": one.moved_ms }));
    json!({
        "name": channel.name,
        "release": channel.release(),
        "run": channel.moves.last().map(|last| &last.run),
        "moves": Vec::from_iter(moves),
    })
}

fn cells(channel: &Channel) -> Option<[String; 5]> {
    let (last, earlier) = channel.moves.split_last()?;
    let name_of =
        |release: Option<&CheckpointName>| release.map_or_else(|| "-".to_owned(), ToString::to_string);
    Some([
        channel.name.to_string(),
        name_of(last.release.as_ref()),
        last.run.clone(),
        when(last.moved_ms),
        name_of(earlier.last().and_then(|one| one.release.as_ref())),
    ])
}

fn show(global: &Global, channels: &[Channel]) -> Result<ExitCode, CtlError> {
    match global.output {
        Output::Json => output::json(&json!({ "channels": Vec::from_iter(channels.iter().map(view)) }))?,
        Output::Table if channels.is_empty() => eprintln!("no channels"),
        Output::Table => output::print(&output::table(
            ["channel", "release", "run", "since (utc)", "before"],
            channels.iter().filter_map(cells),
        ))?,
    }
    Ok(ExitCode::SUCCESS)
}
