//! The flags that every command shares, and the nouns.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};
use evershard_proto::namespace::Scope;
use serde::{Deserialize, Serialize};

use crate::colour;
use crate::commands::{
    certs, channel, checkpoint, cluster, completions, context, health, job, man, namespace, node, release,
    runs, scrub, shard, status, table, top,
};
use crate::settings::TIMEOUT_MAX;

pub(crate) use crate::settings::Global;

/// Inspect and manage an Evershard cluster.
#[derive(Debug, Parser)]
#[command(
    name = "evershardctl",
    version,
    after_help = "Examples:
  evershardctl status                                     cluster overview
  evershardctl top                                        live overview
  evershardctl --endpoints http://10.0.0.1:7400 status    query another cluster
  evershardctl context set prod --endpoints http://10.0.0.1:7400,http://10.0.0.2:7400
  evershardctl shard list --output json | jq '.shards[].leader'
  evershardctl table get items 42                         one row
  evershardctl table set-optimizer items --lr 0.01        change the learning rate
  evershardctl scrub                                      check that replicas are bit-identical

Precedence: flags, environment (EVERSHARD_*), current context (`evershardctl context --help`), defaults.

Data goes to stdout and diagnostics to stderr. Destructive commands print the cluster and namespace that they
act on, and prompt, or need --yes without a terminal. NO_COLOR disables colour. --timeout limits connecting,
metadata requests and digests, but not bulk transfers or replica moves. Within it, a command retries by
itself.

Exit codes: 0 success, 1 failure, 2 usage error or not confirmed, 3 cluster unavailable or outcome unknown (a
retry may succeed), 4 a channel points elsewhere, 130 interrupted."
)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) flags: Flags,
    #[command(subcommand)]
    pub(crate) command: AnyCommand,
}

/// Flags of every command, as they are given. What is in force without them, [`crate::settings`] says.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Flags of every command")]
pub(crate) struct Flags {
    /// Node URLs, comma-separated; one reachable node is enough [env: EVERSHARD_ENDPOINTS]
    /// [default: http://127.0.0.1:7400]
    #[arg(long, global = true, value_name = "URL,URL", value_delimiter = ',')]
    pub(crate) endpoints: Option<Vec<String>>,
    /// Named cluster from the configuration file [env: EVERSHARD_CONTEXT] [default: the current context]
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) context: Option<String>,
    /// Namespace of tables, jobs and checkpoints, or '*' for the whole cluster [env: EVERSHARD_NAMESPACE]
    /// [default: default]
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) namespace: Option<Scope>,
    /// Output format [env: EVERSHARD_OUTPUT] [default: table]
    #[arg(long, global = true, value_enum)]
    pub(crate) output: Option<Output>,
    /// Timeout in seconds [env: EVERSHARD_TIMEOUT] [default: 30]
    #[arg(long, global = true, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=TIMEOUT_MAX))]
    pub(crate) timeout: Option<u64>,
    /// CA certificate for https:// endpoints [env: EVERSHARD_TLS_CA]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) tls_ca: Option<PathBuf>,
    /// File with a bearer token [env: EVERSHARD_TOKEN_FILE, or the token itself in EVERSHARD_TOKEN]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Also show the tables that Evershard keeps for itself (evershard.*), and table numbers. Listings in JSON always
    /// have them
    #[arg(long, global = true)]
    pub(crate) internal: bool,
    /// When to colour the output
    #[arg(long, global = true, value_name = "WHEN", value_enum, default_value_t)]
    pub(crate) color: colour::When,
}

/// How data is printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Output {
    /// Human-readable table.
    Table,
    /// Machine-readable JSON; released field names never change.
    Json,
}

impl Output {
    /// As it is written.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Output::Table => "table",
            Output::Json => "json",
        }
    }
}

/// What can be done.
#[derive(Debug, Subcommand)]
pub(crate) enum AnyCommand {
    #[command(flatten)]
    Cluster(Command),
    #[command(flatten)]
    Local(LocalCommand),
}

/// What concerns this program alone: it works without a cluster, and with a configuration that is broken.
#[derive(Debug, Subcommand)]
pub(crate) enum LocalCommand {
    /// Manage named clusters and their connection settings.
    #[command(subcommand)]
    Context(context::ContextCommand),
    /// Create TLS certificates and access tokens.
    Certs(certs::CertsArgs),
    /// Print a completion script for a shell.
    Completions(completions::CompletionsArgs),
    /// Print the man page, or write man pages for all commands.
    Man(man::ManArgs),
}

/// What is done to, or asked of, a cluster or its checkpoints.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show an overview of nodes, shards, replicas and tables.
    Status(status::StatusArgs),
    /// Check whether the cluster is healthy, degraded or unavailable.
    #[command(after_help = health::HELP)]
    Health(health::HealthArgs),
    /// Monitor nodes, shards and jobs live.
    Top(top::TopArgs),
    /// Inspect, drain and remove nodes (server processes).
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Manage shards (key ranges, each a Raft group).
    #[command(subcommand)]
    Shard(shard::ShardCommand),
    /// List namespaces and set their quotas.
    #[command(subcommand)]
    Namespace(namespace::NamespaceCommand),
    /// Manage tables and their rows.
    #[command(subcommand)]
    Table(table::TableCommand),
    /// Manage training jobs and inspect their workers, clocks and waits.
    #[command(subcommand)]
    Job(job::JobCommand),
    /// List, rewind, fork and remove the runs of `evershard.torch.Run`.
    #[command(subcommand)]
    Run(runs::RunCommand),
    /// Manage checkpoints in a directory or bucket.
    #[command(subcommand)]
    Checkpoint(checkpoint::CheckpointCommand),
    /// Name a run's checkpoint, so that it stays and can be served.
    #[command(subcommand)]
    Release(release::ReleaseCommand),
    /// Point a name, such as production, to a release.
    #[command(subcommand)]
    Channel(channel::ChannelCommand),
    /// Check that the replicas of every shard are bit-identical.
    Scrub(scrub::ScrubArgs),
    /// Initialise, rebalance, upgrade or recover the cluster.
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn flags_may_stand_before_and_after_the_command() {
        let before = Cli::parse_from([
            "evershardctl",
            "--output",
            "json",
            "--endpoints",
            "http://a:1,http://b:2",
            "status",
        ]);
        let after = Cli::parse_from([
            "evershardctl",
            "status",
            "--output",
            "json",
            "--endpoints",
            "http://a:1,http://b:2",
        ]);
        for cli in [before, after] {
            assert_eq!(cli.flags.output, Some(Output::Json));
            assert_eq!(cli.flags.endpoints.unwrap(), ["http://a:1", "http://b:2"]);
        }
    }
}
