//! Cluster versions. A version enables formats that the builds of all nodes must know.
//!
//! Running code serves [`CLUSTER_VERSION_MIN`] to [`CLUSTER_VERSION_MAX`]. The lower versions are only for the code that applies
//! stored log entries and reads stored manifests, which `tests/tidy.rs` enforces.

/// The lowest version that a node serves: the newest of the previous release.
pub const CLUSTER_VERSION_MIN: u32 = 15;
/// The highest version that this build knows.
pub const CLUSTER_VERSION_MAX: u32 = CLUSTER_VERSION_RESIDENT_ROWS;
/// The cluster version that adds holds on tables, and commits that store the records of a span of steps.
pub const CLUSTER_VERSION_RESIDENT_ROWS: u32 = 16;
/// The cluster version from which a fork records its descent, a discarded run stays apart from its copies, and shards record
/// outside writes.
pub const CLUSTER_VERSION_HISTORIES: u32 = 16;
/// The cluster version that adds the key for the text that runs store.
pub const CLUSTER_VERSION_TEXT_KEY: u32 = 16;
/// The cluster version that adds forgotten ids, releases, and the marks between a job's direct writes.
pub const CLUSTER_VERSION_RELEASES: u32 = 16;
/// The cluster version from which shards reduce rows for a client.
pub const CLUSTER_VERSION_SUMMARIES: u32 = 16;

/// The cluster version that adds admission, eviction and dense tensors.
pub const CLUSTER_VERSION_ROW_RULES: u32 = 1;
/// The cluster version from which on checkpoints are restored: every node's build knows the three entries, and the meta group's.
pub const CLUSTER_VERSION_RESTORES: u32 = 4;
/// The cluster version from which on the meta group's counters go on far above after an unsafe recovery: every node's build knows the
/// entry that says so.
pub const CLUSTER_VERSION_AFTER_LOSS: u32 = 5;
/// The cluster version that adds job resizing, data partitions, relative clocks and pushes with optimizer state.
pub const CLUSTER_VERSION_ELASTIC_JOBS: u32 = 6;
/// The cluster version that adds replica moves, draining and splits.
pub const CLUSTER_VERSION_PLACEMENT: u32 = 6;
/// The cluster version from which splits and restores keep the age of rows, and repairs interrupt splits.
pub const CLUSTER_VERSION_EXACT_COPIES: u32 = 7;
/// The cluster version that adds the `SparseAdam` rule.
pub const CLUSTER_VERSION_SPARSE_ADAM: u32 = 7;
/// The cluster version that adds namespaces and quotas.
pub const CLUSTER_VERSION_NAMESPACES: u32 = 7;
/// The cluster version that adds tables with 16-bit weights.
pub const CLUSTER_VERSION_HALF_ROWS: u32 = 7;
/// The cluster version from which a BSP step is durable for all shards before any of them applies it.
pub const CLUSTER_VERSION_DECIDED_STEPS: u32 = 7;
/// The cluster version that adds the local state of jobs, and records what was restored.
pub const CLUSTER_VERSION_WHOLE_JOBS: u32 = 8;
/// The cluster version from which restores of any admitted size succeed, and a restored job keeps its schedule's checkpoints.
pub const CLUSTER_VERSION_SAFE_BACKUPS: u32 = 9;
/// The cluster version from which a stream stores fingerprints, and remembers removed partitions.
pub const CLUSTER_VERSION_STREAM_FINGERPRINTS: u32 = 9;
/// The cluster version that adds pulls of many shards, bf16 sums, concurrent splits, and table restores on all nodes.
pub const CLUSTER_VERSION_LARGE_JOBS: u32 = 9;
/// From this cluster version on, jobs have ids, session numbers are random, and backups record their ancestry.
pub const CLUSTER_VERSION_IDENTITY: u32 = 10;
/// From this cluster version on, a stopped job's schedule holds no lease, and no file at a target is rewritten without end.
pub const CLUSTER_VERSION_RESTING_SCHEDULES: u32 = 11;
/// The cluster version that adds mirrors, the history and ancestry of jobs, and retention rules.
pub const CLUSTER_VERSION_RUNS: u32 = 12;
/// The cluster version that adds unique names for checkpoint files, lines of descent, guarded tables, saturating 16-bit
/// weights and the checksums of sessions.
pub const CLUSTER_VERSION_SAFE_DEFAULTS: u32 = 15;
