//! Every setting of a node, declared once with its help, flag, type and default.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{Durability, HostShare, size, sources};

pub(super) const FLUSH_INTERVAL_MS: u64 = 2000;

/// Generates [`ServerConfig`], its defaults and [`ServerArgs`], in which an absent flag overrides nothing.
///
/// A setting's doc comment is its help. `#[arg(skip)]` means that it has no flag. With the type `A => B`,
/// the flag takes an `A`, which `load` converts to a `B`.
macro_rules! settings {
    (@type $flag:ty) => { $flag };
    (@type $flag:ty => $loaded:ty) => { $loaded };
    (|$host:ident| $(
        $(#[doc = $doc:tt])+
        #[arg $arg:tt]
        $(#[serde $serde:tt])?
        $name:ident: $flag:ty $(=> $loaded:ty)? = $default:expr,
    )+) => {
        /// Everything a node needs to know. Sizes are in bytes.
        #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
        #[serde(deny_unknown_fields)]
        pub struct ServerConfig {
            /// The flag of that name, which is no key of the file.
            #[serde(skip)]
            pub nodes_on_host: Option<NonZeroU64>,
            $(
                $(#[doc = $doc])+
                $(#[serde $serde])?
                pub $name: settings!(@type $flag $(=> $loaded)?),
            )+
        }

        pub(super) fn defaults($host: HostShare) -> ServerConfig {
            ServerConfig { nodes_on_host: None, $($name: $default,)+ }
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
            /// Number of nodes on this host. Divides the disk, and the default memory budget and thread counts [default: 1].
            #[arg(long, value_name = "N")]
            #[serde(skip)]
            pub nodes_on_host: Option<NonZeroU64>,
            $(
                $(#[doc = $doc])+
                #[arg $arg]
                #[serde(skip_serializing_if = "Option::is_none")]
                pub $name: Option<$flag>,
            )+
        }
    };
}

settings! { |host|
    /// Node ID, from 1 and unique in the cluster.
    #[arg(long, value_name = "N")]
    node_id: u64 = 1,
    /// gRPC listen address. A host name is resolved at startup.
    #[arg(long, value_name = "HOST:PORT")]
    listen: String => SocketAddr = SocketAddr::from(([127, 0, 0, 1], 7400)),
    /// URL at which clients and other nodes reach this node. Required with a wildcard address [default:
    /// http:// or https:// + --listen].
    #[arg(long, value_name = "URL")]
    advertise: String = String::new(),
    /// HTTP listen address for the dashboard, metrics and health checks.
    #[arg(long, value_name = "HOST:PORT")]
    http: String => SocketAddr = SocketAddr::from(([127, 0, 0, 1], 7401)),
    /// The data directory.
    #[arg(long, value_name = "DIR")]
    data: PathBuf = PathBuf::from("evershard-data"),
    /// URLs of other nodes through which to join the cluster.
    #[arg(long, value_name = "URL,URL", value_delimiter = ',')]
    #[serde(deserialize_with = "sources::texts")]
    peers: Vec<String> = Vec::new(),
    /// Expected cluster ID. The server rejects a data directory from any other cluster.
    #[arg(long, value_name = "UUID")]
    cluster_id: String = String::new(),
    /// Failure domain of this node. With three or more zones, none holds a majority of a shard.
    #[arg(long, value_name = "NAME")]
    zone: String = String::new(),
    /// Rebuild the replicas of a node that is down for this long on other nodes (0: disabled).
    #[arg(long, value_name = "SECONDS")]
    replace_after_seconds: u32 = 300,
    /// Even out replicas and leaders over the nodes.
    #[arg(long, num_args = 0..=1, default_missing_value = "true")]
    auto_balance: bool = true,
    /// Split a shard whose rows take more than this (0: disabled) [default: 6GiB].
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    #[serde(deserialize_with = "size::deserialize")]
    split_above_bytes: u64 = 6 << 30,
    /// Split only shards that are larger than an even division of all rows into this many per node (0: any shard)
    /// [default: 4, or 0 with --split-above-bytes].
    #[arg(long, value_name = "N")]
    shards_per_node: u32 = 4,
    /// When to acknowledge a push: once a quorum has it on disk, or in memory.
    #[arg(long, value_enum)]
    durability: Durability = Durability::Fsync,
    /// Interval between node pings, and between Raft heartbeats while a group needs them. An idle node pings
    /// at a fifth of that rate.
    #[arg(long, value_name = "MS")]
    heartbeat_ms: u64 = 30,
    /// Approximate time without a ping reply before a node is suspected to have failed. At least three
    /// heartbeats.
    #[arg(long, value_name = "MS")]
    election_min_ms: u64 = 100,
    /// Leader lease duration. When it expires, followers of a suspected node start an election.
    #[arg(long, value_name = "MS")]
    election_max_ms: u64 = 200,
    /// Log segment size, from 1MiB to 4GiB.
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    #[serde(deserialize_with = "size::deserialize")]
    log_segment_bytes: u64 = 64 << 20,
    /// Recent log entries kept in memory, over all groups.
    #[arg(skip)]
    #[serde(deserialize_with = "size::deserialize")]
    log_cache_bytes: u64 = 64 << 20,
    /// Log retained per shard for lagging followers. A node retains at most eight times this, and more for an
    /// absent replica unless this is below its default [default: 64MiB].
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    #[serde(deserialize_with = "size::deserialize")]
    log_retain_bytes: u64 = 64 << 20,
    /// Memory for the rows of all shards, such as 4GiB; other rows are read from disk on use. At least 16MiB,
    /// or 0 for unlimited [default: 60% of the RAM or cgroup limit above 512MiB, at least 64MiB].
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    #[serde(deserialize_with = "size::deserialize")]
    memory_budget: u64 = host.memory_budget(),
    /// Size of the node's stores above which cold reads are batched, and they and compaction bypass the page cache
    /// [default: half the RAM or cgroup limit].
    #[arg(skip)]
    #[serde(deserialize_with = "size::deserialize")]
    direct_reads_above_bytes: u64 = host.direct_reads_above_bytes(),
    /// Rate limit for this node's compaction writes, which protects the log [default: 64MiB per core, at
    /// least 256MiB].
    #[arg(skip)]
    #[serde(deserialize_with = "size::deserialize")]
    compaction_bytes_per_s: u64 = host.compaction_bytes_per_s(),
    /// Log retained per group while a replica is absent or rebuilt. Pushes are slowed if a rebuild would exceed it
    /// [default: 1/8 of the disk, or 1/16 with --flush-log-factor 0; at least 256MiB].
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    #[serde(deserialize_with = "size::deserialize")]
    log_hold_bytes: u64 = 2 << 30,
    /// Do not flush a replicated shard until its log has this multiple of its rows' bytes in memory, or four times
    /// that if it has rows on disk (0: disabled)
    /// [default: 2, or 0 with --restart-seconds or a shorter --flush-interval-ms].
    #[arg(long, value_name = "N")]
    flush_log_factor: u32 = 2,
    /// Limit on a restart's log replay for a shard that --flush-log-factor does not cover; tripled while it
    /// rebuilds a replica. A longer time allows fewer and larger flushes.
    #[arg(long, value_name = "SECONDS")]
    restart_seconds: u32 = 10,
    /// Time between flushes of a shard; longer under load and with many shards [default: 2000].
    #[arg(long, value_name = "MS")]
    flush_interval_ms: u64 = FLUSH_INTERVAL_MS,
    /// Dirty bytes per shard that trigger an immediate flush. With unlimited memory the default is 1TiB,
    /// unless --flush-log-factor is 0 [default: half the memory budget, at least 256MiB].
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    #[serde(deserialize_with = "size::deserialize")]
    flush_dirty_bytes: u64 = 256 << 20,
    /// Threads that apply log entries. A quarter as many flush, and half as many compact [default: half the
    /// cores, at least 2].
    #[arg(long, value_name = "N")]
    apply_threads: usize = host.pool_threads(),
    /// Threads that serve large pulls and sum BSP steps [default: half the cores, at least 2].
    #[arg(long, value_name = "N")]
    read_threads: usize = host.pool_threads(),
    /// Threads that read cold rows for pulls, and as many for pushes [default: --read-threads if that is given,
    /// else twice the cores, at least 16].
    #[arg(long, value_name = "N")]
    disk_read_threads: usize = host.disk_read_threads(),
    /// Bytes per group that are proposed and not yet applied. Near the limit pushes wait, and are refused
    /// after two seconds.
    #[arg(skip)]
    #[serde(deserialize_with = "size::deserialize")]
    group_in_flight_bytes: u64 = 8 << 20,
    /// Free disk space below which the node rejects pushes, except removals, and transfers leadership (0:
    /// 256MiB, adjusted for small disks and large segments, plus space for one compaction on an undersized disk).
    #[arg(long, alias = "disk-low-water", value_name = "BYTES", value_parser = size::parse)]
    #[serde(deserialize_with = "size::deserialize")]
    disk_low_water_bytes: u64 = 0,
    /// Duration of a disk stall after which the node steps down as leader of its groups.
    #[arg(long, value_name = "MS")]
    disk_stall_ms: u64 = 1000,
    /// Requests and replies in flight per client stream. All pulls that wait for the disk share half this
    /// amount, and are refused above it.
    #[arg(skip)]
    #[serde(deserialize_with = "size::deserialize")]
    stream_in_flight_bytes: u64 = 64 << 20,
    /// Requests and replies in flight per node. Above it, streams wait. Early pulls that wait for a step may
    /// take a quarter more.
    #[arg(skip)]
    #[serde(deserialize_with = "size::deserialize")]
    node_in_flight_bytes: u64 = 512 << 20,
    /// Memory for mirrors of jobs' local state, in addition to memory_budget. 0 refuses all mirrors
    /// [default: 10% of the RAM or cgroup limit above 512MiB, from 40MiB to 1GiB].
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    #[serde(deserialize_with = "size::deserialize")]
    mirror_bytes: u64 = (host.memory_budget() / 6).clamp(40 << 20, 1 << 30),
    /// Gradients of unfinished BSP steps that a node keeps in memory. The rest spill to disk.
    #[arg(skip)]
    #[serde(deserialize_with = "size::deserialize")]
    step_buffer_bytes: u64 = 512 << 20,
    /// While a light namespace waits, a heavy one rests for this multiple of each request's duration; 0 never slows it.
    #[arg(skip)]
    heavy_namespace_rest: u32 = 2,
    /// Time after which a client that reads no replies loses its stream.
    #[arg(skip)]
    reply_patience_seconds: u32 = 60,
    /// Time after which an inactive client's session expires.
    #[arg(long, value_name = "SECONDS")]
    session_lease_seconds: u32 = 3600,
    /// On SIGTERM or SIGINT, keep serving for up to this long while live workers have local state that the
    /// cluster lacks, as while a job trains. 0 stops at once, and is what `evershard dev` uses. SIGQUIT skips
    /// this wait, the transfer of leadership and the flush.
    #[arg(long, value_name = "SECONDS")]
    stop_wait_seconds: u32 = 20,
    /// On SIGTERM or SIGINT, flush for up to this long once leadership has moved, so that the next start
    /// replays little. Keep the sum with --stop-wait-seconds 10 s below your supervisor's grace period
    /// [default: 25, or 3 with --durability memory].
    #[arg(long, value_name = "SECONDS")]
    stop_flush_seconds: u32 = 25,
    /// Shortest interval between eviction scans on each leader (0: disabled).
    #[arg(long, value_name = "MS")]
    eviction_interval_ms: u64 = 10_000,
    /// Interval between scrubs, in which the meta group leader compares the replicas of every shard (0: only
    /// on `evershardctl scrub`). A change of that leader can double one interval.
    #[arg(long, value_name = "SECONDS")]
    scrub_interval_seconds: u32 = 86_400,
    /// Rebuild a replica that a periodic scrub finds to differ from an identical majority.
    #[arg(long, num_args = 0..=1, default_missing_value = "true")]
    scrub_repair: bool = true,
    /// Keep the recovery points of runs under this URL, which every node must reach: file:///path, s3://bucket/path,
    /// gs://, az://. Must be the same on every node. With `none`, `health` does not ask for one.
    #[arg(long, value_name = "URL")]
    checkpoint_target: String = String::new(),
    /// Archive the committed log to this URL for point-in-time restore: file:///path, s3://bucket/path,
    /// gs://, az://. Must be the same on every node.
    #[arg(long, value_name = "URL")]
    archive: String = String::new(),
    /// Interval between log archive uploads. Losing the entire cluster can lose this much recent data.
    #[arg(long, value_name = "MS")]
    archive_interval_ms: u64 = 5000,
    /// Log retained per group while the archive is unavailable. Exceeding it leaves a gap in the archive.
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    #[serde(deserialize_with = "size::deserialize")]
    archive_hold_bytes: u64 = 2 << 30,
    /// Rate limit for Raft snapshots sent by this node, across all receivers (0: unlimited). Lower it if
    /// pushes slow down during a replica rebuild; raise it if the log outgrows --log-hold-bytes during one
    /// [default: 64MiB per core, from 256MiB to 512MiB].
    #[arg(long, visible_alias = "snapshot-rate", value_name = "BYTES", value_parser = size::parse)]
    #[serde(deserialize_with = "size::deserialize")]
    snapshot_bytes_per_second: u64 = host.snapshot_bytes_per_second(),
    /// Snapshot rate limit while this node receives pushes, unless the rebuild would fall behind (0: no
    /// additional limit) [default: 16MiB, or 8MiB with fewer than 4 cores].
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    #[serde(deserialize_with = "size::deserialize")]
    snapshot_busy_bytes_per_second: u64 = host.snapshot_busy_bytes_per_second(),
    /// Rate limit for this node's checkpoint transfers, including merges of earlier deltas (0: unlimited).
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    #[serde(deserialize_with = "size::deserialize")]
    checkpoint_bytes_per_second: u64 = 100 << 20,
    /// Without TLS, allow non-loopback addresses and admit every user. By default only the server's user and root
    /// may connect.
    #[arg(long, num_args = 0..=1, default_missing_value = "true")]
    insecure: bool = false,
    /// Without TLS, further host names under which the dashboard and the metrics are served, such as a proxy's.
    /// IP addresses, `localhost` and the advertised name always work.
    #[arg(long, value_name = "NAME,NAME", value_delimiter = ',')]
    #[serde(deserialize_with = "sources::texts")]
    http_names: Vec<String> = Vec::new(),
    /// Node certificate (PEM). Turns on TLS, which also needs --tls-key, --tls-ca and --access-file. All four
    /// are reloaded when they change. `evershardctl certs init` creates them.
    #[arg(long, value_name = "FILE")]
    tls_cert: PathBuf = PathBuf::new(),
    /// Private key of the node certificate (PEM).
    #[arg(long, value_name = "FILE")]
    tls_key: PathBuf = PathBuf::new(),
    /// CAs that sign node certificates (PEM).
    #[arg(long, value_name = "FILE")]
    tls_ca: PathBuf = PathBuf::new(),
    /// Names, roles and hashes of the valid tokens (TOML).
    #[arg(long, value_name = "FILE")]
    access_file: PathBuf = PathBuf::new(),
    /// With TLS, also give full access to plaintext connections. For migrating a running cluster.
    #[arg(long, num_args = 0..=1, default_missing_value = "true")]
    allow_plaintext: bool = false,
    /// Write and read checkpoints only under these URLs, --archive and --checkpoint-target. Symbolic links are followed
    /// [default: a cluster admin may name any URL, and other tokens only those of existing schedules].
    #[arg(long, value_name = "URL,URL", value_delimiter = ',')]
    #[serde(deserialize_with = "sources::texts")]
    checkpoint_prefixes: Vec<String> = Vec::new(),
    /// Form a cluster with this many shards once all --peers answer, unless one exists (0: wait for
    /// `evershardctl cluster init`). Give every node the same peers.
    #[arg(long, value_name = "N")]
    bootstrap_shards: u32 = 0,
    /// Replicas per shard for --bootstrap-shards.
    #[arg(long, value_name = "N")]
    bootstrap_replicas: u32 = 3,
}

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
