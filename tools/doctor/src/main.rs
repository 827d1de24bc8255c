//! `evershard-doctor`: looks into a node's data directory while the node is down: is all of it whole, what does its log say, what is in
//! a row.
//!
//! Invariants:
//! - it writes nothing, neither in the directory nor elsewhere: files are opened for reading only. Only `set-aside` and `clone` change
//!   the directory;
//! - it refuses while a node runs there, and no node starts there while it looks.
//!
//! Data goes to stdout, talk to stderr. Exit codes: 0 all is whole, 1 damage was found or the command failed, 2 wrong usage or not
//! confirmed, 3 a node runs there. One file per command: `commands/<noun>/<verb>.rs`.
//!
//! Not here: repairing anything. A damaged replica is replaced by its peers (docs/operations/disaster-recovery.md).

#[macro_use(eprintln)]
extern crate evershard_cli;

mod cli;
mod commands;
mod data_directory;
mod error;
mod formats;
mod output;

use std::process::ExitCode;

use clap::Parser;

use cli::Cli;

fn main() -> ExitCode {
    // clap exits with 2 on wrong usage by itself.
    match commands::run(&Cli::parse()) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("evershard-doctor: {error}");
            ExitCode::from(error.exit_code())
        }
    }
}

#[cfg(test)]
evershard_formats::count_allocations!();
