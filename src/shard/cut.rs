//! Starts checkpoint cuts on a shard.

use super::machine::ShardMachine;
use super::{CutBegun, CutTicket};
use crate::shard::state::{SkipReason, cleared_above};

impl ShardMachine {
    /// Makes this replica keep its state as of a checkpoint's cut, once that is applied.
    #[must_use]
    pub fn await_cut(&self, checkpoint: u64) -> CutTicket {
        CutTicket::new(&self.rows, &self.awaited_cuts, checkpoint, None)
    }

    /// The same for a part that builds upon `above`, or is a base if that is 0. The entry may retain older removals, for
    /// the checkpoints of other namespaces.
    pub(crate) fn await_cut_above(&self, checkpoint: u64, above: u64) -> CutTicket {
        CutTicket::new(&self.rows, &self.awaited_cuts, checkpoint, Some(above))
    }

    /// Cuts this replica as it is, with no entry that says so: of a replica that belongs to no group.
    ///
    /// # Errors
    /// [`SkipReason`] when it cannot give its rows.
    pub fn cut_here(&self, checkpoint: u64, above: Option<u64>) -> Result<(CutTicket, CutBegun), SkipReason> {
        let _between_entries = self.lock_applier();
        if !self.ready() {
            return Err(SkipReason::Replaying);
        }
        self.rows.begin_cut_now(checkpoint, above.unwrap_or(0))?;
        let ticket = CutTicket::of_begun(&self.rows, checkpoint);
        let state = self.lock_small();
        let position = state.position.unwrap_or_default();
        let cleared = above.map(|above| cleared_above(&state.small.floors, above)).unwrap_or_default();
        let small_state = state.small.encode();
        let begun = CutBegun { index: position.index, term: position.term, above, small_state, cleared };
        Ok((ticket, begun))
    }

    /// The lowest cut that a delta can build upon; `None` when nothing was cut yet.
    #[must_use]
    pub fn remembered_above(&self) -> Option<u64> {
        self.lock_small().small.kept_above
    }

    /// Where the archive has to begin. Later checkpoints do not move it.
    #[must_use]
    pub fn earliest_cut(&self) -> Option<u64> {
        self.earliest_cut.get().copied()
    }
}
