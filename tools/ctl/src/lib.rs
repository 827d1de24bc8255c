//! `evershardctl`: looks at a cluster and changes it, over the same gRPC services that any client may use.
//!
//! Data goes to stdout, talk to stderr. Exit codes: 0 done, 1 failed, 2 wrong usage, 3 the cluster is unavailable.
//! One file per command: `commands/<noun>/<verb>.rs`.
//!
//! Not here: reading a node's disk while it is down (`evershard-doctor`).

#[macro_use(eprintln)]
extern crate evershard_cli;

mod cli;
mod colour;
mod commands;
mod confirm;
mod connection;
mod duration;
mod error;
mod output;
mod placement;
mod progress;
mod sandbox;
mod settings;
mod witnesses;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches};

use cli::Cli;
use sandbox::Sandbox;

/// Runs a command line, the program's name included, and returns the exit code. This library is not a stable interface.
// Not generic, so that the commands are compiled in this crate, and not in each caller.
pub fn run(words: Vec<OsString>) -> u8 {
    let sandbox = Sandbox::find();
    let mut command = match &sandbox {
        Ok(Some(sandbox)) => sandbox.redirect_targets(Cli::command()),
        _ => Cli::command(),
    };
    // clap exits with 2 on wrong usage by itself.
    let matches = command.try_get_matches_from_mut(words).unwrap_or_else(|error| error.exit());
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.format(&mut command).exit());
    colour::choose(cli.flags.color);
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("evershardctl: cannot start: {error}");
            return 1;
        }
    };
    let done = sandbox.and_then(|sandbox| runtime.block_on(commands::run(cli, sandbox)));
    // A disk that hangs may hold a thread for ever: nobody waits for what it would say.
    runtime.shutdown_background();
    match done {
        Ok(code) => (0..u8::MAX).find(|number| ExitCode::from(*number) == code).unwrap_or(u8::MAX),
        Err(error) => {
            eprintln!("evershardctl: {error}");
            error.exit_code()
        }
    }
}

#[cfg(test)]
evershard_formats::count_allocations!();
