//! Every maximum that both ends of a wire hold to. A message over a limit gets a typed error, and nothing changes.

/// Bytes of one push message: the client cuts there. 64-256 KiB entries are where consensus is fastest.
pub const PUSH_BODY_BYTES_MAX: usize = 256 * 1024;
/// A row wider than a push message travels alone; this is the most one push message may then have.
pub const PUSH_BODY_BYTES_HARD_MAX: usize = 2 * 1024 * 1024;
/// Bytes of a part of a step: most are of the length of a push.
pub const STEP_BODY_BYTES_HARD_MAX: usize = 7 * 1024 * 1024;
/// The client splits pulls into replies of this size, so that gathering, sending and copying out overlap.
pub const PULL_PART_BYTES: usize = 512 * 1024;
/// Bytes of rows in one pull reply.
pub const PULL_REPLY_BYTES_MAX: usize = 1024 * 1024;
/// Shards in one pull request.
pub const PULL_SHARDS_MAX: usize = 256;
/// Bytes of a row's usage in the reply to a scan.
pub const USAGE_BYTES: usize = 16;
/// Sections in one pull request, over all its shards.
pub const PULL_SECTIONS_MAX: usize = 16_384;
/// Floats in a row.
pub const DIM_MAX: u32 = 64 * 1024;
/// Bytes of one gRPC message, either way.
pub const MESSAGE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Messages and strings in all lists of one request. Each takes far more memory than its two bytes on the wire.
pub const REQUEST_ELEMENTS_MAX: usize = 1 << 17;
/// Push messages a client may have unacknowledged per shard; the session table keeps as many results.
pub const PUSHES_IN_FLIGHT_MAX: usize = 64;
/// Sizes in a dense tensor's shape.
pub const TENSOR_RANK_MAX: usize = 8;
/// Elements of a dense tensor: 256 GiB of f32.
pub const TENSOR_ELEMENTS_MAX: u64 = 1 << 36;
/// Tables in one push message.
pub const PUSH_TABLES_MAX: usize = 256;
/// Tables in a cluster.
pub const TABLES_MAX: usize = 4096;
/// Entries of one report of values that are not finite: one by table and by what was done.
pub const NON_FINITE_REPORT_ROWS_MAX: usize = TABLES_MAX * 3;
/// What one entry of such a report may count.
pub const NON_FINITE_REPORT_COUNT_MAX: u64 = u32::MAX as u64;
/// Bytes of a table's name.
pub const TABLE_NAME_BYTES_MAX: usize = 128;
/// Rows in one entry that evicts.
pub const EVICTED_ROWS_MAX: usize = 4096;
/// Shards in a cluster.
pub const SHARDS_MAX: u32 = 4096;
/// Tables times shards: a checkpoint has a file for each.
pub const TABLE_SHARDS_MAX: usize = 1 << 20;
/// Replicas of a shard in a new cluster: each is one more that every push is sent to.
pub const REPLICAS_MAX: u32 = 15;
/// Jobs with a live worker. Below cluster version 10, all jobs count.
pub const JOBS_MAX: usize = 256;
/// Jobs in a cluster, stopped ones included.
pub const STORED_JOBS_MAX: usize = 4096;
/// Workers in a job.
pub const WORKERS_MAX: u32 = 4096;
/// Bytes of a worker's cursor.
pub const CURSOR_BYTES_MAX: usize = 16 * 1024;
/// Bytes of the workers, cursors, partitions and local state records of all jobs together.
pub const JOB_STATE_BYTES_MAX: usize = 128 << 20;
/// Bytes of a reply that lists jobs. It has their state, and whom each worker waits for.
pub const JOBS_REPLY_BYTES_MAX: usize = 1 << 30;
/// Bytes of the record of a worker's local state, encoded.
pub const LOCAL_STATE_BYTES_MAX: usize = 2 * 1024;
/// Bytes of each part of a mirrored state but the last: 21 rows of its table.
pub const MIRROR_PART_BYTES: usize = 21 * 3 * 4096;
/// Bytes of the text that says why a worker stops.
pub const END_CAUSE_BYTES_MAX: usize = 300;
/// Bytes of the URL of a schedule's target.
pub const URL_BYTES_MAX: usize = 2 * 1024;
/// Bytes of what a worker calls itself.
pub const WORKER_NAME_BYTES_MAX: usize = 128;

/// Launches in a cluster. Beyond these, the oldest without hosts is forgotten.
pub const LAUNCHES_MAX: usize = 1024;
/// Hosts of all launches together, spares included.
pub const LAUNCH_HOSTS_MAX: usize = 16_384;
/// Bytes of a launch's name or id, and of a host's label.
pub const LAUNCH_TEXT_BYTES_MAX: usize = 255;
/// Bytes that are kept of the error with which a launch fails.
pub const LAUNCH_ERROR_BYTES_MAX: usize = 4096;

/// Partitions of one job that may be started and unfinished, and partitions of a stream in one list of a message.
pub const OPEN_PARTITIONS_MAX: usize = 16_384;
/// Partitions of a stream. Below cluster version 10, [`OPEN_PARTITIONS_MAX`] applies.
pub const STREAM_PARTITIONS_MAX: usize = 1 << 19;
/// Bytes of the name of a stream's partition.
pub const PARTITION_NAME_BYTES_MAX: usize = 255;

/// The largest k of a top-k search.
pub const TOP_K_MAX: u32 = 16_384;
/// The limit on each of these in one top-k request: query values, matches (queries x k), and excluded ids.
pub const TOP_K_ITEMS_MAX: usize = 1 << 18;
/// Queries in one top-k request.
pub const TOP_K_QUERIES_MAX: usize = 4096;
