//! Reads Raft's stored records for callers that cannot decode them, mostly as text for offline tools.

use bytes::Bytes;

use crate::log_store::{decode_committed, decode_vote};
use crate::{DecodeError, membership_codec};

fn or_unreadable(words: Result<String, DecodeError>) -> String {
    words.unwrap_or_else(|error| format!("does not decode: {error}"))
}

/// A stored vote.
pub fn vote_in_words(bytes: &[u8]) -> String {
    or_unreadable(decode_vote(Bytes::copy_from_slice(bytes)).map(|vote| {
        let leads = if vote.committed { ", which leads" } else { "" };
        format!("for replica {} in term {}{leads}", vote.leader_id.node_id, vote.leader_id.term)
    }))
}

/// A stored commit position.
pub fn committed_in_words(bytes: &[u8]) -> String {
    let id = decode_committed(Bytes::copy_from_slice(bytes));
    or_unreadable(id.map(|id| format!("up to entry {} of term {}", id.index, id.leader_id.term)))
}

/// Whether a stored membership has a learner, which is a replica that is being built.
#[must_use]
pub fn has_learner(membership: Bytes) -> bool {
    membership_codec::decode(membership)
        .is_ok_and(|stored| stored.membership().non_write_voter_ids().next().is_some())
}

/// The number of voters in a stored membership.
#[must_use]
pub fn voters(membership: Bytes) -> usize {
    let smallest = |sets: &[std::collections::BTreeSet<u64>]| sets.iter().map(|set| set.len()).min();
    let stored = membership_codec::decode(membership).ok();
    stored.and_then(|stored| smallest(stored.membership().get_joint_config())).unwrap_or(0)
}

/// How many voters of a stored membership have a lower id than `replica`.
#[must_use]
pub fn voter_position(membership: Bytes, replica: u64) -> usize {
    membership_codec::decode(membership)
        .map_or(0, |stored| stored.voter_ids().filter(|id| *id < replica).count())
}

/// A membership entry.
pub fn membership_in_words(bytes: &[u8]) -> String {
    or_unreadable(membership_codec::decode(Bytes::copy_from_slice(bytes)).map(|stored| {
        let members = stored.membership();
        let name = |id: &u64| {
            members.get_node(id).map_or(id.to_string(), |peer| format!("{id} on node {}", peer.node))
        };
        let learners = members.non_write_voter_ids().collect();
        let sets = members
            .get_joint_config()
            .iter()
            .map(|voters| ("voters", voters))
            .chain([("learners", &learners)]);
        let sets = sets
            .filter(|(_, ids)| !ids.is_empty())
            .map(|(role, ids)| format!("{role} {}", ids.iter().map(name).collect::<Vec<_>>().join(", ")));
        sets.collect::<Vec<_>>().join("; ")
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_learner_is_found() {
        assert!(has_learner(Bytes::from_static(include_bytes!("../golden/membership-1.bin"))));
        assert!(!has_learner(Bytes::new()));
    }

    #[test]
    fn what_the_raft_crate_writes_is_read() {
        let golden = [
            vote_in_words(include_bytes!("../golden/vote-1.bin")),
            committed_in_words(include_bytes!("../golden/committed-1.bin")),
            membership_in_words(include_bytes!("../golden/membership-1.bin")),
        ];
        for words in golden {
            assert!(!words.contains("does not decode") && words.contains(char::is_numeric), "{words}");
        }
        assert!(vote_in_words(b"\x02").contains("does not decode"));
    }
}
