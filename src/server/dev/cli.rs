//! The flags of `evershard dev`.

use std::path::PathBuf;

use evershard_config::Durability;

/// Start a local cluster for development, demos and tests.
///
/// Prints `ready` on stdout when every shard has a leader, and runs until Ctrl-C. Data persists in the
/// directory: later starts reuse it, with the settings of the first start.
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "Examples:
  evershard dev --dir /tmp/es                            3 nodes, 8 shards, on ports 7400-7405
  evershard dev --dir /tmp/es --nodes 5 --replicas 3     custom size (new directory only)
  evershard dev --dir /tmp/es --tls                      with TLS and tokens (new directory only)
  evershard dev --dir /tmp/es -- --heartbeat-ms 100      pass flags to every server
  kill -9 $(cat /tmp/es/node-2/pid)                      simulate a crash
  evershard dev --dir /tmp/es start-node 2               restart the crashed node
  evershard dev --dir /tmp/es add-node                   grow the cluster by one node")]
pub struct DevArgs {
    /// Number of server processes at the first start [default: 3].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=64))]
    pub nodes: Option<u64>,
    /// Number of shards, each a Raft group [default: 8].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub shards: Option<u32>,
    /// Replicas per shard [default: 3, or the number of nodes if fewer].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=7))]
    pub replicas: Option<u32>,
    /// Cluster directory, containing node-<id>/{pid,log,data} and endpoints.
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// First port: node i serves gRPC on P + 2(i-1) and HTTP on the next port [default: 7400].
    #[arg(long, value_name = "P", value_parser = clap::value_parser!(u16).range(1..))]
    pub base_port: Option<u16>,
    /// When to acknowledge a push: once a quorum has it on disk, or in memory [default: fsync].
    #[arg(long, value_enum)]
    pub durability: Option<Durability>,
    /// Secure the cluster with TLS and tokens, which are created in DIR/certs.
    #[arg(long)]
    pub tls: bool,
    /// Timeout for every shard to elect a leader, or for an added node to join.
    #[arg(long, value_name = "SECONDS", default_value_t = 120, value_parser = clap::value_parser!(u64).range(..=86_400))]
    pub ready_timeout: u64,
    /// Exit when the stdin pipe closes, that is, when the process at its other end exits for any reason.
    #[arg(long, hide = true)]
    pub end_with_stdin: bool,
    /// Flags passed unchanged to every server.
    #[arg(last = true, value_name = "SERVER FLAGS")]
    pub server_args: Vec<String>,
    /// A command to a cluster that exists already.
    #[command(subcommand)]
    pub command: Option<NodeCommand>,
}

/// What can be done to one node of a cluster under `evershard dev`.
#[derive(Debug, Clone, clap::Subcommand)]
pub enum NodeCommand {
    /// Start a new node, wait until it has joined, and print its ID.
    ///
    /// The node takes the ports that --base-port gives its ID, or the next free pair. Later starts of the
    /// cluster include it.
    AddNode {
        /// Failure zone of the node. Replaces a --zone among the server flags.
        #[arg(long, value_name = "NAME", value_parser = zone)]
        zone: Option<String>,
    },
    /// Restart a stopped node with its existing data.
    StartNode {
        /// Node ID.
        id: u64,
    },
    /// Stop a node gracefully, transferring leadership first.
    StopNode {
        /// Node ID.
        id: u64,
    },
    /// Kill a node with SIGKILL to simulate a crash.
    KillNode {
        /// Node ID.
        id: u64,
    },
}

/// A zone travels to the parent as one word of a short line.
pub(super) fn zone(name: &str) -> Result<String, String> {
    if (1..=64).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic()) {
        Ok(name.to_owned())
    } else {
        Err("use 1 to 64 ASCII characters without spaces".to_owned())
    }
}
