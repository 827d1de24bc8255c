//! The flags of `evershard server`. Each is a field of [`ServerConfig`](super::ServerConfig); absent flags leave the
//! environment, the file and the defaults as they are.

use std::num::NonZeroU64;
use std::path::PathBuf;

use serde::Serialize;

use super::{Durability, ServerConfig, size};

/// Adds each setting's default to its help. They cannot be clap defaults, which would override the file and the environment.
#[must_use]
pub fn show_defaults(command: clap::Command) -> clap::Command {
    let defaults = toml::Table::try_from(ServerConfig::default()).unwrap_or_default();
    command.mut_args(|arg| {
        let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        let Some(value) = defaults.get(arg.get_id().as_str()).filter(|_| !help.contains("default:")) else {
            return arg;
        };
        let value = value.to_string();
        let value = value.trim_matches(['"', '[', ']']);
        arg.help(format!("{help} [default: {}]", if value.is_empty() { "none" } else { value }))
    })
}

/// Flags of `evershard server`.
#[derive(Debug, Clone, Default, clap::Args, Serialize)]
pub struct ServerArgs {
    /// Read settings from this TOML file (see --print-config for its keys).
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub config: Option<PathBuf>,
    /// Print the configuration that would be used, as TOML, and exit.
    #[arg(long)]
    #[serde(skip)]
    pub print_config: bool,
    /// Number of nodes on this host. Divides the default memory budget and thread counts [default: 1].
    #[arg(long, value_name = "N")]
    #[serde(skip)]
    pub nodes_on_host: Option<NonZeroU64>,
    /// Node ID, unique in the cluster.
    #[arg(long, value_name = "N")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_id: Option<u64>,
    /// gRPC listen address.
    #[arg(long, value_name = "HOST:PORT")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listen: Option<String>,
    /// URL at which clients and other nodes reach this node [default: http:// or https:// + --listen].
    #[arg(long, value_name = "URL")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// HTTP listen address for the dashboard, metrics and health checks.
    #[arg(long, value_name = "HOST:PORT")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<String>,
    /// The data directory.
    #[arg(long, value_name = "DIR")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<PathBuf>,
    /// URLs of other nodes through which to join the cluster.
    #[arg(long, value_name = "URL,URL", value_delimiter = ',')]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peers: Option<Vec<String>>,
    /// Expected cluster ID. The server rejects a data directory from any other cluster.
    #[arg(long, value_name = "UUID")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// Failure domain of this node. With three or more zones, none holds a majority of a shard.
    #[arg(long, value_name = "NAME")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Rebuild the replicas of a node that is down for this long on other nodes (0: disabled).
    #[arg(long, value_name = "SECONDS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replace_after_seconds: Option<u32>,
    /// Even out replicas and leaders over the nodes.
    #[arg(long, num_args = 0..=1, default_missing_value = "true")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_balance: Option<bool>,
    /// Split a shard whose rows take more than this (0: disabled) [default: 6GiB].
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub split_above_bytes: Option<u64>,
    /// Split only shards that are larger than an even division of all rows into this many per node (0: any shard)
    /// [default: 4, or 0 with --split-above-bytes].
    #[arg(long, value_name = "N")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shards_per_node: Option<u32>,
    /// When to acknowledge a push: once a quorum has it on disk, or in memory.
    #[arg(long, value_enum)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub durability: Option<Durability>,
    /// Interval between node pings, and between Raft heartbeats while a group needs them.
    #[arg(long, value_name = "MS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub heartbeat_ms: Option<u64>,
    /// Approximate time without a ping reply before a node is suspected to have failed.
    #[arg(long, value_name = "MS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub election_min_ms: Option<u64>,
    /// Leader lease duration. When it expires, followers of a suspected node start an election.
    #[arg(long, value_name = "MS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub election_max_ms: Option<u64>,
    /// Log segment size.
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_segment_bytes: Option<u64>,
    /// Log retained per shard for lagging followers. A node retains at most eight times this [default: 64MiB].
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_retain_bytes: Option<u64>,
    /// Memory for the rows of all shards, such as 4GiB; other rows are read from disk on use. 0 is unlimited
    /// [default: 60 % of the RAM or cgroup limit above 512MiB].
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_budget: Option<u64>,
    /// Log retained per group while a replica is rebuilt. Pushes are slowed if they would exceed it
    /// [default: 1/16 of the disk, at least 256MiB].
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_hold_bytes: Option<u64>,
    /// How long a restart may replay the log. A longer time allows fewer and larger flushes.
    #[arg(long, value_name = "SECONDS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restart_seconds: Option<u32>,
    /// Time between flushes of a shard; longer under load and with many shards [default: 2000].
    #[arg(long, value_name = "MS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flush_interval_ms: Option<u64>,
    /// Dirty bytes per shard that trigger an immediate flush [default: 1/8 of the memory budget, at least 256MiB].
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flush_dirty_bytes: Option<u64>,
    /// Threads that apply log entries [default: half the cores, at least 2].
    #[arg(long, value_name = "N")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub apply_threads: Option<usize>,
    /// Threads that serve large pulls [default: half the cores, at least 2].
    #[arg(long, value_name = "N")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_threads: Option<usize>,
    /// Threads that read cold rows for pulls, and as many for pushes [default: --read-threads if that is given,
    /// else twice the cores, at least 16].
    #[arg(long, value_name = "N")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_read_threads: Option<usize>,
    /// Interval between eviction scans on each leader (0: disabled).
    #[arg(long, value_name = "MS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub eviction_interval_ms: Option<u64>,
    /// Interval between scrubs, in which the meta group leader compares the replicas of every shard (0: only
    /// on `evershardctl scrub`).
    #[arg(long, value_name = "SECONDS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scrub_interval_seconds: Option<u32>,
    /// Rebuild a replica that a periodic scrub finds to differ from an identical majority.
    #[arg(long, num_args = 0..=1, default_missing_value = "true")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scrub_repair: Option<bool>,
    /// Archive the committed log to this URL for point-in-time restore: file:///path, s3://bucket/path,
    /// gs://, az://. Must be the same on every node.
    #[arg(long, value_name = "URL")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive: Option<String>,
    /// Interval between log archive uploads. Losing the entire cluster can lose this much recent data.
    #[arg(long, value_name = "MS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive_interval_ms: Option<u64>,
    /// Log retained per group while the archive is unavailable. Exceeding it leaves a gap in the archive.
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive_hold_bytes: Option<u64>,
    /// Rate limit for Raft snapshots sent by this node, across all receivers (0: unlimited). Lower it if
    /// pushes slow down during a replica rebuild; raise it if the log outgrows --log-hold-bytes during one.
    #[arg(long, visible_alias = "snapshot-rate", value_name = "BYTES", value_parser = size::parse)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_bytes_per_second: Option<u64>,
    /// Snapshot rate limit while this node receives pushes, to protect training latency (0: no additional
    /// limit) [default: 16MiB, or 8MiB with fewer than 4 cores].
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_busy_bytes_per_second: Option<u64>,
    /// Rate limit for this node's checkpoint writes, across all concurrent checkpoints (0: unlimited).
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkpoint_bytes_per_second: Option<u64>,
    /// Free disk space below which the node rejects pushes and transfers leadership (0: 256 MiB, less on a
    /// small disk).
    #[arg(long, alias = "disk-low-water", value_name = "BYTES", value_parser = size::parse)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_low_water_bytes: Option<u64>,
    /// Duration of a disk stall after which the node steps down as leader of its groups.
    #[arg(long, value_name = "MS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_stall_ms: Option<u64>,
    /// Time after which an inactive client's session expires.
    #[arg(long, value_name = "SECONDS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session_lease_seconds: Option<u32>,
    /// Allow listening on non-loopback addresses without TLS.
    #[arg(long, num_args = 0..=1, default_missing_value = "true")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub insecure: Option<bool>,
    /// Node certificate (PEM). Turns on TLS, which also needs --tls-key, --tls-ca and --access-file. All four
    /// are reloaded when they change. `evershardctl certs init` creates them.
    #[arg(long, value_name = "FILE")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_cert: Option<PathBuf>,
    /// Private key of the node certificate (PEM).
    #[arg(long, value_name = "FILE")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_key: Option<PathBuf>,
    /// CAs that sign node certificates (PEM).
    #[arg(long, value_name = "FILE")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_ca: Option<PathBuf>,
    /// Names, roles and hashes of the valid tokens (TOML).
    #[arg(long, value_name = "FILE")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access_file: Option<PathBuf>,
    /// With TLS, also give full access to plaintext connections. For migrating a running cluster.
    #[arg(long, num_args = 0..=1, default_missing_value = "true")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow_plaintext: Option<bool>,
    /// Write and read checkpoints only under these URLs [default: anywhere].
    #[arg(long, value_name = "URL,URL", value_delimiter = ',')]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkpoint_prefixes: Option<Vec<String>>,
    /// Form a cluster with this many shards once all --peers answer, unless one exists (0: wait for
    /// `evershardctl cluster init`). Give every node the same peers.
    #[arg(long, value_name = "N")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bootstrap_shards: Option<u32>,
    /// Replicas per shard for --bootstrap-shards.
    #[arg(long, value_name = "N")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bootstrap_replicas: Option<u32>,
}
