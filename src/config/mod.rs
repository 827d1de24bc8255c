//! The configuration of a node: flags over environment (`EVERSHARD_*`) over a TOML file over the defaults here.
//!
//! Invariants: unknown keys are errors, in the file and in the environment; a value that makes no sense is refused by
//! [`ServerConfig::validate`] with the field's name, never repaired.
//!
//! Not here: flags (`cli.rs`).

pub mod cli;
mod derived;
mod error;
mod host;
mod network;
mod prefixes;
mod size;
mod sources;

use std::net::SocketAddr;
use std::path::PathBuf;

use evershard_proto::limits::{REPLICAS_MAX, SHARDS_MAX};
use serde::{Deserialize, Serialize};

pub(crate) use derived::disk_bytes;
pub use error::ConfigError;
pub use host::HostShare;
pub use sources::load;

/// When a push is acknowledged. Every figure names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// A quorum has it on disk (fdatasync).
    Fsync,
    /// A quorum has it in the page cache; on disk within 10 ms. Survives `kill -9`, not a power cut of a quorum.
    Memory,
}

/// Everything a node needs to know. Sizes in bytes, times in milliseconds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServerConfig {
    /// This node's number, unique in the cluster, from 1.
    pub node_id: u64,
    /// Where gRPC listens.
    pub listen: SocketAddr,
    /// Where other nodes and clients reach this one: `http://host:port`, or `https://` with TLS. Empty: `listen`, unless that is every interface.
    pub advertise: String,
    /// Where metrics and health listen. Port 0: a free one.
    pub http: SocketAddr,
    /// The data directory.
    pub data: PathBuf,
    /// Addresses of other nodes, to join through.
    #[serde(deserialize_with = "sources::texts")]
    pub peers: Vec<String>,
    /// Refuse to start when the data directory belongs to another cluster than this one. Empty: not checked.
    pub cluster_id: String,
    /// This node's failure domain. With three or more zones, none holds a majority of a shard.
    pub zone: String,
    /// The replicas of a node that is down for this long are rebuilt elsewhere; 0: never.
    pub replace_after_seconds: u32,
    /// Even out replicas and leaders over the nodes.
    pub auto_balance: bool,
    /// A shard whose rows take more than this is split; 0: never.
    #[serde(deserialize_with = "size::deserialize")]
    pub split_above_bytes: u64,
    /// Only shards that are larger than an even division into this many per node are split; 0: any shard.
    pub shards_per_node: u32,
    /// When a push is acknowledged.
    pub durability: Durability,
    /// Interval of pings between nodes, and of heartbeats while a group needs them.
    pub heartbeat_ms: u64,
    /// A node is suspected after about this long without an answer to pings.
    pub election_min_ms: u64,
    /// The leader's lease, after which the followers of a suspected node campaign.
    pub election_max_ms: u64,
    /// Bytes of a log segment.
    #[serde(deserialize_with = "size::deserialize")]
    pub log_segment_bytes: u64,
    /// Recent log entries kept in memory, over all groups.
    #[serde(deserialize_with = "size::deserialize")]
    pub log_cache_bytes: u64,
    /// Log kept for followers that lag, per group, although the flush has passed it. A node keeps at most eight times this.
    #[serde(deserialize_with = "size::deserialize")]
    pub log_retain_bytes: u64,
    /// Rows in memory, over all shards: above it rows that are not used leave, and come back from disk on use. 0: no limit.
    #[serde(deserialize_with = "size::deserialize")]
    pub memory_budget: u64,
    /// What compaction of all replicas together may write, at the most, in bytes a second, so as not to get in the way of the log.
    #[serde(deserialize_with = "size::deserialize")]
    pub compaction_bytes_per_s: u64,
    /// Log kept beyond `log_retain_bytes`, per group, behind a raft snapshot while it is being sent: less than is pushed in
    /// that time, and the receiver needs another one at once.
    #[serde(deserialize_with = "size::deserialize")]
    pub log_hold_bytes: u64,
    /// How long a restart may replay the log. A longer time allows fewer and larger flushes.
    pub restart_seconds: u32,
    /// Time between two flush cycles of a shard. Longer under load and with many shards.
    pub flush_interval_ms: u64,
    /// A shard with this many dirty bytes is flushed without waiting for the interval.
    #[serde(deserialize_with = "size::deserialize")]
    pub flush_dirty_bytes: u64,
    /// Threads that apply log entries.
    pub apply_threads: usize,
    /// Threads that answer pulls.
    pub read_threads: usize,
    /// Threads that read cold rows for pulls, and as many for pushes.
    pub disk_read_threads: usize,
    /// Proposed and not yet applied bytes, per group: above it pushes are answered EXHAUSTED.
    #[serde(deserialize_with = "size::deserialize")]
    pub group_in_flight_bytes: u64,
    /// With less free on the disk of the data directory pushes are answered EXHAUSTED and leadership moves to nodes with
    /// room; 0: 256 MiB, adapted to small disks and large log segments.
    #[serde(deserialize_with = "size::deserialize")]
    pub disk_low_water_bytes: u64,
    /// A node whose log waits for its disk for this long gives up its leaderships; so does one whose disk does not answer a probe,
    /// which is made as often as this.
    pub disk_stall_ms: u64,
    /// Requests being answered, and their replies until they are sent, per client stream. Pulls that wait for the disk take half of
    /// it at the most, over all clients: above that they are answered EXHAUSTED.
    #[serde(deserialize_with = "size::deserialize")]
    pub stream_in_flight_bytes: u64,
    /// Requests being answered, and their replies until they are sent, over all client streams: above it streams wait.
    #[serde(deserialize_with = "size::deserialize")]
    pub node_in_flight_bytes: u64,
    /// Gradients kept for steps that are summed over workers and not complete yet: above it workers wait. The gradients of all
    /// workers for one step must fit.
    #[serde(deserialize_with = "size::deserialize")]
    pub step_buffer_bytes: u64,
    /// Beside a light namespace, a heavy one rests for this multiple of each request's duration; 0 never slows it.
    pub heavy_namespace_rest: u32,
    /// A client that leaves replies lying for this long, and takes none, loses its stream: what is held for it is wanted by others.
    pub reply_patience_seconds: u32,
    /// A session whose client was not heard of for this long ends.
    pub session_lease_seconds: u32,
    /// How often the leader of a shard looks for rows that go by the eviction rules of their tables; 0: never.
    pub eviction_interval_ms: u64,
    /// Once in this time the leader of the meta group compares the replicas of every shard; 0: only when it is asked to.
    pub scrub_interval_seconds: u32,
    /// What such a scrub finds to differ is rebuilt from the others, where more than half of them are equal.
    pub scrub_repair: bool,
    /// Where the committed log is archived, so that checkpoints can be replayed to any later point: file:///path, s3://bucket/path,
    /// gs://, az://; the same on every node. Empty: nowhere.
    pub archive: String,
    /// How often what was committed since is archived.
    pub archive_interval_ms: u64,
    /// Log kept, per group, although nothing but the archive needs it: beyond that it goes, and the archive has a gap.
    #[serde(deserialize_with = "size::deserialize")]
    pub archive_hold_bytes: u64,
    /// Bytes a second of raft snapshots sent, over all receivers; 0: no limit.
    #[serde(deserialize_with = "size::deserialize")]
    pub snapshot_bytes_per_second: u64,
    /// The same while this node's log takes in pushes; 0: no other limit.
    #[serde(deserialize_with = "size::deserialize")]
    pub snapshot_busy_bytes_per_second: u64,
    /// Bytes a second that this node writes of checkpoints, over all of them; 0: no limit.
    #[serde(deserialize_with = "size::deserialize")]
    pub checkpoint_bytes_per_second: u64,
    /// Listen on other than loopback although there is no TLS.
    pub insecure: bool,
    /// This node's certificate (PEM). Turns on TLS, which also needs the next three. All four are reloaded when they change.
    pub tls_cert: PathBuf,
    /// Its private key (PEM).
    pub tls_key: PathBuf,
    /// The CAs that sign node certificates (PEM).
    pub tls_ca: PathBuf,
    /// The names, roles and hashes of the valid tokens (TOML).
    pub access_file: PathBuf,
    /// With TLS, also give full access to plaintext connections. For migrating a running cluster.
    pub allow_plaintext: bool,
    /// Checkpoints are written and read only under these URLs. Empty: anywhere.
    #[serde(deserialize_with = "sources::texts")]
    pub checkpoint_prefixes: Vec<String>,
    /// Form a cluster of `peers` with this many shards, unless one exists; 0: wait for `evershardctl cluster init`.
    pub bootstrap_shards: u32,
    /// Replicas per shard of that cluster.
    pub bootstrap_replicas: u32,
}

impl Default for ServerConfig {
    fn default() -> Self {
        Self::for_host(HostShare::detect(None))
    }
}

impl ServerConfig {
    fn for_host(host: HostShare) -> Self {
        let loopback = |port| SocketAddr::from(([127, 0, 0, 1], port));
        ServerConfig {
            node_id: 1,
            listen: loopback(7400),
            advertise: String::new(),
            http: loopback(7401),
            data: PathBuf::from("evershard-data"),
            peers: Vec::new(),
            cluster_id: String::new(),
            zone: String::new(),
            replace_after_seconds: 300,
            auto_balance: true,
            split_above_bytes: 6 << 30,
            shards_per_node: 4,
            durability: Durability::Fsync,
            heartbeat_ms: 30,
            election_min_ms: 100,
            election_max_ms: 200,
            log_segment_bytes: 64 << 20,
            log_cache_bytes: 64 << 20,
            log_retain_bytes: 64 << 20,
            memory_budget: host.memory_budget(),
            compaction_bytes_per_s: host.compaction_bytes_per_s(),
            log_hold_bytes: 2 << 30,
            restart_seconds: 10,
            flush_interval_ms: 2000,
            flush_dirty_bytes: 256 << 20,
            apply_threads: host.pool_threads(),
            read_threads: host.pool_threads(),
            disk_read_threads: host.disk_read_threads(),
            group_in_flight_bytes: 8 << 20,
            disk_low_water_bytes: 0,
            disk_stall_ms: 1000,
            stream_in_flight_bytes: 64 << 20,
            node_in_flight_bytes: 512 << 20,
            step_buffer_bytes: 512 << 20,
            heavy_namespace_rest: 5,
            reply_patience_seconds: 60,
            session_lease_seconds: 3600,
            eviction_interval_ms: 10_000,
            scrub_interval_seconds: 86_400,
            scrub_repair: true,
            archive: String::new(),
            archive_interval_ms: 5000,
            archive_hold_bytes: 2 << 30,
            snapshot_bytes_per_second: host.snapshot_bytes_per_second(),
            snapshot_busy_bytes_per_second: host.snapshot_busy_bytes_per_second(),
            checkpoint_bytes_per_second: 100 << 20,
            insecure: false,
            tls_cert: PathBuf::new(),
            tls_key: PathBuf::new(),
            tls_ca: PathBuf::new(),
            access_file: PathBuf::new(),
            allow_plaintext: false,
            checkpoint_prefixes: Vec::new(),
            bootstrap_shards: 0,
            bootstrap_replicas: 3,
        }
    }

    /// Checks every field and fills in `advertise`.
    ///
    /// # Errors
    /// [`ConfigError::Field`] naming the field and what it must be.
    pub fn validate(mut self) -> Result<Self, ConfigError> {
        let field = |name: &'static str, problem: String| Err(ConfigError::Field { name, problem });
        if self.node_id == 0 {
            return field("node_id", "must be 1 or more".into());
        }
        if self.heartbeat_ms == 0 {
            return field("heartbeat_ms", "must be at least 1".into());
        }
        let least = self.heartbeat_ms.saturating_mul(3);
        if self.election_min_ms < least {
            return field("election_min_ms", format!("must be at least 3 x heartbeat_ms = {least}"));
        }
        if self.election_max_ms <= self.election_min_ms {
            return field(
                "election_max_ms",
                format!("must be above election_min_ms = {}", self.election_min_ms),
            );
        }
        if !(1 << 20..=4 << 30).contains(&self.log_segment_bytes) {
            return field("log_segment_bytes", "must be from 1 MiB to 4 GiB".into());
        }
        for (name, rate) in [
            ("snapshot_bytes_per_second", self.snapshot_bytes_per_second),
            ("snapshot_busy_bytes_per_second", self.snapshot_busy_bytes_per_second),
            ("checkpoint_bytes_per_second", self.checkpoint_bytes_per_second),
        ] {
            if (1..1 << 20).contains(&rate) {
                return field(name, "must be 0 (no limit) or at least 1 MiB".into());
            }
        }
        if (1..1 << 20).contains(&self.split_above_bytes) {
            return field("split_above_bytes", "must be 0 (never) or at least 1 MiB".into());
        }
        if self.apply_threads == 0 || self.apply_threads > 256 {
            return field("apply_threads", "must be from 1 to 256".into());
        }
        if self.read_threads == 0 || self.read_threads > 256 {
            return field("read_threads", "must be from 1 to 256".into());
        }
        if self.disk_read_threads == 0 || self.disk_read_threads > 256 {
            return field("disk_read_threads", "must be from 1 to 256".into());
        }
        if !(1..=3600).contains(&self.restart_seconds) {
            return field("restart_seconds", "must be from 1 to 3600".into());
        }
        if self.group_in_flight_bytes < 4 << 20 {
            return field("group_in_flight_bytes", "must be at least 4 MiB".into());
        }
        if self.disk_stall_ms < 50 {
            return field("disk_stall_ms", "must be at least 50".into());
        }
        if self.stream_in_flight_bytes < 16 << 20 {
            return field("stream_in_flight_bytes", "must be at least 16 MiB".into());
        }
        if (1..16 << 20).contains(&self.memory_budget) {
            return field("memory_budget", "must be 0 (no limit) or at least 16 MiB".into());
        }
        if self.node_in_flight_bytes < self.stream_in_flight_bytes {
            let least = self.stream_in_flight_bytes;
            return field(
                "node_in_flight_bytes",
                format!("must be at least stream_in_flight_bytes = {least}"),
            );
        }
        if self.flush_interval_ms < 10 {
            return field("flush_interval_ms", "must be at least 10".into());
        }
        if self.step_buffer_bytes < 16 << 20 {
            return field("step_buffer_bytes", "must be at least 16 MiB".into());
        }
        if self.archive_interval_ms < 10 {
            return field("archive_interval_ms", "must be at least 10".into());
        }
        if self.archive_hold_bytes < 16 << 20 {
            return field("archive_hold_bytes", "must be at least 16 MiB".into());
        }
        if self.reply_patience_seconds < 1 {
            return field("reply_patience_seconds", "must be at least 1".into());
        }
        if self.session_lease_seconds < 10 {
            return field("session_lease_seconds", "must be at least 10".into());
        }
        if let Some(at) = self.checkpoint_prefixes.iter().position(|prefix| prefixes::parse(prefix).is_none())
        {
            let problem = format!("entry {} is not a URL such as file:///path or s3://bucket/path", at + 1);
            return field("checkpoint_prefixes", problem);
        }
        network::validate(&mut self)?;
        if self.bootstrap_shards > SHARDS_MAX {
            return field("bootstrap_shards", format!("must be at most {SHARDS_MAX}"));
        }
        let nodes = 1 + self.peers.iter().filter(|peer| **peer != self.advertise).count();
        let most = nodes.min(REPLICAS_MAX as usize);
        if self.bootstrap_shards > 0 && !(1..=most).contains(&(self.bootstrap_replicas as usize)) {
            return field("bootstrap_replicas", format!("must be from 1 to {most} with these peers"));
        }
        Ok(self)
    }

    /// Whether both ports use TLS.
    #[must_use]
    pub fn has_tls(&self) -> bool {
        !self.tls_cert.as_os_str().is_empty()
    }

    /// Whether checkpoints may be written and read at `url`.
    #[must_use]
    pub fn allows_location(&self, url: &str) -> bool {
        let mut allowed = self.checkpoint_prefixes.iter().chain([&self.archive]);
        self.checkpoint_prefixes.is_empty() || allowed.any(|prefix| prefixes::contains(prefix, url))
    }

    /// The longest time a leader answers from its lease after a quorum last heard of it.
    #[must_use]
    pub fn leader_lease_ms(&self) -> u64 {
        self.election_max_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_valid() {
        let config = ServerConfig::default().validate().expect("defaults");
        assert_eq!(config.advertise, "http://127.0.0.1:7400");
    }

    #[test]
    fn a_field_that_makes_no_sense_is_named() {
        let bad = ServerConfig { election_max_ms: 90, ..ServerConfig::default() };
        let error = bad.validate().expect_err("90 ms is below the minimum");
        assert!(error.to_string().contains("election_max_ms"), "{error}");
        // Three of them are more than a number holds, and not 5 ms.
        let bad = ServerConfig { heartbeat_ms: u64::MAX / 3 + 2, ..ServerConfig::default() };
        let error = bad.validate().expect_err("no heartbeat within an election");
        assert!(error.to_string().contains("election_min_ms"), "{error}");
    }

    #[test]
    fn another_interface_needs_insecure() {
        let listen = SocketAddr::from(([0, 0, 0, 0], 7400));
        let config = ServerConfig { listen, advertise: "http://a:1".into(), ..ServerConfig::default() };
        assert!(config.clone().validate().is_err());
        let config = ServerConfig { insecure: true, ..config };
        assert!(config.clone().validate().is_ok());
        // Nobody reaches another node at 0.0.0.0.
        let error = ServerConfig { advertise: String::new(), ..config }.validate().expect_err("no address");
        assert!(error.to_string().contains("advertise"), "{error}");
    }
}
