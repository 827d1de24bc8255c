//! A replica's store: RocksDB behind the flush, and the meta record that says what counts.
//!
//! RocksDB is never on the commit path: it takes in the sorted run of a flush cycle, answers cold reads and is linked for raft
//! snapshots and checkpoints. One instance per replica, WAL off, nothing through memtables; what they share per node is
//! [`RocksShared`].
//!
//! A flush cycle's walk: [`ReplicaStore::begin_run`] -> [`RunWriter::put`] in (table, key) order -> [`ReplicaStore::commit`]:
//! raise `complete_at`, ingest, move `replay_from`, each durable before the next.
//!
//! A snapshot's walk: [`ReplicaStore::link_to`] at the sender -> files over the wire -> [`ReplicaStore::install`] at the
//! receiver.
//!
//! [`StoreInspection`] looks at a store that nobody has open, and changes nothing.
//!
//! Not here: rows in memory (`table`), the log (`log`), what the shard metadata holds (the server).

mod database;
mod dead_rows;
mod durable;
mod error;
mod ffi;
mod folder;
mod inspection;
mod install;
mod locate;
mod meta_record;
mod metrics;
mod open;
mod open_stores;
mod options;
mod pause;
mod read_time;
mod rewrite;
mod run;
mod state;
mod store;
#[cfg(test)]
mod tests;

pub use error::StoreError;
pub use folder::set_cluster;
pub use inspection::StoreInspection;
pub use install::{Installed, verify_snapshot};
pub use metrics::{StoreMetrics, merges, table_bytes};
pub use options::{RocksOptions, RocksShared};
pub use pause::Pause;
pub use run::RunWriter;
pub use state::{FlushedState, Position, ReplicaIdentity};
pub use store::ReplicaStore;
