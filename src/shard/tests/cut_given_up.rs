//! A checkpoint's ticket that goes while its cut is being applied. Whichever of the two comes second ends the scan: one that stayed would copy
//! rows for nobody, and after a few of them no cut would find room.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use evershard_model::KeyRange;
use evershard_proto::shard_command::ShardCommand;

use super::harness::{Replica, apply, command};
use super::script::schema;
use crate::state::scan_begin;
use crate::{CutBegun, ShardMachine, cut};

/// Nothing here takes this long unless it never comes.
const PATIENCE: Duration = Duration::from_secs(20);

fn with_table() -> Replica {
    let replica = Replica::new(1, KeyRange::ALL);
    apply(replica.machine(), command(1, schema(2, false)));
    replica
}

fn scans(machine: &ShardMachine) -> usize {
    machine.rows().read().scans().running().len()
}

/// As apply does it for whoever waits for the cut.
fn begin(machine: &ShardMachine, checkpoint: u64) -> CutBegun {
    let index = machine.rows().applied();
    scan_begin::begin_cut(machine.rows(), checkpoint, index, 0, None::<fn(u32) -> bool>)
        .expect("the state is kept");
    CutBegun { index, term: 1, above: None, small_state: Bytes::new(), cleared: BTreeMap::new() }
}

#[test]
fn a_ticket_that_goes_while_its_cut_is_applied_leaves_no_scan() {
    let replica = with_table();
    let machine = replica.machine();
    // Just before the state is kept for it, and just after.
    for (checkpoint, goes_before) in [(1, true), (2, false)] {
        let mut ticket = Some(cut::await_cut(machine, checkpoint));
        machine.awaited_cuts.tell(checkpoint, machine.rows(), || {
            if goes_before {
                drop(ticket.take());
            }
            let begun = begin(machine, checkpoint);
            assert_eq!(scans(machine), 1);
            drop(ticket.take());
            Ok(begun)
        });
        assert!(ticket.is_none(), "the cut did not find its ticket");
        assert_eq!(scans(machine), 0, "gone before: {goes_before}");
    }
}

/// Were it the other way round, a cut that is applied in between would begin a scan behind the one's back, and find the other still waiting.
#[test]
fn a_ticket_that_goes_waits_for_no_cut_any_more_when_it_looks_for_its_scan() {
    let replica = with_table();
    let machine = replica.machine();
    let ticket = cut::await_cut(machine, 1);
    let waits = || machine.awaited_cuts.tickets.lock().iter().any(|(_, told)| !told.is_closed());
    assert!(waits());
    // Nobody looks for scans while apply has the rows.
    let applying = machine.rows().write();
    let deadline = Instant::now() + PATIENCE;
    let still_waits = std::thread::scope(|scope| {
        scope.spawn(move || drop(ticket));
        while waits() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        let still_waits = waits();
        drop(applying);
        still_waits
    });
    assert!(!still_waits, "it looks for its scan first");
    apply(machine, command(2, ShardCommand::Cut { checkpoint: 1, above: 0, is_recorded: false }.encode()));
    assert_eq!(scans(machine), 0);
}
