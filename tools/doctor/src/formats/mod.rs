//! The server's decoders, and descriptions of log entries.

mod entry_words;
#[cfg(test)]
mod fuzz;

pub(crate) use entry_words::describe;
pub(crate) use evershard_raft::describe::{committed_in_words, membership_in_words, vote_in_words};
pub(crate) use evershard_server::meta::state::META_GROUP;
pub(crate) use evershard_server::meta::{MetaRecord, MetaRecordError};
pub(crate) use evershard_server::node::replica::{Identity, ListedReplica};
pub(crate) use evershard_server::shard::state::ShardMetadata;
