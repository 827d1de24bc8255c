//! `evershard-chaos`: breaks a cluster while clients push to it, and says whether it kept its promises.
//!
//! A run walks: `options` -> `plan` (everything decided) -> `cluster` (servers, each behind a door of `proxy`) and `workload` (clients that
//! know what they were told) -> `drill`: rounds of `schedule`, which the executor of `explore` carries out, and after each round `checks`; meanwhile the user's
//! `training`, if there is one -> `report`.
//!
//! `explore` uses the same cluster, proxies and faults for generated histories of every operation.
//!
//! Data goes to stdout, talk to stderr. The exit code is the verdict.
//!
//! This library is not a stable interface. What is public is used by the simulator or the cluster tests.
//!
//! Not here: anything of the server. It is the program that users run, and any build of it can be tested.

mod checks;
mod cluster;
mod drill;
mod endpoints;
mod error;
pub mod explore;
mod fall_behind;
mod fault;
mod history;
pub mod host;
mod linearizability;
pub mod mirrored_run;
mod options;
mod plan;
pub mod ports;
#[allow(missing_docs)]
pub mod proxy;
mod report;
mod resources;
mod run;
mod sandbox;
mod schedule;
mod strike;
mod timeline;
mod training;
mod view;
mod workload;

use std::process::ExitCode;

use clap::{Parser, ValueEnum};

use checks::Verdict;
use error::ChaosError;
use fault::Fault;
use options::{Cli, Command};

/// Runs the command line. Call it on the main thread, which the servers' lives are tied to.
#[tokio::main]
pub async fn main() -> ExitCode {
    let verdict = match Cli::parse().command {
        Command::Run(args) => run::run(&args).await,
        Command::Explore(args) => explore::explore(&args).await,
        Command::Faults => list_faults(),
    };
    match verdict {
        Ok(verdict) => ExitCode::from(verdict.exit_code()),
        Err(error) => {
            view::say(format_args!("evershard-chaos: {error}"));
            ExitCode::from(error.exit_code())
        }
    }
}

fn list_faults() -> Result<Verdict, ChaosError> {
    let rows = Fault::value_variants().iter().map(|fault| {
        let help = fault.to_possible_value().and_then(|value| value.get_help().map(ToString::to_string));
        let against = if fault.needs_own_servers() { "no" } else { "yes" };
        [fault.to_string(), against.to_owned(), help.unwrap_or_default()]
    });
    report::print(&report::table(["FAULT", "WITH --against", "WHAT IT DOES"], rows))?;
    Ok(Verdict::Valid)
}
