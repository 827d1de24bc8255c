//! The flags that every command shares, and the nouns.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::commands::{log, row, set_aside};

/// Look into the data directory of a node that is down. Only `set-aside` changes something, and asks first.
#[derive(Debug, Parser)]
#[command(
    name = "evershard-doctor",
    version,
    after_help = "DIR is what `evershard server --data` names (of `evershard dev --dir D`: D/node-<id>/data).

Examples:
  evershard-doctor check /data/es                             is all of it whole?
  evershard-doctor log dump /data/es --group 3 --from 1200    what was proposed, in words
  evershard-doctor row get /data/es --table items 42          a row, and what the log still does to it
  evershard-doctor set-aside /data/es                         let a node that refuses to start begin empty

Exit codes: 0 all is whole, 1 damaged or failed, 2 wrong usage or not confirmed, 3 a node runs there."
)]
pub(crate) struct Cli {
    /// A table for people, or JSON for programs.
    #[arg(long, global = true, value_enum, default_value_t = Output::Table)]
    pub(crate) output: Output,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// How data is printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    /// For people.
    Table,
    /// For programs: the fields of a release never change their names.
    Json,
}

/// Where to look.
#[derive(Debug, Args)]
pub(crate) struct Place {
    /// The node's data directory.
    #[arg(value_name = "DIR")]
    pub(crate) directory: PathBuf,
}

/// What can be looked at.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Read everything, and say what is damaged. Exit code 1 when anything is.
    #[command(
        after_help = "Looks at the directory's identity, every record of the log, the meta record of every replica, and every row in RocksDB,
all with their checksums. It reads all of it: that takes as long as the disk needs. What is damaged is not lost as long as the
other nodes have a majority: start the node, and its damaged replicas are filled again from their peers (docs/operations/disaster-recovery.md).

Example:
  evershard-doctor check /data/es --output json | jq '.findings[] | select(.verdict == \"damaged\")'"
    )]
    Check(Place),
    /// The node's log, of all its groups.
    #[command(subcommand)]
    Log(log::LogCommand),
    /// Show every replica: whose it is, and how far its rows and its log reach.
    #[command(after_help = "Example:\n  evershard-doctor replicas /data/es")]
    Replicas(Place),
    /// Rows as they are on disk.
    #[command(subcommand)]
    Row(row::RowCommand),
    /// Rename what a node left, so that it starts empty and is filled again by its peers.
    SetAside(set_aside::SetAsideArgs),
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }
}
