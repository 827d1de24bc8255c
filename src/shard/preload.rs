//! Loads a replica's rows with one sequential scan before a long replay, which would read most of them one by one.
//!
//! Only stores that are small relative to the log are loaded, so restart time still does not grow with the table.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::{ShardError, ShardMachine};

/// A sequential read of a row is at least this much cheaper than a random one.
const SCAN_ADVANTAGE: u64 = 8;
/// A shorter replay is quick either way.
const REPLAY_BYTES_MIN: u64 = 4 << 20;

/// Loads all rows if that speeds up replaying `replay_bytes` of log. Call it before anything else uses the machine.
///
/// # Errors
/// The store cannot be read.
pub(crate) fn preload(machine: &ShardMachine, replay_bytes: u64) -> Result<(), ShardError> {
    let (rows, stored) = (machine.rows(), machine.store().metrics().disk_bytes);
    // The margin is for the node's other replicas.
    let fits = || rows.budget().has_room_for(stored.saturating_mul(4));
    if replay_bytes < REPLAY_BYTES_MIN.max(stored / SCAN_ADVANTAGE) || !fits() {
        return Ok(());
    }
    let flushed = machine.flushed_index();
    let mut set = rows.write();
    let mut whole: BTreeSet<u32> = set.tables().keys().copied().collect();
    let mut count = 0_u64;
    let scanned = machine.store().scan_rows(
        || (),
        |number, key, header, floats| {
            let is_gone =
                header.version < set.floor(number) || (header.is_tombstone() && header.version <= flushed);
            if !is_gone && let Some(entry) = set.table_mut(number) {
                if header.is_tombstone() || floats.len() != entry.table.shape().stored_floats(header) {
                    // Left to the ordinary cold read: replay needs this tombstone, and a row of the wrong size is reported there.
                    whole.remove(&number);
                } else {
                    entry.table.load(key, header, floats);
                }
            }
            count += 1;
            if count.is_multiple_of(1024) {
                set.account();
                if !fits() {
                    whole.clear();
                    return ControlFlow::Break(());
                }
            }
            ControlFlow::Continue(())
        },
    );
    scanned.map_err(|source| rows.store_error(source))?;
    for number in whole {
        if let Some(entry) = set.table_mut(number) {
            entry.table.set_whole();
        }
    }
    set.account();
    Ok(())
}
