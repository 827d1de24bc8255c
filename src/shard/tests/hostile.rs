//! Entries that no leader should have proposed: damaged ones under right checksums, as a wrong build would lay them out.
//!
//! A machine answers each, or halts at it because it is of another build. A panic would end every replica of the group, and again after
//! each restart; and so would memory that is not there.
//!
//! Not here: what the answers are (`apply`), the door, which lets hardly any of this in.

use bytes::Bytes;
use evershard_formats::damage::{Damage, damage};
use evershard_formats::frugal;
use evershard_model::KeyRange;
use evershard_proto::load_body::{LoadBodyBuilder, LoadShape};
use evershard_proto::shard_command::{ShardCommand, ShardCommandError};
use evershard_proto::v1::{JobSteps, LoadedState, TableClock};
use evershard_raft::state_machine::{CommittedEntry, EntryContent, LogPosition, StateMachine};
use proptest::prelude::*;

use super::harness::{Replica, command, fingerprint, flush};
use super::script::{TABLES, log};

/// What one entry may take beside its own length: a row of the widest table, many times over, and no gigabytes.
const ROOM: usize = 16 << 10;

/// Each case opens a store: fewer than usual.
fn few() -> ProptestConfig {
    let cases = (ProptestConfig::default().cases / 16).max(1);
    ProptestConfig { cases, ..ProptestConfig::default() }
}

/// What the scripts have none of.
fn of_restores() -> Vec<Bytes> {
    let mut rows = LoadBodyBuilder::new(4, LoadShape { dim: 2, state: 0, notes: 0 });
    rows.push((3, 0, 0), &[&[1.0, 2.0]]);
    rows.push((u64::MAX, 0, 0), &[&[3.0, 4.0]]);
    let state = LoadedState {
        clock_ms: u64::MAX,
        clocks: vec![TableClock { table: 6, clock: u64::MAX }],
        steps: vec![JobSteps { job: 1, steps: u64::MAX }],
    };
    [
        ShardCommand::Load(rows.finish()),
        ShardCommand::LoadState(state),
        ShardCommand::Cut { checkpoint: 7, above: 0, is_recorded: false },
        ShardCommand::Cut { checkpoint: 8, above: 9, is_recorded: false },
        ShardCommand::Seal,
    ]
    .iter()
    .map(ShardCommand::encode)
    .collect()
}

/// Pushes and all others have their checksum, of everything behind it, in one place.
fn seal(bytes: &mut [u8]) {
    if bytes.len() >= 8 {
        let crc = crc32fast::hash(&bytes[8..]);
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
    }
}

fn harm(entry: &mut CommittedEntry, damage: &[Damage]) {
    if let EntryContent::Command { command, .. } = &mut entry.content {
        let mut bytes = command.to_vec();
        damage.iter().for_each(|damage| damage.apply(&mut bytes));
        seal(&mut bytes);
        *command = bytes.into();
    }
}

/// A log whose tables are there, and of which every other entry is damaged.
fn entries() -> impl Strategy<Value = Vec<CommittedEntry>> {
    let more = prop::collection::vec(prop::sample::select(of_restores()), 0..3);
    let damages = prop::collection::vec(prop::collection::vec(damage(), 0..3), 80);
    (log(60), more, damages).prop_map(|(mut entries, more, damages)| {
        // Their places are given when they are applied.
        entries.extend(more.into_iter().map(|bytes| command(1, bytes)));
        for (entry, damage) in entries.iter_mut().skip(TABLES.len()).zip(damages) {
            if !damage.is_empty() {
                harm(entry, &damage);
            }
        }
        entries
    })
}

fn is_of_another_build(content: &EntryContent) -> bool {
    let EntryContent::Command { command, .. } = content else { return false };
    let unknown = ShardCommand::decode(command);
    matches!(unknown, Err(ShardCommandError::Unknown { .. } | ShardCommandError::Malformed { kind: 0, .. }))
}

proptest! {
    #![proptest_config(few())]

    #[test]
    fn fuzz_apply(entries in entries()) {
        let mut replica = Replica::new(1, KeyRange::ALL);
        let mut index = 1;
        for mut entry in entries {
            entry.position = LogPosition { term: 1, leader: 1, index };
            let length = if let EntryContent::Command { command, .. } = &entry.content { command.len() } else { 0 };
            match frugal(ROOM + length, || replica.machine().apply(std::slice::from_ref(&entry))) {
                Ok(answers) => {
                    prop_assert_eq!(answers.len(), 1);
                    index += 1;
                }
                Err(halt) => prop_assert!(is_of_another_build(&entry.content), "{}", halt),
            }
        }
        // What came of it is a state like any other: it is kept, and read again.
        flush(replica.machine());
        let before = fingerprint(replica.machine());
        replica.crash();
        prop_assert_eq!(fingerprint(replica.machine()), before);
    }
}
