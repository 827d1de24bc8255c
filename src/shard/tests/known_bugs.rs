//! Known bugs of others that a shard's machine could have, as scenarios: see docs/internals/testing.md, which names the others too.

use bytes::Bytes;
use evershard_model::KeyRange;
use evershard_proto::push_body::Operation;
use evershard_proto::shard_command::ShardCommand;
use evershard_raft::state_machine::{EntryContent, StateMachine};

use super::harness::{Replica, apply, command, entry, flush, flush_with};
use super::script::{one, schema};

/// etcd#21636: when its space was used up, a member logged alarm after alarm. They moved the applied index, up to which the log was
/// then given up, but not the one that is stored with the data: it did not start any more.
///
/// Here entries of every kind that changes no row come one after the other, and each meets a flush that fails before one that does
/// not. With that bug a position stays behind, or runs ahead of the store.
#[test]
fn entries_that_change_no_row_move_the_stored_position_too() {
    let mut replica = Replica::new(1, KeyRange::ALL);
    let push = one(1, 1, 2, Operation::Gradient, &[(5, &[-1.0])]);
    apply(replica.machine(), command(1, schema(2, false)));
    apply(replica.machine(), command(2, push.clone()));
    flush(replica.machine());
    let mut damaged = ShardCommand::Scrub { scrub_id: 1 }.encode().to_vec();
    damaged[9] ^= 1;
    let idle = [
        entry(3, EntryContent::Blank),
        entry(4, EntryContent::Membership(Bytes::from_static(b"members"))),
        // Applied before; for a table that is not there; out of order.
        command(5, push),
        command(6, one(1, 2, 3, Operation::Gradient, &[(5, &[-1.0])])),
        command(7, one(1, 9, 2, Operation::Gradient, &[(5, &[-1.0])])),
        command(8, damaged.into()),
    ];
    for entry in idle {
        let position = entry.position;
        let machine = replica.machine();
        apply(machine, entry);
        assert!(flush_with(machine, false, || ()).is_err());
        assert_eq!(machine.snapshot_mark().position.map(|at| at.index), Some(position.index - 1));
        assert_eq!(flush(machine).expect("there is a position to store").position, position);
        // The log may be given up to here.
        assert_eq!(machine.snapshot_mark().position, Some(position));
        replica.crash();
        assert_eq!(replica.machine().recovered().position, Some(position));
        assert!(replica.machine().ready(), "nothing is to be replayed");
    }
}
