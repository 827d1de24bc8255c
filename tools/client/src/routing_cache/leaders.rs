//! Who leads each group, and who may answer beside the leader.
//!
//! Invariants:
//! - a leader hint is used until it proves wrong, then dropped: the next try asks;
//! - a node that has just proved not to lead is asked last, and is not believed when it names itself: a leader that is cut
//!   off does not know it yet.
//!
//! Not here: which nodes have a shard (`table`).

use std::collections::HashMap;
use std::time::{Duration, Instant};

use evershard_proto::v1::Routing;
use parking_lot::Mutex;

use super::table::Shard;

/// A node that failed or refused as a leader is doubted this long: about what an election takes, and then some.
const DOUBT: Duration = Duration::from_secs(3);

/// A follower that did not answer a read is not asked this long.
const AVOID: Duration = Duration::from_secs(1);

/// What is known of the nodes that lead and follow, by group.
#[derive(Debug, Default)]
pub(super) struct Leaders {
    known: Mutex<HashMap<u64, String>>,
    /// Who last proved not to lead a group, and when.
    doubted: Mutex<HashMap<u64, (String, Instant)>>,
    turns: Mutex<HashMap<u64, usize>>,
    /// Followers that did not answer a read, by group and address, and when that was.
    avoided: Mutex<HashMap<(u64, String), Instant>>,
}

impl Leaders {
    /// Takes in whom the node at `from` names.
    pub(super) fn adopt(&self, routing: &Routing, from: &str) {
        let mut leaders = self.known.lock();
        let doubted = self.doubted.lock();
        let shards = routing.shards.iter().map(|shard| (shard.group, shard.leader_node));
        for (group, leader) in shards.chain([(super::META_GROUP, routing.meta_leader_node)]) {
            let node = routing.nodes.iter().find(|n| n.id == leader && n.state != "down");
            let Some(node) = node else { continue };
            let names_itself_again = node.address == from
                && doubted.get(&group).is_some_and(|(wrong, since)| wrong == from && since.elapsed() < DOUBT);
            // With no leader known the replicas are tried in turn, this one among them: if it leads after all, that shows.
            if !names_itself_again {
                leaders.insert(group, node.address.clone());
            }
        }
    }

    /// Who led before a recovery says nothing of who leads after it.
    pub(super) fn forget(&self) {
        self.known.lock().clear();
        self.doubted.lock().clear();
    }

    /// Puts the nodes that are doubted behind the others.
    pub(super) fn doubted_last(&self, addresses: &mut [String]) {
        let doubted = self.doubted.lock();
        let is_doubted = |address: &String| {
            doubted.values().any(|(wrong, since)| wrong == address && since.elapsed() < DOUBT)
        };
        addresses.sort_by_cached_key(is_doubted);
    }

    /// The leader, when it is known.
    pub(super) fn of(&self, group: u64) -> Option<String> {
        self.known.lock().get(&group).cloned()
    }

    /// One of the replicas, another one each time.
    pub(super) fn next_replica(&self, shard: &Shard) -> Option<String> {
        let turn = self.next_turn(shard.group);
        shard.replicas.get(turn % shard.replicas.len().max(1)).map(|(_, address)| address.clone())
    }

    /// The same for the meta group, whose replicas the routing table does not list.
    pub(super) fn next_node(&self, routing: &Routing) -> Option<String> {
        let turn = self.next_turn(super::META_GROUP);
        routing.nodes.get(turn % routing.nodes.len().max(1)).map(|node| node.address.clone())
    }

    /// Whom to ask what a follower may answer, one after the other: another one first each time.
    pub(super) fn followers(&self, shard: &Shard) -> Vec<String> {
        let leader = self.of(shard.group);
        let mut avoided = self.avoided.lock();
        avoided.retain(|_, since| since.elapsed() < AVOID);
        let mut followers: Vec<String> = shard
            .replicas
            .iter()
            .map(|(_, address)| address)
            .filter(|address| Some(*address) != leader.as_ref())
            .filter(|address| !avoided.contains_key(&(shard.group, (*address).clone())))
            .cloned()
            .collect();
        if !followers.is_empty() {
            let first = self.next_turn(shard.group) % followers.len();
            followers.rotate_left(first);
        }
        followers
    }

    fn next_turn(&self, group: u64) -> usize {
        let mut turns = self.turns.lock();
        let turn = turns.entry(group).or_insert(0);
        *turn = turn.wrapping_add(1);
        *turn
    }

    /// A follower did not answer a read.
    pub(super) fn avoid(&self, group: u64, address: &str) {
        self.avoided.lock().insert((group, address.to_owned()), Instant::now());
    }

    /// What an answer said of the leader. `None`: the one at `wrong` is it not.
    pub(super) fn hint(&self, group: u64, wrong: &str, leader: Option<&str>) {
        let mut leaders = self.known.lock();
        if !wrong.is_empty() {
            self.doubted.lock().insert(group, (wrong.to_string(), Instant::now()));
        }
        match leader.filter(|l| !l.is_empty() && *l != wrong) {
            Some(leader) => {
                leaders.insert(group, leader.to_string());
            }
            None => {
                if leaders.get(&group).is_some_and(|known| known == wrong) {
                    leaders.remove(&group);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::routing_cache::tests::{cache_of, says};

    #[test]
    fn a_node_that_refused_to_lead_is_asked_last_and_not_believed_of_itself() {
        let cache = cache_of(vec!["http://n:1".into()]);
        let (one, two) = ("http://n:1", "http://n:2");
        cache.adopt(says(1), one).expect("covers all");
        assert_eq!(cache.leader(1).as_deref(), Some(one));
        assert_eq!(cache.addresses_by_trust(), [one, two]);
        cache.hint(1, one, None);
        assert_eq!(cache.addresses_by_trust(), [two, one]);
        cache.adopt(says(1), one).expect("covers all");
        let in_turn: Vec<_> = (0..2).filter_map(|_| cache.leader(1)).collect();
        assert!(in_turn.iter().any(|a| a == one) && in_turn.iter().any(|a| a == two), "{in_turn:?}");
        cache.adopt(says(2), two).expect("covers all");
        assert_eq!(cache.leader(1).as_deref(), Some(two));
        // Another node may name it: it may lead again.
        cache.adopt(says(1), two).expect("covers all");
        assert_eq!(cache.leader(1).as_deref(), Some(one));
    }

    #[test]
    fn followers_take_turns_and_one_that_failed_is_left_alone() {
        let cache = cache_of(vec!["http://n:1".into()]);
        let (one, two) = ("http://n:1", "http://n:2");
        cache.adopt(says(1), one).expect("covers all");
        assert_eq!(cache.followers(1), [two], "not the leader");
        cache.avoid(1, two);
        assert_eq!(cache.followers(1), Vec::<String>::new());
        assert_eq!(cache.followers(2), Vec::<String>::new(), "no such group");
        cache.hint(1, one, None);
        assert_eq!(cache.followers(1), [one], "nobody is known to lead");
        cache.leaders.avoided.lock().clear();
        let first: Vec<String> = (0..2).map(|_| cache.followers(1)[0].clone()).collect();
        assert!(first.contains(&one.to_owned()) && first.contains(&two.to_owned()), "{first:?}");
    }
}
