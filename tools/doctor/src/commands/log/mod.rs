//! `evershard-doctor log ...`.

mod dump;
mod groups;

use std::process::ExitCode;

use clap::Subcommand;

use crate::cli::{Output, Place};
use crate::error::DoctorError;

/// Inspect the node's log, shared by all its Raft groups.
#[derive(Debug, Subcommand)]
pub(crate) enum LogCommand {
    /// Show each group's entries, vote and commit position.
    #[command(after_help = "Example:\n  evershard-doctor log groups /data/es")]
    Groups(Place),
    /// Print log records in write order.
    Dump(dump::DumpArgs),
}

pub(crate) fn run(output: Output, command: &LogCommand) -> Result<ExitCode, DoctorError> {
    match command {
        LogCommand::Groups(place) => groups::run(output, place),
        LogCommand::Dump(args) => dump::run(output, args),
    }
}
