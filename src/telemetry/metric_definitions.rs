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
    PUSHES_TOTAL = counter("evershard_pushes_total", Count),
        "Push messages by outcome: applied, replayed, refused, failed";
    PUSH_BYTES_TOTAL = counter("evershard_push_bytes_total", Bytes), "Push bytes received, excluding BSP";
    PUSH_SECONDS = histogram("evershard_push_seconds", Seconds), "Server-side push latency";
    STEP_PUSHES_TOTAL = counter("evershard_step_pushes_total", Count), "BSP pushes received";
    STEP_BYTES_TOTAL = counter("evershard_step_bytes_total", Bytes), "BSP gradient bytes received";
    EARLY_PULLS_TOTAL = counter("evershard_early_pulls_total", Count),
        "Pulls of one shard answered before their BSP step committed (overlap=True)";
    PULLS_TOTAL = counter("evershard_pulls_total", Count),
        "Pulls by outcome: ok, refused, failed. A pull of many tables counts once per shard and 512 KiB";
    PULL_ROWS_TOTAL = counter("evershard_pull_rows_total", Count), "Rows pulled";
    PULL_COLD_ROWS_TOTAL = counter("evershard_pull_cold_rows_total", Count), "Pulled rows looked up on disk";
    PULL_SECONDS = histogram("evershard_pull_seconds", Seconds), "Server-side pull latency";
    READ_POINTS_ASKED_TOTAL = counter("evershard_read_points_asked_total", Count),
        "Read index requests for bounded pulls, by outcome: answered, failed";
    STREAMS_CUT_TOTAL = counter("evershard_streams_cut_total", Count),
        "Streams closed because the client read no replies";
    REPLICA_ROLE = gauge("evershard_replica_role"), "1 for the current role, by shard, role";
    REPLICA_APPLIED_INDEX = gauge("evershard_replica_applied_index"), "Last applied index, by shard";
    REPLICA_FLUSHED_INDEX = gauge("evershard_replica_flushed_index"), "Last flushed index, by shard";
    REPLICA_ROWS = gauge("evershard_replica_rows"), "Live rows, by shard";
    REPLICA_IN_FLIGHT_BYTES = gauge("evershard_replica_in_flight_bytes", Bytes),
        "Unanswered proposals, by shard; limited by group_in_flight_bytes";
    REPLICA_FORGOTTEN_TOTAL = counter("evershard_replica_forgotten_total", Count),
        "Times a follower lost acknowledged entries, by shard";
    PREFETCHED_ROWS_TOTAL = counter("evershard_prefetched_rows_total", Count), "Rows loaded ahead of apply";
    APPLY_COLD_ROWS_TOTAL = counter("evershard_apply_cold_rows_total", Count),
        "Rows that apply had to read from disk, because they were not prefetched in time";
    PREFETCHES_DROPPED_TOTAL = counter("evershard_prefetches_dropped_total", Count),
        "Pushes not prefetched because the queue was full";
    COMPACTION_PENDING_BYTES = gauge("evershard_compaction_pending_bytes", Bytes),
        "Estimated bytes of overwritten and removed rows that compaction has yet to free";
    DIRTY_ROWS = gauge("evershard_dirty_rows", Count), "Rows changed since their last flush";
    UNFLUSHED_LOG_BYTES = gauge("evershard_unflushed_log_bytes", Bytes), "Log that a restart would replay";
    MIRROR_BYTES = gauge("evershard_mirror_bytes", Bytes), "Memory reserved for mirrors; limited by mirror_bytes";
    MIRROR_RECEIVED_BYTES_TOTAL = counter("evershard_mirror_received_bytes_total", Bytes), "Local state received";
    MIRRORS_STORED_TOTAL = counter("evershard_mirrors_stored_total", Count), "Local states written to their tables";
    MEMORY_USED_BYTES = gauge("evershard_memory_used_bytes", Bytes), "Row memory";
    MEMORY_BUDGET_BYTES = gauge("evershard_memory_budget_bytes", Bytes), "Row memory limit; 0 is unlimited";
    ALLOCATOR_USED_BYTES = gauge("evershard_allocator_used_bytes", Bytes),
        "Heap in use, including RocksDB and excluding rows";
    ALLOCATOR_RESIDENT_BYTES = gauge("evershard_allocator_resident_bytes", Bytes),
        "Resident heap, including free blocks";
    DISK_WRITTEN_BYTES_TOTAL = counter("evershard_disk_written_bytes_total", Bytes),
        "Bytes written by part: log (without zero fill), flush, compaction, meta (the record that ends a \
         flush). Summed over all nodes and divided by the push and step bytes, it gives the write amplification";
    SNAPSHOTS_TOTAL = counter("evershard_snapshots_total", Count),
        "Raft snapshots by outcome: sent, received, failed";
    SNAPSHOTS_RESUMED_TOTAL = counter("evershard_snapshots_resumed_total", Count),
        "Raft snapshot transfers resumed";
    SNAPSHOT_BYTES_TOTAL = counter("evershard_snapshot_bytes_total", Bytes),
        "Raft snapshot bytes by kind: sent, received, skipped (the receiver had them)";
    SNAPSHOT_CHUNKS_REPEATED_TOTAL = counter("evershard_snapshot_chunks_repeated_total", Count),
        "Corrupt Raft snapshot chunks resent";
    SNAPSHOT_BYTES_PER_SECOND = gauge("evershard_snapshot_bytes_per_second", Bytes),
        "Recent send rate of Raft snapshots";
    ARCHIVED_BYTES_TOTAL = counter("evershard_archived_bytes_total", Bytes), "Log bytes archived";
    ARCHIVE_LAG_BYTES = gauge("evershard_archive_lag_bytes", Bytes),
        "Unarchived log of the groups that this node leads. A gap opens above archive_hold_bytes per group";
    LOG_LINES_DROPPED_TOTAL = counter("evershard_log_lines_dropped_total", Count),
        "Log lines that stderr did not take";
    ARCHIVE_GAPS_TOTAL = counter("evershard_archive_gaps_total", Count),
        "Times log was purged before it was archived";
    EVICTIONS_TOTAL = counter("evershard_evictions_total", Count),
        "Rows and admission counts proposed for eviction";
    EVICTION_SCANNED_ROWS_TOTAL = counter("evershard_eviction_scanned_rows_total", Count),
        "Rows and admission counts that eviction scans have examined";
    SESSIONS = gauge("evershard_sessions"), "Open client sessions, in this node's copy of the meta state";
    SCANS_RUNNING = gauge("evershard_scans_running"),
        "Scans of this node's replicas for scrubs, checkpoints and splits";
    CHECKPOINT_HOLDS = gauge("evershard_checkpoint_holds"), "Checkpoints for which this node is pausing jobs";
    SCRUBS_TOTAL = counter("evershard_scrubs_total", Count),
        "Shards scrubbed by result: equal, different, quarantined, incomplete, failed";
    SCRUBBED_TIMESTAMP_SECONDS = gauge("evershard_scrubbed_timestamp_seconds", Seconds),
        "Unix time of this node's last complete scheduled scrub";
    SCHEDULED_CHECKPOINTS_TOTAL = counter("evershard_scheduled_checkpoints_total", Count),
        "Scheduled checkpoints by result: created, failed";
    CHECKPOINT_TIMESTAMP_SECONDS = gauge("evershard_checkpoint_timestamp_seconds", Seconds),
        "Unix time of this node's last scheduled checkpoint, for any job";
    NODE_READY = gauge("evershard_node_ready"), "1 when the node is ready";
    DISK_FREE_BYTES = gauge("evershard_disk_free_bytes", Bytes), "Free space for the data directory";
    DISK_FREE_INODES = gauge("evershard_disk_free_inodes"), "Free inodes for the data directory";
    DISK_LOW_WATER_BYTES = gauge("evershard_disk_low_water_bytes", Bytes),
        "Free space below which the node rejects pushes";
    DISK_LOW = gauge("evershard_disk_low"), "1 while free space is below the low-water mark";
    LOG_STALLED_SECONDS = gauge("evershard_log_stalled_seconds", Seconds), "Age of the pending log I/O";
    LOG_STALLED = gauge("evershard_log_stalled"), "1 while the pending log I/O is older than disk_stall_ms";
    LOG_ENTRIES_DAMAGED_TOTAL = counter("evershard_log_entries_damaged_total", Count),
        "Log entries corrupted in memory. They were read from disk again, or their replica was quarantined";
    DISK_STALLED_SECONDS = gauge("evershard_disk_stalled_seconds", Seconds),
        "Age of the pending log I/O or disk probe";
    DISK_STALLED = gauge("evershard_disk_stalled"),
        "1 while the pending log I/O or disk probe is older than disk_stall_ms";
    ELECTIONS_TOTAL = counter("evershard_elections_total"),
        "Elections that this node won, by cause: failover (the previous leader's node was not answering), \
         other";
    CLUSTER_HEALTH = gauge("evershard_cluster_health"),
        "The health verdict: 0 healthy, 1 degraded, 3 unavailable. A scrape refreshes it and the counts of \
         leaderless and under-replicated shards, at most once per 0.15 s times the node count. They lag by \
         one scrape if a node takes over 0.25 s to answer";
    UNDER_REPLICATED_SHARDS = gauge("evershard_under_replicated_shards"),
        "Shards of the cluster with too few live replicas";
    LEADERLESS_SHARDS = gauge("evershard_leaderless_shards"),
        "Shards of the cluster without a leader backed by a live majority";
    TIMER_STRETCH = gauge("evershard_timer_stretch"),
        "Factor, from 1 to 16, by which slow pings have lengthened the Raft timers";
    LAST_CHECKPOINT_TIMESTAMP_SECONDS = gauge("evershard_last_checkpoint_timestamp_seconds"),
        "Unix time of the last checkpoint that this node coordinated, scheduled or not";
    TLS_CERTIFICATE_EXPIRY_TIMESTAMP_SECONDS = gauge("evershard_tls_certificate_expiry_timestamp_seconds"),
        "Unix time at which the node's certificate expires";
    TLS_RELOAD_FAILED = gauge("evershard_tls_reload_failed"),
        "1 while the TLS or access files on disk are invalid and the old ones stay in use";
    ACCESS_DENIED_TOTAL = counter("evershard_access_denied_total"),
        "Denied requests by reason: unauthenticated, forbidden";
}

// These are rebuilt for each scrape.
define! { describe_tables:
    TABLE_ROWS = gauge("evershard_table_rows"),
        "Rows in the shards that this node leads, by table, for its 100 largest; sum over the nodes";
    TABLE_BYTES = gauge("evershard_table_bytes", Bytes), "Weights and optimizer state of the rows in evershard_table_rows";
    NON_FINITE_TOTAL = counter("evershard_non_finite_total", Count),
        "Non-finite values by shard, table and action: rejected (pushes), skipped, clipped (rows). Every \
         replica counts them, so take max by (shard, table, action)";
}

define! { describe_jobs:
    JOB_STEP = gauge("evershard_job_step"),
        "Clock of the slowest live worker, or of the fastest if none is live";
    JOB_STEP_SPREAD = gauge("evershard_job_step_spread"),
        "Steps between the fastest and the slowest live worker";
    JOB_RUN_STEP = gauge("evershard_job_run_step"), "run.step of the furthest worker; absent unless the job is a run";
    JOB_STARTS = gauge("evershard_job_starts"), "Starts of the workers; only for jobs with local state";
    JOB_FAILED_STARTS = gauge("evershard_job_failed_starts"),
        "Starts in a row that failed without a step; 0 from an hour after the last";
    JOB_GOODPUT_RATIO = gauge("evershard_job_goodput_ratio"),
        "Share of the time since the first step that was not lost to restarts, stalls and discarded steps";
    JOB_SECONDS_SINCE_STEP = gauge("evershard_job_seconds_since_step"),
        "Time without a step, across restarts; 0 for a finished job or a quiet stream";
    JOB_DIVERGED = gauge("evershard_job_diverged"),
        "1 if the run has passed an epoch or 1,000 batches without a step, with values that overflow, or two without a backward pass";
    JOB_DELAYING_WORKERS = gauge("evershard_job_delaying_workers"), "Slow or hung ranks under DDP";
    JOB_WORKERS = gauge("evershard_job_workers"), "Workers by state: absent, live, dead, done";
    JOB_ABORTED = gauge("evershard_job_aborted"), "1 if the job was aborted";
    JOB_STREAM_LAG = gauge("evershard_job_stream_lag"),
        "Offsets of the job's stream that are not trained yet, over all partitions; absent without a \
         stream";
    JOB_STREAM_READY_LAG = gauge("evershard_job_stream_ready_lag"),
        "The stream's lag without what workers hold back until more arrives; 0 while the stream is quiet";
    JOB_CHECKPOINT_INTERVAL_SECONDS = gauge("evershard_job_checkpoint_interval_seconds"),
        "Interval of the checkpoint schedule; 0 if it counts only steps, absent without one";
    JOB_CHECKPOINT_AGE_SECONDS = gauge("evershard_job_checkpoint_age_seconds"),
        "Age of the schedule's last checkpoint; absent until the leader has created or found one";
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
