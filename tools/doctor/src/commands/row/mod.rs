//! `evershard-doctor row ...`.

mod changes;
mod get;

use std::process::ExitCode;

use clap::Subcommand;

use crate::cli::Output;
use crate::error::DoctorError;

/// Inspect rows on disk.
#[derive(Debug, Subcommand)]
pub(crate) enum RowCommand {
    /// Show a row as last flushed, and the log entries that the next start applies to it.
    Get(get::GetArgs),
}

pub(crate) fn run(output: Output, command: &RowCommand) -> Result<ExitCode, DoctorError> {
    match command {
        RowCommand::Get(args) => get::run(output, args),
    }
}
