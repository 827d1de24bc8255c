//! The node's data directory, and the engines that all of its replicas share.
//!
//! A directory with an identity but no log is refused, because the node would forget acknowledged pushes. So is one with data but no identity.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use evershard_config::{Durability, ServerConfig};
use evershard_process::failpoints::scaled;
use evershard_process::open_files;
use evershard_shard::flush::{Flusher, Limits};
use evershard_shard::memory::MemoryBudget;
use evershard_shard::{Prefetcher, Scrubber, Sweeper};
use evershard_storage::disk::{DirectDisk, Disk, RealDisk};
use evershard_storage::log::{Driver, Durability as LogDurability, GroupKey, Log, LogError, LogOptions};
use evershard_storage::rocks::{RocksOptions, RocksShared};
use evershard_telemetry::Stopwatch;

use super::error::NodeError;
use super::identity::{Identity, IdentityError};
use super::orphans::remove_leftovers;
use crate::disk::DiskWatch;
use crate::disk::reserve::bytes_under;

/// Scratch space of replays in the data directory, emptied at every start.
pub const REPLAYS_FOLDER: &str = "replays";

/// Sizes RocksDB for the node. `disk_size` is 0 if it is unknown.
fn rocks_options(config: &ServerConfig, disk_size: u64) -> RocksOptions {
    let defaults = RocksOptions::default();
    // A full disk then has about 4096 files.
    let file_bytes = (disk_size / 4096).clamp(defaults.file_bytes, 2 << 30);
    let descriptors = open_files::raise_limit().clamp(256, 1 << 20) as u32;
    let is_large = bytes_under(&config.data.join("replicas")) > config.direct_reads_above_bytes;
    RocksOptions {
        background_threads: (config.apply_threads / 2).clamp(1, 32) as u8,
        // With filters in memory, another run costs a read little, and a merge costs a whole copy of the shard.
        level_0_files: 24,
        // Each scan and each compaction opens all runs of its store.
        level_0_files_if_large: scaled("store::runs_max", (descriptors / 32).clamp(24, 80) as u8),
        // The rest is for those, the log and the connections.
        open_files: descriptors / 3,
        run_file_bytes_max: file_bytes.max(defaults.run_file_bytes_max),
        file_bytes,
        compaction_bytes_per_s: config.compaction_bytes_per_s,
        // Otherwise the first stores would be opened as small ones.
        direct_reads_above_bytes: if is_large { 0 } else { config.direct_reads_above_bytes },
        ..defaults
    }
}

fn start_flusher(config: &ServerConfig, disk: &DiskWatch) -> std::io::Result<Flusher> {
    let replay = Duration::from_secs(config.restart_seconds.into());
    let limits = Limits {
        interval: Duration::from_millis(config.flush_interval_ms),
        dirty_bytes: config.flush_dirty_bytes,
        replay,
        long_replay: match config.replace_after_seconds {
            0 => Duration::MAX,
            seconds => replay.max(Duration::from_secs(seconds.into()) / 2),
        },
        apply_threads: config.apply_threads,
        log_factor: config.flush_log_factor,
        long_log_row_bytes: scaled("flush::long_log_row_bytes", 4 << 20),
        hold_bytes: config.log_hold_bytes,
    };
    Flusher::with_limits(limits, Box::new(disk.share(config.nodes_on_host.map_or(1, u64::from))))
}

/// The log, the store and their background threads.
pub struct Storage {
    pub log: Log,
    pub(super) lost_logs: HashMap<GroupKey, String>,
    pub(super) found_logs: HashSet<GroupKey>,
    pub rocks: RocksShared,
    pub flusher: Flusher,
    pub(super) scrubber: Scrubber,
    pub budget: Arc<MemoryBudget>,
    pub(super) sweeper: Sweeper,
    pub prefetcher: Prefetcher,
}

impl Storage {
    /// By replica whose log was found at the start, the last entry of that log.
    pub fn log_ends(&self) -> BTreeMap<u64, u64> {
        let ends = self.found_logs.iter().filter_map(|key| {
            let state = self.log.group(key.group, key.replica).ok()?.state();
            Some((key.replica, state.last.or(state.last_purged).map_or(0, |last| last.index)))
        });
        ends.collect()
    }

    /// Opens the data directory: checks whose it is, recovers the log. Blocks on the disk.
    ///
    /// # Errors
    /// [`NodeError`]: the node does not start.
    pub fn open(config: &ServerConfig) -> Result<(Self, DiskWatch, Option<Identity>), NodeError> {
        let data = &config.data;
        let io_error = |source| NodeError::Io { path: data.clone(), source };
        let mut steps = Stopwatch::start();
        std::fs::create_dir_all(data).map_err(|source| NodeError::of_data(data, source))?;
        let identity = Identity::read(data, &config.cluster_id, config.node_id)?;
        if identity.is_none() {
            super::data_directory::expect_unused(data)?;
        }
        steps.ended("reading the identity");
        let mut options = LogOptions::new(data.join("log"));
        options.segment_bytes = config.log_segment_bytes;
        options.cache_bytes = config.log_cache_bytes;
        options.verified_bytes = scaled("log::verified_bytes", options.verified_bytes);
        options.durability = match config.durability {
            Durability::Fsync => LogDurability::Fsync,
            Durability::Memory => LogDurability::Memory,
        };
        // Started replicas without a log: they would forget what they acknowledged. None is created in its place.
        options.must_exist = identity.as_ref().is_some_and(|i| i.replicas.iter().any(|r| r.started));
        let disk: Arc<dyn Disk> = match config.durability {
            Durability::Fsync => {
                Arc::new(DirectDisk { is_append_only: evershard_storage::log::is_segment_path })
            }
            Durability::Memory => Arc::new(RealDisk),
        };
        let (log, mut recovery) =
            Log::open(options, disk, Driver::Threaded).map_err(|error| match error {
                LogError::Gone { .. } => NodeError::LogGone { path: data.clone() },
                other => NodeError::of_log(data, other),
            })?;
        let disk_bytes = log.stats().disk_bytes;
        steps.ended(format_args!("recovering the log of {disk_bytes} bytes"));
        if identity.is_none() && !(recovery.groups.is_empty() && recovery.quarantined.is_empty()) {
            // Only replicas have logs, and none is made before the identity is written.
            return Err(IdentityError::Gone { path: data.clone(), found: data.join("log") }.into());
        }
        if let Some(identity) = &identity {
            remove_leftovers(data, &log, &mut recovery, identity);
        }
        if recovery.torn_bytes > 0 {
            tracing::info!(
                bytes = recovery.torn_bytes,
                "cut a torn tail off the log: nothing acknowledged was in it"
            );
        }
        if recovery.boot_changed {
            tracing::error!(
                "the system went down while this node ran with durability = memory: what it acknowledged may be gone, and \
                 its replicas are quarantined until their groups replace them"
            );
        }
        for damage in &recovery.damage {
            // Every replica that the damage may have hit is quarantined: those the log still names, and, in
            // `start_replica`, those it does not name any more.
            tracing::error!(log = %data.join("log").display(), damage, "the log is corrupt");
        }
        let disk = DiskWatch::start(
            data,
            log.clone(),
            config.disk_low_water_bytes,
            config.log_segment_bytes,
            Duration::from_millis(config.disk_stall_ms),
        )
        .map_err(io_error)?;
        let disk_size = evershard_config::disk_bytes(data);
        let rocks = RocksShared::new(rocks_options(config, disk_size))?;
        let flusher = start_flusher(config, &disk).map_err(io_error)?;
        let budget = MemoryBudget::new(config.memory_budget);
        let sweeper = Sweeper::start(&budget).map_err(io_error)?;
        let prefetcher = Prefetcher::with_threads(config.disk_read_threads).map_err(io_error)?;
        let scrubber = Scrubber::start().map_err(io_error)?;

        let replays = data.join(REPLAYS_FOLDER);
        match std::fs::remove_dir_all(&replays) {
            Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
                return Err(NodeError::Io { path: replays, source });
            }
            _ => {}
        }
        super::data_directory::make_private(data).map_err(io_error)?;
        steps.ended("checking the disk, setting up RocksDB and threads");
        let lost_logs = recovery.quarantined.into_iter().map(|q| (q.key, q.reason)).collect();
        let found_logs = recovery.groups.into_iter().map(|g| g.key).collect();
        Ok((
            Storage { log, lost_logs, found_logs, rocks, flusher, scrubber, budget, sweeper, prefetcher },
            disk,
            identity,
        ))
    }

    /// Runs `replay` while compactions and warm-ups wait, so that it has the disk to itself.
    pub(super) async fn undisturbed<T>(&self, replay: impl Future<Output = T>) -> T {
        self.rocks.pause().set(true);
        let outcome = replay.await;
        self.rocks.pause().set(false);
        self.scrubber.waker().wake();
        outcome
    }

    /// Flushes for up to `flush_within`, then closes the log. The groups must have ended.
    pub async fn close(self: Arc<Self>, flush_within: Duration) {
        // A replay may have been interrupted.
        self.rocks.pause().set(false);
        let ended = tokio::task::spawn_blocking(move || {
            self.flusher.finish(flush_within);
            self.rocks.cancel_compactions();
            self.log.close()
        });
        match ended.await {
            Ok(Ok(())) => tracing::info!("the node ended cleanly"),
            Ok(Err(error)) => tracing::error!(%error, "the log did not close cleanly"),
            Err(error) => tracing::error!(%error, "closing the node failed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use evershard_process::vital_threads::VITAL;

    use super::*;

    /// Under another name than that in `VITAL` a thread could end, and the node would go on without it.
    #[test]
    fn a_node_has_a_thread_of_each_name() {
        let home = tempfile::tempdir().expect("a folder");
        let config = ServerConfig {
            data: home.path().join("data"),
            log_segment_bytes: 1 << 20,
            // Without a limit nobody sweeps.
            memory_budget: 1 << 30,
            ..ServerConfig::default()
        };
        let _storage = Storage::open(&config).expect("a node");
        let is_there = |name: &str| {
            let threads = std::fs::read_dir("/proc/self/task").expect("this process has threads");
            let mut names =
                threads.flatten().map(|thread| std::fs::read_to_string(thread.path().join("comm")));
            names.any(|found| found.is_ok_and(|found| found.trim_end() == name))
        };
        let until = Instant::now() + Duration::from_mins(1);
        for name in VITAL {
            // It takes its name when it has begun.
            while !is_there(name) {
                assert!(Instant::now() < until, "no thread is called {name}");
                std::thread::sleep(Duration::from_millis(5));
            }
        }
    }
}
