//! The settings and helpers with which a replica is opened.

use std::sync::Arc;

use evershard_model::KeyRange;

use super::scrubber::ScrubWaker;
use crate::memory::MemoryBudget;
use crate::state::{OnDamage, Prefetches};

/// What a machine needs to know about itself.
#[derive(Clone)]
pub struct ShardOptions {
    /// The keys the shard owns.
    pub range: KeyRange,
    /// Rouses the thread that takes digests and warms up; without one that is done by `ShardMachine::run_scans` and
    /// `warm_up::warm_up`.
    pub scrub_waker: Option<ScrubWaker>,
    /// How much of the rows may be in memory.
    pub budget: Arc<MemoryBudget>,
    /// Brings rows to memory before they are needed; without it apply reads them.
    pub prefetches: Option<Prefetches>,
    /// Told when the store turns out to be damaged: the replica must not go on.
    pub on_damage: Option<OnDamage>,
}

impl ShardOptions {
    /// Of a shard with these keys, with nobody to help it and no limit to its memory.
    #[must_use]
    pub fn new(range: KeyRange) -> Self {
        let budget = MemoryBudget::unlimited();
        ShardOptions { range, scrub_waker: None, budget, prefetches: None, on_damage: None }
    }
}

impl std::fmt::Debug for ShardOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ShardOptions").field("range", &self.range).finish_non_exhaustive()
    }
}
