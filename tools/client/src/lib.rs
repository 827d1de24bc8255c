//! The Rust client for Evershard. It pulls rows and pushes gradients, and retries through failovers so that
//! each push is applied exactly once.
//!
//! ```no_run
//! # async fn example() -> Result<(), evershard::Error> {
//! use evershard::{Client, ClientOptions, definition};
//! let client = Client::connect("http://127.0.0.1:7400", ClientOptions::default()).await?;
//! let items = client.create_table(definition::sparse("items", 16, definition::adagrad(0.05))).await?;
//! let rows = items.pull_vec(&[1, 2, 3]).await?;
//! items.push(&[1, 2, 3], &rows).await?;
//! # Ok(())
//! # }
//! ```
//!
//! Start with [`Client`]. It opens a sparse [`Table`] or a dense [`Tensor`], whose settings come from the
//! [`definition`] module. To coordinate several training processes, create a [`Job`] and join it as a
//! [`Worker`] in each.
//!
//! Calls retry temporary failures until [`ClientOptions::deadline`]. Names such as `Conflict` in the error
//! sections are variants of [`ErrorKind`], which [`Error::kind`] returns.
//!
//! If a push fails with [`Error::PartialPush`], continue it with [`PartialPush::retry`]. Pushing the same
//! gradients again could apply them twice.

// A push walks: `batch` (sum duplicates, split by shard, cut into messages) -> `push_lane` (one per group: numbers the
// messages, keeps the unacknowledged ones in order, sends them again to whoever leads) -> `node_channel` (one stream per
// node). A pull walks: `batch` -> `pull` (a request a shard and megabyte) -> `replica_call` (who may answer) -> `node_channel`. A push of a job that sums its
// steps: `batch` -> `contribution` (kept until the step is over) -> `node_channel`.
//
// A program compiles its own copy of every `async fn` that it awaits. So the public ones are thin, and await large
// functions that return a `BoxFuture`, which are compiled once, here.
//
// Not here: the server. This crate knows the words of the wire (`evershard_proto`) and nothing else of ours.

mod acked;
mod admin;
mod asked;
mod backoff;
mod batch;
mod binding;
mod bound;
mod cached_rows;
mod checkpoint;
mod client;
mod cluster_pin;
mod context;
mod contribution;
pub mod definition;
#[doc(hidden)]
pub mod early_step;
mod endpoints;
mod error;
#[doc(hidden)]
pub mod fence;
mod group_call;
mod guard;
mod job;
mod job_call;
#[doc(hidden)]
pub mod launch;
#[doc(hidden)]
pub mod local_state;
mod log_ends;
#[doc(hidden)]
pub mod many_tables;
pub mod metrics;
#[doc(hidden)]
pub mod mirror;
mod node_channel;
mod non_finite;
mod nonce;
mod options;
mod parts;
mod paths;
mod progress;
mod pull;
mod push;
mod push_lane;
mod rates;
mod replica_call;
#[doc(hidden)]
pub mod report;
#[doc(hidden)]
pub mod resident;
mod residuals;
#[doc(hidden)]
pub mod retry;
#[doc(hidden)]
pub mod rewriting;
mod routing_cache;
#[doc(hidden)]
pub mod runs;
mod scan;
mod seat;
#[doc(hidden)]
pub mod services;
mod session;
mod stats;
mod step_marks;
#[doc(hidden)]
pub mod step_rates;
#[doc(hidden)]
pub mod streams;
mod summary;
mod table;
mod tensor;
mod tie;
mod top_k;
mod unary;
mod worker;

pub use admin::Admin;
#[doc(hidden)]
pub use binding::Binding;
pub use cached_rows::CachedRows;
pub use checkpoint::{
    CheckpointDone, CheckpointOptions, CheckpointSchedule, RestoreDone, RestoreOptions, RestorePlan,
    Retention,
};
pub use context::{Client, expect_supported};
pub use error::{Error, PartialPush, Refusal};
pub use evershard_proto::push_body::Encoding;
pub use evershard_proto::tensor::TensorLayout;
pub use evershard_proto::v1::{
    Admission, Consistency, DataPass, ErrorKind, Eviction, IdType, JobDefinition, JobDescription,
    LeasePartitionReply, Matches, Metric, Optimizer, PartitionProgress, Routing, SetOptimizerRequest,
    SetRulesRequest, StreamPartition, TableDefinition, TableDescription, TensorDtype, WorkerDescription,
    WorkerState,
};
pub use evershard_security::Credentials;
pub use job::{Aggregation, DeadWorkerPolicy, Job, JobOptions, OtherLease};
pub use options::ClientOptions;
pub use parts::{PullPart, PushPart};
pub use pull::{Absent, PullInfo, PullOptions};
pub use push::{PushHandle, PushOptions, PushReceipt};
pub use scan::{RowUsage, ScanOptions, ScanPiece, TableScan};
pub use stats::StatsSnapshot;
#[doc(hidden)]
pub use summary::Summary;
pub use table::Table;
pub use tensor::{Tensor, TensorVersion};
pub use top_k::TopKOptions;
pub use worker::Worker;

#[cfg(test)]
evershard_formats::count_allocations!();
