//! Evershard's words on the wire and in the log: generated gRPC types, the push body, keys and limits.
//!
//! Both ends of every wire use this crate, so it holds layouts, maximums and framing. It knows nothing of
//! storage, of Raft or of optimizers.

pub mod ancestry;
pub mod checksum;
pub mod cluster_version;
pub mod digest;
pub mod encoding;
pub mod failure;
pub mod forgetting;
#[cfg(test)]
mod formats_test;
pub mod job_state;
pub mod key;
mod lag;
pub mod limits;
pub mod link;
pub mod load_body;
pub mod namespace;
pub mod persistent;
pub mod precision;
pub mod push_body;
pub mod record;
mod retention;
pub mod role;
pub mod run;
pub mod shard_command;
pub mod slots;
pub mod state_table;
pub mod step_entry;
pub mod stream;
pub mod summary;
pub mod tensor;
pub mod top_k;

/// Metadata of gRPC calls: the recovery epoch of whoever asks (see `Routing` in `admin.proto`).
pub const RECOVERY_METADATA: &str = "evershard-recovery";
/// Metadata of gRPC calls: the id of the caller's cluster. Nodes of any other refuse the call with WRONG_CLUSTER.
pub const CLUSTER_METADATA: &str = "evershard-cluster";

/// Metadata of replies to such calls: the latest [`v1::HistoryPoint`] of the cluster. A client repeats the latest that it
/// has seen, and is refused with WRONG_CLUSTER if a rollback has undone it.
pub const HISTORY_METADATA: &str = "evershard-history";

/// Metadata of `OpenSession` and `JoinJob`: the client carries its pushes over a split. No shard is split while a session
/// or a worker without it is live.
pub const SPLITS_METADATA: &str = "evershard-splits";
/// Metadata of calls that may be retried: `CALL:ATTEMPT`, a random number and a count from 0. Once an attempt has changed a
/// table, job or quota, earlier attempts that arrive late change nothing.
pub const ATTEMPT_METADATA: &str = "evershard-attempt";
/// Metadata of `RemoveJob`: the job's number, so that a retry cannot remove a new job of the same name.
pub const JOB_NUMBER_METADATA: &str = "evershard-job";

/// Generated from `proto/evershard/v1/*.proto`.
#[allow(missing_docs, clippy::all, clippy::pedantic, unreachable_pub)]
pub mod v1 {
    tonic::include_proto!("evershard.v1");
    /// The encoded file descriptors, for gRPC reflection.
    pub const FILE_DESCRIPTORS: &[u8] =
        include_bytes!(concat!(env!("OUT_DIR"), "/evershard_descriptors.bin"));
}

#[cfg(test)]
evershard_formats::count_allocations!();
