//! Raft snapshots of a replica: links to what the store holds, and installing what another replica linked.
//!
//! Invariants:
//! - a link is of a moment between two flush cycles: its rows and its record belong together;
//! - an install is durable before it is visible; until then the old state serves; rows and store become visible in one step;
//! - what was made durable and cannot be loaded is never visible: the replica serves nothing any more.
//!
//! Not here: files over the wire (the raft crate), how links and swaps are made (`evershard_storage::rocks`).

use std::path::Path;
use std::sync::Arc;

use evershard_raft::state_machine::{SnapshotError, SnapshotMark};
use evershard_storage::mutants::Mutant;
use evershard_storage::rocks::{FlushedState, StoreError, verify_snapshot};

use super::machine::ShardMachine;
use super::recovery::{self, log_position};
use super::warm_up;

/// See `StateMachine::link_snapshot`.
pub(super) fn link(machine: &ShardMachine, directory: &Path) -> Result<SnapshotMark, SnapshotError> {
    if let Some(reason) = machine.rows.damage.reason() {
        return Err(SnapshotError::Invalid(reason.to_owned()));
    }
    let _one_at_a_time = machine.lock_cleanup();
    let state = machine.store.link_to(directory).map_err(|error| snapshot_error(directory, error))?;
    Ok(mark_of(&state))
}

/// See `StateMachine::verify_snapshot`.
pub(super) fn verify_received(machine: &ShardMachine, directory: &Path) -> Result<(), SnapshotError> {
    if Mutant::SnapshotUnverified.is_on() {
        return Ok(());
    }
    verify_snapshot(directory, machine.store.shared()).map_err(|error| snapshot_error(directory, error))
}

/// See `StateMachine::snapshot_refused`. The receiver's word is not enough: its own disk may be at fault.
pub(super) fn verify_own(machine: &ShardMachine, directory: &Path) {
    if let Err(error) = verify_snapshot(directory, machine.store.shared()) {
        machine.rows.report(&machine.rows.store_error(error));
    }
}

/// See `StateMachine::install_snapshot`.
pub(super) fn install(
    machine: &ShardMachine,
    mark: &SnapshotMark,
    directory: &Path,
) -> Result<(), SnapshotError> {
    let mut cleanup = machine.lock_cleanup();
    let mut installed = machine.store.install(directory).map_err(|error| snapshot_error(directory, error))?;
    let state = installed.state().clone();
    // From here on the disk holds the new state: if it cannot be loaded, there is no way back to the old one.
    let loaded = match recovery::recover(machine.identity(), &state) {
        Ok(loaded) if mark_of(&state).position == mark.position => Ok(loaded),
        Ok(_) => {
            Err(format!("its record ends at {:?}, the sender said {:?}", state.replay_from, mark.position))
        }
        Err(error) => Err(error.to_string()),
    };
    let loaded = match loaded {
        Ok(loaded) => loaded,
        Err(reason) => {
            let _between_entries = machine.lock_applier();
            machine.rows.give_up(|| installed.show());
            return Err(SnapshotError::Invalid(reason));
        }
    };
    *cleanup = loaded.cleanup;
    fail::fail_point!("install::before_rows");
    let old = {
        let _between_entries = machine.lock_applier();
        let mut applied = machine.lock_state();
        let schemas = Arc::clone(&loaded.applied.metadata.schemas);
        let floors = loaded.applied.metadata.floors.clone();
        let reach = (loaded.applied.index(), loaded.complete_at);
        let old = machine.rows.replace((loaded.tables, floors), schemas, reach, || installed.show());
        machine.store.set_floors(&loaded.applied.metadata.floors);
        machine.store.set_kept_above(loaded.applied.metadata.kept_above);
        warm_up::warm_up_again(machine);
        *applied = loaded.applied;
        machine.set_clock(&applied);
        machine.set_mark(mark_of(&state));
        old
    };
    // The handlers look at the shard metadata: they do not wait for this.
    drop(old);
    drop(installed);
    super::preload::preload_snapshot(machine);
    Ok(())
}

pub(crate) fn mark_of(state: &FlushedState) -> SnapshotMark {
    SnapshotMark { position: state.replay_from.map(log_position), membership: state.membership.clone() }
}

fn snapshot_error(directory: &Path, error: StoreError) -> SnapshotError {
    match error {
        StoreError::Io { path, source } | StoreError::Sync { path, source } => {
            SnapshotError::Io { path, source }
        }
        StoreError::Rocks { path, doing, message } => {
            SnapshotError::Io { path, source: std::io::Error::other(format!("{doing}: {message}")) }
        }
        other => SnapshotError::Invalid(format!("{}: {other}", directory.display())),
    }
}
