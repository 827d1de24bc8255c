//! The configuration of a node: flags over environment (`EVERSHARD_*`) over a TOML file over the defaults.
//!
//! Invariants: unknown keys are errors, in the file and in the environment; a value that makes no sense is refused by
//! [`ServerConfig::validate`] with the field's name, never repaired.
//!
//! Not here: the list of settings (`settings.rs`).
//!
//! It uses none of the server's other crates, only the limits of `proto` and `storage`.

mod derived;
mod error;
mod host;
mod network;
pub mod prefixes;
mod settings;
mod size;
mod sources;

pub use derived::disk_bytes;
pub use error::ConfigError;
use evershard_proto::limits::{REPLICAS_MAX, SHARDS_MAX};
pub use host::HostShare;
use serde::{Deserialize, Serialize};
pub use settings::{ServerArgs, ServerConfig, show_defaults};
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

impl Default for ServerConfig {
    fn default() -> Self {
        settings::defaults(HostShare::detect(None))
    }
}

impl ServerConfig {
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
        if self.recovery_target().is_some_and(|url| prefixes::parse(url).is_none()) {
            return field(
                "checkpoint_target",
                "is neither `none` nor a URL such as file:///path or s3://bucket/path".into(),
            );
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

    /// The URL for recovery points, if there is one.
    #[must_use]
    pub fn recovery_target(&self) -> Option<&str> {
        Some(self.checkpoint_target.as_str()).filter(|url| !["", "none"].contains(url))
    }

    /// Whether both ports use TLS.
    #[must_use]
    pub fn has_tls(&self) -> bool {
        !self.tls_cert.as_os_str().is_empty()
    }

    /// Whether checkpoints may be written and read at `url`.
    #[must_use]
    pub fn allows_location(&self, url: &str) -> bool {
        let mut allowed = self.checkpoint_prefixes.iter().chain([&self.archive, &self.checkpoint_target]);
        self.checkpoint_prefixes.is_empty() || allowed.any(|prefix| prefixes::contains(prefix, url))
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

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

#[cfg(test)]
evershard_formats::count_allocations!();
