//! The flags that every command shares, and the nouns.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::commands::{clone, log, row, set_aside};

/// Inspect the data directory of a stopped node. Only `set-aside` and `clone` modify it.
#[derive(Debug, Parser)]
#[command(
    name = "evershard-doctor",
    version,
    after_help = "\
DIR is the `evershard server --data` directory (D/node-<id>/data for `evershard dev --dir D`). The doctor
locks it, so the node must be stopped. Only set-aside and clone need a writable mount.

Examples:
  evershard-doctor check /data/es                             check for corruption
  evershard-doctor log dump /data/es --group 3 --from 1200    decode log entries
  evershard-doctor row get /data/es --table items 42          a row and its pending log entries
  evershard-doctor set-aside /data/es                         start over with an empty directory

Exit codes: 0 intact, 1 corruption or failure, 2 usage error or not confirmed, 3 in use by a running node."
)]
pub(crate) struct Cli {
    /// Output format.
    #[arg(long, global = true, value_enum, default_value_t = Output::Table)]
    pub(crate) output: Output,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// How data is printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    /// Human-readable table.
    Table,
    /// Machine-readable JSON; released field names never change.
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
    /// Check all data for corruption. Exits with code 1 if any is found.
    #[command(after_help = "\
Verifies the checksums of the directory's identity, every log record, every replica's metadata and every row
in RocksDB. All data is read, so the run time depends on disk speed. Corrupt data is recoverable while the
other nodes have a majority: start the node, and its corrupt replicas are rebuilt from their peers
(docs/operations/disaster-recovery.md).

Example:
  evershard-doctor check /data/es --output json | jq '.findings[] | select(.verdict == \"damaged\")'")]
    Check(Place),
    /// Inspect the node's log, shared by all its Raft groups.
    #[command(subcommand)]
    Log(log::LogCommand),
    /// List all replicas, their groups and the positions of their rows and logs.
    #[command(after_help = "Example:\n  evershard-doctor replicas /data/es")]
    Replicas(Place),
    /// Inspect rows on disk.
    #[command(subcommand)]
    Row(row::RowCommand),
    /// Move a node's data aside so that it starts empty and is rebuilt from its peers.
    SetAside(set_aside::SetAsideArgs),
    /// Make a copy of a node's data part of a separate cluster, such as one for staging.
    Clone(clone::CloneArgs),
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
