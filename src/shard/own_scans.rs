//! Digests that a replica takes of itself, as of its applied index: whole, or table by table.
//!
//! Invariant: they begin between two entries, and are of the state in between, although rows change meanwhile (`scans`).
//!
//! Not here: scrubs (`scrubber`), checkpoints (`cut`).

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::machine::ShardMachine;
use crate::read::Digest;
use crate::state::{CutTable, ScanId, ScrubResult, SkipReason, scan_begin, scan_run, tables_of};

/// The digest of the whole replica as of its applied index, taken beside everything else on this thread. `None` while
/// the replica is not ready, or when too many scans run.
#[must_use]
pub fn digest(machine: &ShardMachine) -> Option<(u64, Digest)> {
    let id = next_local_scan(machine);
    {
        // Between two entries: no row is ahead of the applied index.
        let _between_entries = machine.lock_applier();
        if !machine.rows.ready() {
            return None;
        }
        scan_begin::begin_scan_now(&machine.rows, id, machine.rows.applied(), Digest::default(), None);
    }
    loop {
        match machine.rows.scan_result(id) {
            Some(ScrubResult::Done { index, digest }) => return Some((index, digest)),
            Some(ScrubResult::Pending) => {
                if !machine.run_scan(&mut || true) {
                    // Another thread is at it.
                    std::thread::sleep(Duration::from_millis(1));
                }
            }
            Some(ScrubResult::Skipped(_)) | None => return None,
        };
    }
}

/// Every table from `first_table` on as it is now, counted and digested, beside everything else, on this thread, which blocks on the disk. `go_on` is
/// asked now and then: false ends it.
///
/// # Errors
/// [`SkipReason`] when this replica cannot tell.
pub fn table_digests(
    machine: &ShardMachine,
    first_table: u32,
    go_on: &mut dyn FnMut() -> bool,
) -> Result<Vec<CutTable>, SkipReason> {
    let id = next_local_scan(machine);
    {
        // Between two entries: no row is ahead of the applied index.
        let _between_entries = machine.lock_applier();
        if !machine.ready() {
            return Err(SkipReason::Replaying);
        }
        scan_begin::begin_own_scan(&machine.rows, id)?;
        machine.rows.read().scans().narrow(id, |table| table >= first_table);
    }
    let gathered = scan_run::scan(&machine.rows, id, go_on, None)?;
    Ok(tables_of(&gathered))
}

fn next_local_scan(machine: &ShardMachine) -> ScanId {
    ScanId::Local(machine.local_scans.fetch_add(1, Ordering::Relaxed))
}
