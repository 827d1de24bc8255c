//! The server's decoders, and descriptions of log entries.

mod entry_words;
#[cfg(test)]
mod fuzz;

pub(crate) use entry_words::describe;
pub(crate) use evershard_meta::state::META_GROUP;
pub(crate) use evershard_meta::{MetaRecord, MetaRecordError};
pub(crate) use evershard_node::replica::{Identity, ListedReplica};
pub(crate) use evershard_raft::describe::{committed_in_words, membership_in_words, vote_in_words};
pub(crate) use evershard_shard::state::ShardMetadata;
