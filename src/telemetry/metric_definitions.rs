//! Every metric's name, in one place: unit last, labels from closed sets.

use metrics::{Unit, describe_counter as counter, describe_gauge as gauge, describe_histogram as histogram};

/// Declares a constant for each name, and a function that registers the types, units and help texts.
macro_rules! define {
    ($describe:ident: $($(#[$doc:meta])* $id:ident = $kind:ident($name:literal $(, $unit:ident)?), $help:literal;)*) => {
        $($(#[$doc])* pub const $id: &str = $name;)*
        pub fn $describe() {
            $($kind!($id, $(Unit::$unit,)? $help);)*
        }
    };
}

define! { describe_node:
    /// Pushes answered, by `outcome` (`applied`, `replayed`, `refused`, `failed`).
    PUSHES_TOTAL = counter("evershard_pushes_total", Count), "Pushes answered, by outcome";
    PUSH_BYTES_TOTAL = counter("evershard_push_bytes_total", Bytes), "Bytes of push bodies that arrived";
    PUSH_SECONDS = histogram("evershard_push_seconds", Seconds), "From a push's arrival to its answer";
    STEP_PUSHES_TOTAL = counter("evershard_step_pushes_total", Count), "Pushes contributed to BSP steps";
    STEP_BYTES_TOTAL = counter("evershard_step_bytes_total", Bytes), "Bytes contributed to steps that are summed";
    EARLY_PULLS_TOTAL = counter("evershard_early_pulls_total", Count), "Pulls answered with the result of a BSP step before its commit";
    /// Pulls answered, by `outcome` (`ok`, `refused`, `failed`).
    PULLS_TOTAL = counter("evershard_pulls_total", Count), "Pulls answered, by outcome";
    PULL_ROWS_TOTAL = counter("evershard_pull_rows_total", Count), "Rows read by pulls";
    PULL_COLD_ROWS_TOTAL = counter("evershard_pull_cold_rows_total", Count), "Rows of pulls that were not in memory";
    PULL_SECONDS = histogram("evershard_pull_seconds", Seconds), "From a pull's arrival to its answer";
    /// Calls to leaders for read points, which BOUNDED pulls need, by `outcome` (`answered`, `failed`).
    READ_POINTS_ASKED_TOTAL = counter("evershard_read_points_asked_total", Count),
        "Calls to leaders for read points, by outcome";
    STREAMS_CUT_TOTAL = counter("evershard_streams_cut_total", Count),
        "Streams ended: their clients took no reply for too long";
    REPLICA_ROLE = gauge("evershard_replica_role"), "1 for each replica, by shard and role";
    REPLICA_APPLIED_INDEX = gauge("evershard_replica_applied_index"), "Log index applied, by shard";
    REPLICA_FLUSHED_INDEX = gauge("evershard_replica_flushed_index"), "Log index flushed to RocksDB, by shard";
    REPLICA_ROWS = gauge("evershard_replica_rows"), "Live rows, by shard";
    /// Bytes proposed and not yet answered, by `shard`; bounded by `group_in_flight_bytes`.
    REPLICA_IN_FLIGHT_BYTES = gauge("evershard_replica_in_flight_bytes", Bytes),
        "Proposed and not yet answered, by shard";
    /// How often a replica on another node lacked entries that it had acknowledged to this one, by `shard`: its disk does not keep what it
    /// says is synced.
    REPLICA_FORGOTTEN_TOTAL = counter("evershard_replica_forgotten_total", Count),
        "Other replicas that lacked what they had acknowledged, by shard: their disks lie about syncs";
    /// Rows that were brought to memory before the pushes that need them were applied.
    PREFETCHED_ROWS_TOTAL = counter("evershard_prefetched_rows_total", Count), "Rows brought to memory ahead of apply";
    /// Rows that pushes changed and that were not prefetched in time: apply read them from disk, and everything behind it waited.
    APPLY_COLD_ROWS_TOTAL = counter("evershard_apply_cold_rows_total", Count), "Rows that apply read from disk itself";
    PREFETCHES_DROPPED_TOTAL = counter("evershard_prefetches_dropped_total", Count),
        "Pushes not prefetched: too many waited";
    /// Bytes of files that compaction has not yet merged into the oldest run, over all replicas.
    COMPACTION_PENDING_BYTES = gauge("evershard_compaction_pending_bytes", Bytes),
        "Bytes of files that wait to be merged";
    DIRTY_ROWS = gauge("evershard_dirty_rows", Count), "Rows changed since their last flush";
    UNFLUSHED_LOG_BYTES = gauge("evershard_unflushed_log_bytes", Bytes), "Log that a restart would replay";
    MEMORY_USED_BYTES = gauge("evershard_memory_used_bytes", Bytes), "What rows take in memory";
    MEMORY_BUDGET_BYTES = gauge("evershard_memory_budget_bytes", Bytes), "What rows may take in memory; 0: no limit";
    /// Bytes in use of what the process allocated, RocksDB's included; rows and their index are mapped beside it.
    ALLOCATOR_USED_BYTES = gauge("evershard_allocator_used_bytes", Bytes),
        "What the process has allocated beside rows, RocksDB included";
    /// Bytes that the allocator has in memory: those in use, and what it keeps for the next or cannot give back.
    ALLOCATOR_RESIDENT_BYTES = gauge("evershard_allocator_resident_bytes", Bytes),
        "What the allocator has in memory, free pieces included";
    /// Bytes written to disk since the process started, by `part`: `log` (records, without the zeros that segments are made of),
    /// `flush` (keys and values, which are not compressed), `compaction` (files). Over `evershard_push_bytes_total`: write
    /// amplification; over all nodes, since pushes arrive at the leader and are written by every replica.
    DISK_WRITTEN_BYTES_TOTAL = counter("evershard_disk_written_bytes_total", Bytes),
        "Written to disk, by part: log, flush, compaction";
    /// Raft snapshots, by `outcome` (`sent`, `received`, `failed`); `failed` are attempts to send that broke off.
    SNAPSHOTS_TOTAL = counter("evershard_snapshots_total", Count), "Raft snapshots, by outcome";
    SNAPSHOTS_RESUMED_TOTAL = counter("evershard_snapshots_resumed_total", Count),
        "Raft snapshots gone on with where they broke off";
    /// Bytes of raft snapshots, by `kind` (`sent`, `received`, `skipped`); `skipped` were not sent because the receiver had them.
    SNAPSHOT_BYTES_TOTAL = counter("evershard_snapshot_bytes_total", Bytes), "Bytes of raft snapshots, by kind";
    SNAPSHOT_CHUNKS_REPEATED_TOTAL = counter("evershard_snapshot_chunks_repeated_total", Count),
        "Chunks sent again because they were damaged";
    SNAPSHOT_BYTES_PER_SECOND = gauge("evershard_snapshot_bytes_per_second", Bytes),
        "Bytes of raft snapshots sent a second, of late";
    ARCHIVED_BYTES_TOTAL = counter("evershard_archived_bytes_total", Bytes), "Put into the archive of the log";
    /// Bytes of log that the groups led by this node have and the archive does not: near `archive_hold_bytes` there will be a gap.
    ARCHIVE_LAG_BYTES = gauge("evershard_archive_lag_bytes", Bytes), "Log of led groups that is not archived yet";
    LOG_LINES_DROPPED_TOTAL = counter("evershard_log_lines_dropped_total", Count), "Log lines that stderr did not take";
    ARCHIVE_GAPS_TOTAL = counter("evershard_archive_gaps_total", Count), "Log that was purged before it was archived";
    /// Rows and counts of ids that this node, as a leader, found to go and had the shard evict; those that changed meanwhile stayed.
    EVICTIONS_TOTAL = counter("evershard_evictions_total", Count), "Rows that the rules of their tables let go of";
    /// Shards scrubbed through this node, by `result` (`equal`, `different`, `quarantined`, `incomplete`, `failed`).
    SESSIONS = gauge("evershard_sessions"), "Open client sessions, in this node's copy of the meta state";
    SCANS_RUNNING = gauge("evershard_scans_running"), "Scans of this node's replicas for scrubs, checkpoints and splits";
    CHECKPOINT_HOLDS = gauge("evershard_checkpoint_holds"), "Checkpoints for which this node is pausing jobs";
    SCRUBS_TOTAL = counter("evershard_scrubs_total", Count), "Shards scrubbed through this node, by result";
    /// When this node last ended a scheduled scrub that compared all replicas of all shards, in unix time.
    SCRUBBED_TIMESTAMP_SECONDS = gauge("evershard_scrubbed_timestamp_seconds", Seconds),
        "End of the last whole scrub, in unix time";
    /// Checkpoints that the schedules of jobs asked this node for, by `result` (`created`, `failed`).
    SCHEDULED_CHECKPOINTS_TOTAL = counter("evershard_scheduled_checkpoints_total", Count),
        "Checkpoints that schedules asked for, by result";
    CHECKPOINT_TIMESTAMP_SECONDS = gauge("evershard_checkpoint_timestamp_seconds", Seconds),
        "When a scheduled one was last created, in unix time";
    NODE_READY = gauge("evershard_node_ready"), "1 when the node is ready";
    DISK_FREE_BYTES = gauge("evershard_disk_free_bytes", Bytes), "Free on the file system of the data directory";
    DISK_FREE_INODES = gauge("evershard_disk_free_inodes"), "Free inodes on it";
    DISK_LOW_WATER_BYTES = gauge("evershard_disk_low_water_bytes", Bytes),
        "Below this much free the node takes no pushes";
    DISK_LOW = gauge("evershard_disk_low"), "1 while the disk is below its low-water mark";
    LOG_STALLED_SECONDS = gauge("evershard_log_stalled_seconds", Seconds),
        "How long the log's write in progress has taken";
    LOG_STALLED = gauge("evershard_log_stalled"), "1 while that is too long";
    /// Log entries that this node's memory did not keep as they were appended. They were read from the disk again, or their replica was
    /// quarantined; memory that does this once will do it again, and not only to the log.
    LOG_ENTRIES_DAMAGED_TOTAL = counter("evershard_log_entries_damaged_total", Count),
        "Log entries that memory did not keep";
    /// How long the log, or the probe that asks the disk while the log is idle, has waited for the disk.
    DISK_STALLED_SECONDS = gauge("evershard_disk_stalled_seconds", Seconds),
        "How long the log or the probe waits for the disk";
    DISK_STALLED = gauge("evershard_disk_stalled"), "1 while that is too long: the node leads nothing";
    ELECTIONS_TOTAL = counter("evershard_elections_total"),
        "Elections that this node won, by cause: failover if the previous leader did not answer, else other";
    CLUSTER_HEALTH = gauge("evershard_cluster_health"), "The health verdict: 0 healthy, 1 degraded, 3 unavailable";
    UNDER_REPLICATED_SHARDS = gauge("evershard_under_replicated_shards"),
        "Shards with too few replicas on nodes that answer this one";
    LEADERLESS_SHARDS = gauge("evershard_leaderless_shards"), "Shards without a leader that a live majority follows";
    TIMER_STRETCH = gauge("evershard_timer_stretch"), "Factor by which slow pings have lengthened the Raft timers";
    LAST_CHECKPOINT_TIMESTAMP_SECONDS = gauge("evershard_last_checkpoint_timestamp_seconds"),
        "When this node last coordinated a checkpoint, in unix time";
    TLS_CERTIFICATE_EXPIRY_TIMESTAMP_SECONDS = gauge("evershard_tls_certificate_expiry_timestamp_seconds"),
        "When the certificate in use expires, in unix time";
    TLS_RELOAD_FAILED = gauge("evershard_tls_reload_failed"),
        "1 while the certificate or access files on disk are invalid";
    ACCESS_DENIED_TOTAL = counter("evershard_access_denied_total"),
        "Requests refused, by reason: unauthenticated or forbidden";
}

// These are rebuilt for each scrape.
define! { describe_tables:
    /// What was done about values that are not finite since the process started, by `shard`, `table` and `action` (`rejected`: pushes;
    /// `skipped`, `clipped`: rows). Of tables that had such values alone. Every replica counts what is in the log, so it is taken
    /// from one of them (`max by (shard, table, action)`); workers are no label, since there is no bound to them.
    NON_FINITE_TOTAL = counter("evershard_non_finite_total", Count),
        "Pushes rejected, rows skipped or clipped for values that are not finite";
}

define! { describe_jobs:
    JOB_STEP = gauge("evershard_job_step"),
        "Steps done by the slowest live worker, or by the fastest worker if none is live";
    JOB_STEP_SPREAD = gauge("evershard_job_step_spread"), "Steps between the fastest and the slowest live worker";
    JOB_WORKERS = gauge("evershard_job_workers"), "Workers, by state";
    JOB_ABORTED = gauge("evershard_job_aborted"), "1 if the job was aborted";
    JOB_STREAM_LAG = gauge("evershard_job_stream_lag"),
        "Offsets of the stream that are not trained yet, over all partitions";
    JOB_STREAM_READY_LAG = gauge("evershard_job_stream_ready_lag"),
        "The part of the stream's lag that can be trained without further events";
    JOB_CHECKPOINT_INTERVAL_SECONDS = gauge("evershard_job_checkpoint_interval_seconds"),
        "Time between scheduled checkpoints; 0 if scheduled by steps only";
    JOB_CHECKPOINT_AGE_SECONDS = gauge("evershard_job_checkpoint_age_seconds"),
        "Age of the newest scheduled checkpoint";
}

/// Gives every metric its help text, and begins those at 0 that alarms watch.
pub(crate) fn describe() {
    begin_at_zero();
    describe_node();
    histogram!(evershard_storage::LOG_FSYNC_SECONDS, Unit::Seconds, "Duration of an fsync of the log");
}

/// Of a counter that comes with its first event Prometheus' `increase()` sees no growth, and the first event may be the only one.
fn begin_at_zero() {
    use metrics::counter;
    for result in ["equal", "different", "quarantined", "incomplete", "failed"] {
        counter!(SCRUBS_TOTAL, "result" => result).increment(0);
    }
    for result in ["created", "failed"] {
        counter!(SCHEDULED_CHECKPOINTS_TOTAL, "result" => result).increment(0);
    }
    for cause in ["failover", "other"] {
        counter!(ELECTIONS_TOTAL, "cause" => cause).increment(0);
    }
    for name in [ARCHIVE_GAPS_TOTAL, STREAMS_CUT_TOTAL] {
        counter!(name).increment(0);
    }
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    #[test]
    fn what_alarms_watch_is_there_before_anything_happens() {
        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, describe);
        let text = recorder.handle().render();
        for line in [
            "evershard_scrubs_total{result=\"different\"} 0",
            "evershard_scrubs_total{result=\"quarantined\"} 0",
            "evershard_scheduled_checkpoints_total{result=\"failed\"} 0",
            "evershard_archive_gaps_total 0",
        ] {
            assert!(text.lines().any(|known| known == line), "{line} is not in {text}");
        }
    }
}
