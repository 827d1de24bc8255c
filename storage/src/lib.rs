//! Evershard's bytes at rest: log segments, rows in memory, rows in RocksDB.
//!
//! Of our crates, it depends only on the mutants and `evershard_row`. The only crate that names `rocksdb`.
//!
//! - [`disk`]: the file system behind a trait.
//! - [`durable_file`]: a small file with a magic and a checksum that is replaced as a whole.
//! - [`log`]: the node-wide segmented log of all groups.
//! - [`testing`]: a simulated disk that loses, tears and flips; memory that flips.
//! - [`table`]: rows in memory, found by key in batches, with the dirty bits of the flush.
//! - [`rocks`]: a replica's store: RocksDB and the meta record.
//! - [`keyspace`]: every key and name in a replica's store.
//! - [`codec`]: how values become bytes.
//! - [`mutants`]: known bugs, for tests that must catch them; re-exported for the server.
//!
//! Not here: what a row or a log entry means (the server), agreement (the raft crate).

mod chunk;
pub mod codec;
pub mod disk;
pub mod durable_file;
pub mod keyspace;
pub mod log;
pub mod rocks;
pub mod scheduling;
pub mod table;
pub mod testing;

pub use evershard_mutants as mutants;

/// The name of the histogram of the log's fsync calls.
pub const LOG_FSYNC_SECONDS: &str = "evershard_log_fsync_seconds";

#[cfg(test)]
evershard_formats::count_allocations!();
