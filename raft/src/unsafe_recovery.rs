//! Making the last living replica of a group its only voter, when the majority is lost for good.
//!
//! Raft cannot do this: only a majority may change who votes. So it is done behind its back, in the log of a replica that does
//! not run: an entry that nobody agreed to makes it the sole voter, in a term above all that it has seen. Started again, it
//! elects itself. What only the lost replicas held is gone, and what this one held uncommitted counts from now on.
//!
//! Not here: deciding that the others are lost, and asking whether that is meant (`src/control/membership/unsafe_recovery.rs`).

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use evershard_storage::log::{Entry, EntryId, GroupLog};

use crate::log_store::{decode_vote, durable, encode_vote};
use crate::membership_codec;
use crate::state_machine::LogPosition;
use crate::transport::codec::{ENTRY_COMMAND, ENTRY_MEMBERSHIP};
use crate::type_config::{LeaderId, Membership, Peer, Vote};

/// Appends the entry that makes `replica` the only voter of its group, behind `command` if there is one: it is applied before anything
/// that is proposed from then on, and has no time. Gives the index of the voter's entry. The group must not be open, and its durable state
/// ends at `held`. Durable when it returns.
///
/// # Errors
/// What the log said.
pub async fn make_sole_voter(
    log: &GroupLog,
    held: Option<LogPosition>,
    replica: u64,
    peer: Peer,
    command: Option<Bytes>,
) -> io::Result<u64> {
    let ends_before = |at: &LogPosition| log.state().last.is_none_or(|last| last.index < at.index);
    if let Some(LogPosition { term, leader, index }) = held.filter(ends_before) {
        // A snapshot was installed, and the group closed before its log was made to go on from there: an entry at the end of the log
        // would be one that the state is past, and have no effect.
        durable(|callback| log.purge_through(EntryId { index, term, leader }, callback)).await?;
    }
    let state = log.state();
    let last = state.last.or(state.last_purged);
    let voted = match log.vote() {
        Some(bytes) => {
            decode_vote(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?
        }
        None => Vote { leader_id: LeaderId { term: 0, node_id: 0 }, committed: false },
    };
    let first = last.map_or(0, |last| last.index + 1);
    let term = last.map_or(0, |last| last.term).max(voted.leader_id.term) + 1;
    let membership = Membership::new(vec![[replica].into()], BTreeMap::from([(replica, peer)]))
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error.to_string()))?;
    // The membership last: when a crash leaves the command alone, the group has no quorum still, and is recovered when that is asked again.
    let payloads = command.map(|command| (ENTRY_COMMAND, command)).into_iter();
    let payloads = payloads.chain([(ENTRY_MEMBERSHIP, membership_codec::encode(None, &membership))]);
    let entries: Vec<Entry> = (first..)
        .zip(payloads)
        .map(|(index, (kind, payload))| Entry { index, term, leader: replica, kind, time_ms: 0, payload })
        .collect();
    let index = first + entries.len() as u64 - 1;
    // The vote first: no crash leaves an entry of a term that the replica has not seen.
    let vote = Vote { leader_id: LeaderId { term: term + 1, node_id: replica }, committed: false };
    durable(|callback| log.save_vote(encode_vote(&vote), callback)).await?;
    durable(|callback| log.append(entries, callback)).await?;
    Ok(index)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use evershard_storage::disk::RealDisk;
    use evershard_storage::log::{Driver, Log, LogOptions};

    use super::*;

    #[tokio::test]
    async fn its_entry_follows_what_the_state_holds() {
        let home = tempfile::tempdir().expect("tempdir");
        let options = LogOptions::new(home.path().join("log"));
        let (node, _) = Log::open(options, Arc::new(RealDisk), Driver::Inline).expect("a log");
        let held = |index| Some(LogPosition { term: 3, leader: 12, index });
        let entry = |index| Entry { index, term: 2, leader: 13, kind: 0, time_ms: 0, payload: Bytes::new() };
        // The logs of the last two end before the snapshot that was just installed.
        let command = || Some(Bytes::from_static(b"first"));
        let cases = [
            (1, None, None, (5, 3)),
            (2, held(3), None, (5, 3)),
            (3, held(4), command(), (6, 3)),
            (4, held(9), None, (10, 4)),
            (5, held(9), command(), (11, 4)),
        ];
        for (group, state, command, (index, term)) in cases {
            let log = node.group(group, 11).expect("a log");
            durable(|callback| log.append((0..=4).map(entry).collect(), callback)).await.expect("appended");
            let made = make_sole_voter(&log, state, 11, Peer::default(), command).await.expect("made");
            assert_eq!(made, index, "group {group}");
            assert_eq!(log.state().last, Some(EntryId { index, term, leader: 11 }));
        }
        node.close().expect("closes");
    }
}
