//! Every metric's name, in one place: unit last, labels from closed sets.

/// Pushes answered, by `outcome` (`applied`, `replayed`, `refused`, `failed`).
pub const PUSHES_TOTAL: &str = "evershard_pushes_total";
/// Bytes of push bodies that arrived.
pub const PUSH_BYTES_TOTAL: &str = "evershard_push_bytes_total";
/// Seconds from a push's arrival to its answer.
pub const PUSH_SECONDS: &str = "evershard_push_seconds";
/// What was done about values that are not finite since the process started, by `shard`, `table` and `action` (`rejected`: pushes;
/// `skipped`, `clipped`: rows). Of tables that had such values alone. Every replica counts what is in the log, so it is taken
/// from one of them (`max by (shard, table, action)`); workers are no label, since there is no bound to them. A counter never
/// falls: that of a replica or table that begins anew under its old name stands still until it is overtaken.
pub const NON_FINITE_TOTAL: &str = "evershard_non_finite_total";
/// Pushes that workers contributed to BSP steps, one per shard.
pub const STEP_PUSHES_TOTAL: &str = "evershard_step_pushes_total";
/// Bytes of gradients that workers contributed to steps that are summed.
pub const STEP_BYTES_TOTAL: &str = "evershard_step_bytes_total";
/// Pulls answered, by `outcome` (`ok`, `refused`, `failed`).
pub const PULLS_TOTAL: &str = "evershard_pulls_total";
/// Rows read by pulls.
pub const PULL_ROWS_TOTAL: &str = "evershard_pull_rows_total";
/// Rows of pulls that were read from disk, or looked for there.
pub const PULL_COLD_ROWS_TOTAL: &str = "evershard_pull_cold_rows_total";
/// Seconds from a pull's arrival to its answer.
pub const PULL_SECONDS: &str = "evershard_pull_seconds";
/// Calls to leaders for read points, which BOUNDED pulls need, by `outcome` (`answered`, `failed`).
pub const READ_POINTS_ASKED_TOTAL: &str = "evershard_read_points_asked_total";
/// Streams that were ended because their clients did not take what they were answered.
pub const STREAMS_CUT_TOTAL: &str = "evershard_streams_cut_total";
/// 1 for each replica, by `shard` and `role`.
pub const REPLICA_ROLE: &str = "evershard_replica_role";
/// Log index applied, by `shard`.
pub const REPLICA_APPLIED_INDEX: &str = "evershard_replica_applied_index";
/// Log index flushed to RocksDB, by `shard`.
pub const REPLICA_FLUSHED_INDEX: &str = "evershard_replica_flushed_index";
/// Live rows, by `shard`.
pub const REPLICA_ROWS: &str = "evershard_replica_rows";
/// Bytes proposed and not yet answered, by `shard`; bounded by `group_in_flight_bytes`.
pub const REPLICA_IN_FLIGHT_BYTES: &str = "evershard_replica_in_flight_bytes";
/// How often a replica on another node lacked entries that it had acknowledged to this one, by `shard`: its disk does not keep what it
/// says is synced.
pub const REPLICA_FORGOTTEN_TOTAL: &str = "evershard_replica_forgotten_total";
/// Rows that were brought to memory before the pushes that need them were applied.
pub const PREFETCHED_ROWS_TOTAL: &str = "evershard_prefetched_rows_total";
/// Rows that pushes changed and that were not prefetched in time: apply read them from disk, and everything behind it waited.
pub const APPLY_COLD_ROWS_TOTAL: &str = "evershard_apply_cold_rows_total";
/// Pushes whose rows were not prefetched because too many waited.
pub const PREFETCHES_DROPPED_TOTAL: &str = "evershard_prefetches_dropped_total";
/// Bytes of files that compaction has not yet merged into the oldest run, over all replicas.
pub const COMPACTION_PENDING_BYTES: &str = "evershard_compaction_pending_bytes";
/// Rows changed since their last flush, over all replicas.
pub const DIRTY_ROWS: &str = "evershard_dirty_rows";
/// Bytes of log that a restart would replay.
pub const UNFLUSHED_LOG_BYTES: &str = "evershard_unflushed_log_bytes";
/// Bytes that rows take in memory, over all replicas.
pub const MEMORY_USED_BYTES: &str = "evershard_memory_used_bytes";
/// Bytes that rows may take in memory; 0 when there is no limit.
pub const MEMORY_BUDGET_BYTES: &str = "evershard_memory_budget_bytes";
/// Bytes in use of what the process allocated, RocksDB's included; rows and their index are mapped beside it.
pub const ALLOCATOR_USED_BYTES: &str = "evershard_allocator_used_bytes";
/// Bytes that the allocator has in memory: those in use, and what it keeps for the next or cannot give back.
pub const ALLOCATOR_RESIDENT_BYTES: &str = "evershard_allocator_resident_bytes";
/// Bytes written to disk since the process started, by `part`: `log` (records, without the zeros that segments are made of),
/// `flush` (keys and values, which are not compressed), `compaction` (files). Over `evershard_push_bytes_total`: write
/// amplification; over all nodes, since pushes arrive at the leader and are written by every replica.
pub const DISK_WRITTEN_BYTES_TOTAL: &str = "evershard_disk_written_bytes_total";
/// Raft snapshots, by `outcome` (`sent`, `received`, `failed`); `failed` are attempts to send that broke off.
pub const SNAPSHOTS_TOTAL: &str = "evershard_snapshots_total";
/// Attempts to send a raft snapshot that went on where an earlier one broke off.
pub const SNAPSHOTS_RESUMED_TOTAL: &str = "evershard_snapshots_resumed_total";
/// Bytes of raft snapshots, by `kind` (`sent`, `received`, `skipped`); `skipped` were not sent because the receiver had them.
pub const SNAPSHOT_BYTES_TOTAL: &str = "evershard_snapshot_bytes_total";
/// Chunks of raft snapshots that were sent again because they arrived damaged.
pub const SNAPSHOT_CHUNKS_REPEATED_TOTAL: &str = "evershard_snapshot_chunks_repeated_total";
/// Bytes of raft snapshots sent a second, of late.
pub const SNAPSHOT_BYTES_PER_SECOND: &str = "evershard_snapshot_bytes_per_second";
/// Bytes that this node has put into the archive of its groups' logs.
pub const ARCHIVED_BYTES_TOTAL: &str = "evershard_archived_bytes_total";
/// Bytes of log that the groups led by this node have and the archive does not: near `archive_hold_bytes` there will be a gap.
pub const ARCHIVE_LAG_BYTES: &str = "evershard_archive_lag_bytes";
/// Gaps in the archive: the log was purged before it was archived.
pub const ARCHIVE_GAPS_TOTAL: &str = "evershard_archive_gaps_total";
/// Rows and counts of ids that this node, as a leader, found to go and had the shard evict; those that changed meanwhile stayed.
pub const EVICTIONS_TOTAL: &str = "evershard_evictions_total";
/// Shards scrubbed through this node, by `result` (`equal`, `different`, `quarantined`, `incomplete`, `failed`).
pub const SCRUBS_TOTAL: &str = "evershard_scrubs_total";
/// When this node last ended a scheduled scrub that compared all replicas of all shards, in unix time.
pub const SCRUBBED_TIMESTAMP_SECONDS: &str = "evershard_scrubbed_timestamp_seconds";
/// Checkpoints that the schedules of jobs asked this node for, by `result` (`created`, `failed`).
pub const SCHEDULED_CHECKPOINTS_TOTAL: &str = "evershard_scheduled_checkpoints_total";
/// When this node last created one, in unix time.
pub const CHECKPOINT_TIMESTAMP_SECONDS: &str = "evershard_checkpoint_timestamp_seconds";
/// 1 when the node is ready.
pub const NODE_READY: &str = "evershard_node_ready";
/// Free bytes on the file system of the data directory.
pub const DISK_FREE_BYTES: &str = "evershard_disk_free_bytes";
/// Free inodes on it.
pub const DISK_FREE_INODES: &str = "evershard_disk_free_inodes";
/// Below this many free bytes the node takes no pushes.
pub const DISK_LOW_WATER_BYTES: &str = "evershard_disk_low_water_bytes";
/// 1 while the disk is below its low-water mark.
pub const DISK_LOW: &str = "evershard_disk_low";
/// How long the write or sync of the log in progress has taken.
pub const LOG_STALLED_SECONDS: &str = "evershard_log_stalled_seconds";
/// 1 while that is too long.
pub const LOG_STALLED: &str = "evershard_log_stalled";
/// Log entries that this node's memory did not keep as they were appended. They were read from the disk again, or their replica was
/// quarantined; memory that does this once will do it again, and not only to the log.
pub const LOG_ENTRIES_DAMAGED_TOTAL: &str = "evershard_log_entries_damaged_total";
/// How long the log, or the probe that asks the disk while the log is idle, has waited for the disk.
pub const DISK_STALLED_SECONDS: &str = "evershard_disk_stalled_seconds";
/// 1 while that is too long: the node leads nothing.
pub const DISK_STALLED: &str = "evershard_disk_stalled";
/// Elections that this node won, by cause: failover if the previous leader did not answer, else other.
pub const ELECTIONS_TOTAL: &str = "evershard_elections_total";
/// The health verdict, as the exit code of `evershardctl health`.
pub const CLUSTER_HEALTH: &str = "evershard_cluster_health";
/// Shards with too few replicas on nodes that answer this one.
pub const UNDER_REPLICATED_SHARDS: &str = "evershard_under_replicated_shards";
/// Shards without a leader that a live majority follows.
pub const LEADERLESS_SHARDS: &str = "evershard_leaderless_shards";
/// How many times longer than configured the Raft timers are, because pings are slow.
pub const TIMER_STRETCH: &str = "evershard_timer_stretch";
/// When this node last coordinated a checkpoint, in unix time.
pub const LAST_CHECKPOINT_TIMESTAMP_SECONDS: &str = "evershard_last_checkpoint_timestamp_seconds";
/// When the certificate in use expires, in unix time.
pub const TLS_CERTIFICATE_EXPIRY_TIMESTAMP_SECONDS: &str =
    "evershard_tls_certificate_expiry_timestamp_seconds";
/// 1 while the certificate or access files on disk are invalid.
pub const TLS_RELOAD_FAILED: &str = "evershard_tls_reload_failed";
/// Requests refused, by reason: unauthenticated or forbidden.
pub const ACCESS_DENIED_TOTAL: &str = "evershard_access_denied_total";
/// Steps done by the slowest live worker, or by the fastest worker if none is live.
pub const JOB_STEP: &str = "evershard_job_step";
/// Steps between the fastest and the slowest live worker.
pub const JOB_STEP_SPREAD: &str = "evershard_job_step_spread";
/// Workers, by state.
pub const JOB_WORKERS: &str = "evershard_job_workers";
/// 1 if the job was aborted.
pub const JOB_ABORTED: &str = "evershard_job_aborted";
/// Time between scheduled checkpoints; 0 if scheduled by steps only.
pub const JOB_CHECKPOINT_INTERVAL_SECONDS: &str = "evershard_job_checkpoint_interval_seconds";
/// Age of the newest scheduled checkpoint.
pub const JOB_CHECKPOINT_AGE_SECONDS: &str = "evershard_job_checkpoint_age_seconds";

/// Gives every metric its help text, and begins those at 0 that alarms watch.
pub fn describe() {
    begin_at_zero();
    use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};
    describe_counter!(PUSHES_TOTAL, Unit::Count, "Pushes answered, by outcome");
    describe_counter!(PUSH_BYTES_TOTAL, Unit::Bytes, "Bytes of push bodies that arrived");
    describe_histogram!(PUSH_SECONDS, Unit::Seconds, "From a push's arrival to its answer");
    describe_counter!(
        NON_FINITE_TOTAL,
        Unit::Count,
        "Pushes rejected, rows skipped or clipped for values that are not finite"
    );
    describe_counter!(STEP_PUSHES_TOTAL, Unit::Count, "Pushes contributed to BSP steps");
    describe_counter!(STEP_BYTES_TOTAL, Unit::Bytes, "Bytes contributed to steps that are summed");
    describe_counter!(PULLS_TOTAL, Unit::Count, "Pulls answered, by outcome");
    describe_counter!(PULL_ROWS_TOTAL, Unit::Count, "Rows read by pulls");
    describe_counter!(PULL_COLD_ROWS_TOTAL, Unit::Count, "Rows of pulls that were not in memory");
    describe_histogram!(PULL_SECONDS, Unit::Seconds, "From a pull's arrival to its answer");
    describe_counter!(READ_POINTS_ASKED_TOTAL, Unit::Count, "Calls to leaders for read points, by outcome");
    describe_counter!(
        STREAMS_CUT_TOTAL,
        Unit::Count,
        "Streams ended: their clients took no reply for too long"
    );
    describe_gauge!(REPLICA_ROLE, "1 for each replica, by shard and role");
    describe_gauge!(REPLICA_APPLIED_INDEX, "Log index applied, by shard");
    describe_gauge!(REPLICA_FLUSHED_INDEX, "Log index flushed to RocksDB, by shard");
    describe_gauge!(REPLICA_ROWS, "Live rows, by shard");
    describe_gauge!(REPLICA_IN_FLIGHT_BYTES, Unit::Bytes, "Proposed and not yet answered, by shard");
    describe_counter!(
        REPLICA_FORGOTTEN_TOTAL,
        Unit::Count,
        "Other replicas that lacked what they had acknowledged, by shard: their disks lie about syncs"
    );
    describe_counter!(PREFETCHED_ROWS_TOTAL, Unit::Count, "Rows brought to memory ahead of apply");
    describe_counter!(APPLY_COLD_ROWS_TOTAL, Unit::Count, "Rows that apply read from disk itself");
    describe_counter!(PREFETCHES_DROPPED_TOTAL, Unit::Count, "Pushes not prefetched: too many waited");
    describe_gauge!(COMPACTION_PENDING_BYTES, Unit::Bytes, "Bytes of files that wait to be merged");
    describe_gauge!(DIRTY_ROWS, Unit::Count, "Rows changed since their last flush");
    describe_gauge!(UNFLUSHED_LOG_BYTES, Unit::Bytes, "Log that a restart would replay");
    describe_gauge!(MEMORY_USED_BYTES, Unit::Bytes, "What rows take in memory");
    describe_gauge!(MEMORY_BUDGET_BYTES, Unit::Bytes, "What rows may take in memory; 0: no limit");
    describe_gauge!(
        ALLOCATOR_USED_BYTES,
        Unit::Bytes,
        "What the process has allocated beside rows, RocksDB included"
    );
    describe_gauge!(
        ALLOCATOR_RESIDENT_BYTES,
        Unit::Bytes,
        "What the allocator has in memory, free pieces included"
    );
    describe_counter!(
        DISK_WRITTEN_BYTES_TOTAL,
        Unit::Bytes,
        "Written to disk, by part: log, flush, compaction"
    );
    describe_counter!(SNAPSHOTS_TOTAL, Unit::Count, "Raft snapshots, by outcome");
    describe_counter!(
        SNAPSHOTS_RESUMED_TOTAL,
        Unit::Count,
        "Raft snapshots gone on with where they broke off"
    );
    describe_counter!(SNAPSHOT_BYTES_TOTAL, Unit::Bytes, "Bytes of raft snapshots, by kind");
    describe_counter!(
        SNAPSHOT_CHUNKS_REPEATED_TOTAL,
        Unit::Count,
        "Chunks sent again because they were damaged"
    );
    describe_gauge!(SNAPSHOT_BYTES_PER_SECOND, Unit::Bytes, "Bytes of raft snapshots sent a second, of late");
    describe_counter!(ARCHIVED_BYTES_TOTAL, Unit::Bytes, "Put into the archive of the log");
    describe_gauge!(ARCHIVE_LAG_BYTES, Unit::Bytes, "Log of led groups that is not archived yet");
    describe_counter!(ARCHIVE_GAPS_TOTAL, Unit::Count, "Log that was purged before it was archived");
    describe_counter!(EVICTIONS_TOTAL, Unit::Count, "Rows that the rules of their tables let go of");
    describe_counter!(SCRUBS_TOTAL, Unit::Count, "Shards scrubbed through this node, by result");
    describe_gauge!(SCRUBBED_TIMESTAMP_SECONDS, Unit::Seconds, "End of the last whole scrub, in unix time");
    describe_counter!(
        SCHEDULED_CHECKPOINTS_TOTAL,
        Unit::Count,
        "Checkpoints that schedules asked for, by result"
    );
    describe_gauge!(
        CHECKPOINT_TIMESTAMP_SECONDS,
        Unit::Seconds,
        "When a scheduled one was last created, in unix time"
    );
    describe_gauge!(NODE_READY, "1 when the node is ready");
    describe_gauge!(DISK_FREE_BYTES, Unit::Bytes, "Free on the file system of the data directory");
    describe_gauge!(DISK_FREE_INODES, "Free inodes on it");
    describe_gauge!(DISK_LOW_WATER_BYTES, Unit::Bytes, "Below this much free the node takes no pushes");
    describe_gauge!(DISK_LOW, "1 while the disk is below its low-water mark");
    describe_gauge!(LOG_STALLED_SECONDS, Unit::Seconds, "How long the log's write in progress has taken");
    describe_gauge!(LOG_STALLED, "1 while that is too long");
    describe_counter!(LOG_ENTRIES_DAMAGED_TOTAL, Unit::Count, "Log entries that memory did not keep");
    describe_gauge!(DISK_STALLED_SECONDS, Unit::Seconds, "How long the log or the probe waits for the disk");
    describe_gauge!(DISK_STALLED, "1 while that is too long: the node leads nothing");
    describe_histogram!(
        evershard_storage::LOG_FSYNC_SECONDS,
        Unit::Seconds,
        "Duration of an fsync of the log"
    );
    describe_counter!(
        ELECTIONS_TOTAL,
        "Elections that this node won, by cause: failover if the previous leader did not answer, else other"
    );
    describe_gauge!(CLUSTER_HEALTH, "The health verdict: 0 healthy, 1 degraded, 3 unavailable");
    describe_gauge!(UNDER_REPLICATED_SHARDS, "Shards with too few replicas on nodes that answer this one");
    describe_gauge!(TIMER_STRETCH, "Factor by which slow pings have lengthened the Raft timers");
    describe_gauge!(LEADERLESS_SHARDS, "Shards without a leader that a live majority follows");
    describe_gauge!(
        LAST_CHECKPOINT_TIMESTAMP_SECONDS,
        "When this node last coordinated a checkpoint, in unix time"
    );
    describe_gauge!(
        TLS_CERTIFICATE_EXPIRY_TIMESTAMP_SECONDS,
        "When the certificate in use expires, in unix time"
    );
    describe_gauge!(TLS_RELOAD_FAILED, "1 while the certificate or access files on disk are invalid");
    describe_counter!(ACCESS_DENIED_TOTAL, "Requests refused, by reason: unauthenticated or forbidden");
}

/// Describes the job metrics, which are rebuilt for each scrape.
pub(crate) fn describe_jobs() {
    use metrics::describe_gauge;
    describe_gauge!(
        JOB_STEP,
        "Steps done by the slowest live worker, or by the fastest worker if none is live"
    );
    describe_gauge!(JOB_STEP_SPREAD, "Steps between the fastest and the slowest live worker");
    describe_gauge!(JOB_WORKERS, "Workers, by state");
    describe_gauge!(JOB_ABORTED, "1 if the job was aborted");
    describe_gauge!(
        JOB_CHECKPOINT_INTERVAL_SECONDS,
        "Time between scheduled checkpoints; 0 if scheduled by steps only"
    );
    describe_gauge!(JOB_CHECKPOINT_AGE_SECONDS, "Age of the newest scheduled checkpoint");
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
