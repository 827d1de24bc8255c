//! Applying a cut: from here on what was removed is remembered for the checkpoint that builds upon this one, and whoever writes
//! the shard's part is given the state as of this entry.
//!
//! Invariants:
//! - a cut builds only upon one since which every removal is remembered; with another it is refused, and nothing changes;
//! - what is remembered grows back to the cut that this one builds upon, and not to this one: its checkpoint may come to nothing;
//!   a base gives up what came before, since nothing builds upon that any more unless the base comes to nothing too, and then
//!   the next is a base again;
//! - no row changes.
//!
//! Not here: the rows (`crate`, its `cut`), forgetting tombstones (`evershard_storage::rocks`).

use evershard_model::CommandOutcome;
use evershard_proto::namespace::Scope;

use super::Target;
use crate::state::{CutBegun, ShardMetadata, SkipReason, cleared_above, scan_begin};

/// The entry.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cut {
    pub(super) checkpoint: u64,
    pub(super) above: u64,
    pub(super) is_recorded: bool,
}

/// Applies one cut.
pub(super) fn apply(target: &Target<'_>, cut: Cut) -> CommandOutcome {
    let index = target.index;
    let above = Some(cut.above).filter(|above| *above > 0);
    let metadata = {
        let mut state = target.state.lock();
        let remembered = state.metadata.kept_above;
        if above.is_some_and(|above| above >= index || remembered.is_none_or(|known| above < known)) {
            drop(state);
            target.cuts.tell(cut.checkpoint, target.rows, || Err(SkipReason::CutTooOld));
            return CommandOutcome::CutTooOld;
        }
        state.metadata.kept_above = Some(above.unwrap_or(index));
        if cut.is_recorded {
            state.metadata.record_cut(target.term, cut.checkpoint);
        }
        // With its sessions: a restore ends them, but a replay of the log behind the cut must know what was sent before.
        ShardMetadata { clock_ms: state.metadata.clock_ms.max(target.clock_ms), ..state.metadata.clone() }
    };
    target.rows.write().removed = 0;
    let (scope, own) = target.cuts.part(cut.checkpoint).unwrap_or_else(|| (Scope::all(), cut.above));
    let is_wanted =
        |table: u32| metadata.schemas.get(&table).is_some_and(|schema| scope.contains(schema.name()));
    target.cuts.tell(cut.checkpoint, target.rows, || {
        if own > 0 && above.is_none_or(|retained| own < retained || own >= index) {
            return Err(SkipReason::CutTooOld);
        }
        let above = Some(own).filter(|above| *above > 0);
        scan_begin::begin_cut(target.rows, cut.checkpoint, index, own, scope.only().map(|_| is_wanted))?;
        let cleared = above.map(|above| cleared_above(&metadata.floors, above)).unwrap_or_default();
        Ok(CutBegun { index, term: target.term, above, small_state: metadata.encode(), cleared })
    });
    CommandOutcome::Done
}
