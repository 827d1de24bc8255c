//! Starts checkpoint cuts on a shard.

use evershard_proto::namespace::Scope;

use super::machine::ShardMachine;
use super::{CutBegun, CutTicket};
use crate::state::{SkipReason, cleared_above, scan_begin};

/// Makes this replica keep its state as of a checkpoint's cut, once that is applied.
#[must_use]
pub fn await_cut(machine: &ShardMachine, checkpoint: u64) -> CutTicket {
    CutTicket::new(&machine.rows, &machine.awaited_cuts, checkpoint, None)
}

/// The same for a part that builds upon `above`, or is a base if that is 0. The entry may retain older removals, for
/// the checkpoints of other namespaces. If the scope is narrowed, no other table is read.
pub fn await_cut_above(machine: &ShardMachine, checkpoint: u64, scope: &Scope, above: u64) -> CutTicket {
    CutTicket::new(&machine.rows, &machine.awaited_cuts, checkpoint, Some((scope.clone(), above)))
}

/// Cuts this replica as it is, with no entry that says so: of a replica that belongs to no group.
///
/// # Errors
/// [`SkipReason`] when it cannot give its rows.
pub fn cut_here(
    machine: &ShardMachine,
    checkpoint: u64,
    above: Option<u64>,
) -> Result<(CutTicket, CutBegun), SkipReason> {
    let _between_entries = machine.lock_applier();
    if !machine.ready() {
        return Err(SkipReason::Replaying);
    }
    scan_begin::begin_cut_now(&machine.rows, checkpoint, above.unwrap_or(0))?;
    let ticket = CutTicket::of_begun(&machine.rows, checkpoint);
    let state = machine.lock_state();
    let position = state.position.unwrap_or_default();
    let cleared = above.map(|above| cleared_above(&state.metadata.floors, above)).unwrap_or_default();
    let small_state = state.metadata.encode();
    let begun = CutBegun { index: position.index, term: position.term, above, small_state, cleared };
    Ok((ticket, begun))
}
