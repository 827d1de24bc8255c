//! The commands: a folder per noun, a file per verb.

mod check;
pub(crate) mod clone;
pub(crate) mod log;
mod replicas;
pub(crate) mod row;
pub(crate) mod set_aside;

use std::process::ExitCode;

use crate::cli::{Cli, Command};
use crate::error::DoctorError;

/// Carries out the command line.
pub(crate) fn run(cli: &Cli) -> Result<ExitCode, DoctorError> {
    match &cli.command {
        Command::Check(place) => check::run(cli.output, place),
        Command::Clone(args) => clone::run(cli.output, args),
        Command::Log(command) => log::run(cli.output, command),
        Command::Replicas(place) => replicas::run(cli.output, place),
        Command::Row(command) => row::run(cli.output, command),
        Command::SetAside(args) => set_aside::run(cli.output, args),
    }
}
