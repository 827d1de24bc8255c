//! Which shard a replica's rows belong to.

use evershard_model::KeyRange;

/// A shard's number, for messages, and what it owns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardScope {
    /// The shard's number.
    pub shard: u32,
    /// The keys it owns.
    pub range: KeyRange,
}
